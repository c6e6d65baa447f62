"""Scripts and keys that a start had to leave out."""

import pytest
from until import until

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.left_out import LeftOut
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.running_config import RunningConfig
from keepalive_py.problem import Severity
from keepalive_py.system import registry

CONFIG = """global_defs {;script_user root;}
vrrp_instance V {;interface lo;virtual_router_id 7;unicast_peer {;127.0.0.2;};virtual_ipaddress {;192.0.2.1;}
notify_master HOME/script;auth_hmac {;key 1 file:HOME/key;active_key 1;};}
"""


@pytest.fixture
async def running(tmp_path, short_back_off):
    async def replace(before, after):
        running.replace(after)

    (tmp_path / "conf").write_text(CONFIG.replace(";", "\n").replace("HOME", str(tmp_path)))
    running = RunningConfig(load(Options(config_file=str(tmp_path / "conf"))))
    (tmp_path / "conf").write_text("an edit that needs a reload")
    left_out = LeftOut(running, replace)
    left_out.on_configured()
    left_out.start()
    yield running
    await left_out.close()


def problems():
    return {each.kind: each for each in registry.current().problems()}


async def test_a_missing_key_is_critical_until_it_is_there(running, tmp_path):
    assert problems()["key_missing"].severity is Severity.CRITICAL
    assert f"{tmp_path}/key" in problems()["key_missing"].evidence
    (tmp_path / "key").write_text("k" * 32)
    await until(lambda: list(problems()) == ["script_disabled"])
    assert running.config.vrrp_instances["V"].hmac.can_sign


@pytest.mark.slow
async def test_a_retry_takes_no_script_that_others_can_change(running, tmp_path):
    (tmp_path / "script").write_text("#!/bin/sh\n")
    (tmp_path / "script").chmod(0o777)
    await until(lambda: "Unsafe permissions" in problems()["script_disabled"].evidence)
    (tmp_path / "key").write_text("k" * 32)
    await until(lambda: "key_missing" not in problems())
    assert running.config.vrrp_instances["V"].notify_master is None
