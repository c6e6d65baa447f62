"""An exception is critical for as long as its damage lasts, and a lack of this Python is named beforehand."""

import asyncio
import io
import sys

import pytest

from keepalive_py.cli.config_test import report
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.problem import Severity
from keepalive_py.system import python_lacks, registry
from keepalive_py.system.tasks import start_task
from keepalive_py.vrrp.adverts.exchange import AdvertExchange
from keepalive_py.vrrp.interface.address_writer import AddressWriter
from keepalive_py.vrrp.protocol.router import VirtualRouter
from keepalive_py.vrrp.routers.speaker import Speaker

VIP = "192.0.2.10"
CONFIG = f"vrrp_instance V {{\ninterface lo\nvirtual_router_id 7\n%s\nvirtual_ipaddress {{\n{VIP}\n}}\n}}\n"
AH = "authentication {\nauth_type AH\nauth_pass secret\n}"


def fail(*_, **__):
    raise ValueError("planted")


def failures(problems):
    return [each.where for each in problems if each.severity is Severity.CRITICAL and "error" in each.kind]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "method", "where"),
    [
        (AdvertExchange, "send", "the advert of vrrp_instance V"),
        (VirtualRouter, "on_timer", "the timer of vrrp_instance V"),
        (AddressWriter, "add", "the interfaces of VRRP"),
    ],
)
async def test_a_transition_that_raised_is_critical_until_it_succeeds(
    mock_daemon, monkeypatch, owner, method, where
):
    monkeypatch.setattr(registry, "ERROR_TIME", 0)
    lb = await mock_daemon(CONFIG.replace("lo", "eth0") % "")
    with monkeypatch.context() as patch:
        patch.setattr(owner, method, fail)
        await lb.advance(5)
        for _ in range(20):
            await lb.advance(10)
            assert failures(lb.runtime.components.problems()) == [where]
    await lb.advance(10)
    assert lb.runtime.components.problems() == []
    assert lb.runtime.basic.vrrp.status()["instances"][0]["state"] == "MASTER"


@pytest.mark.slow
async def test_a_node_that_cannot_set_the_address_leaves_it_to_its_partner(mock_pair, monkeypatch):
    text = CONFIG.replace("lo", "eth0")
    pair = await mock_pair({"a": text % "priority 150", "b": text % "priority 100"})
    monkeypatch.setattr(pair["a"].host.vrrp_process._core.interfaces.writer, "reconcile", fail)
    await pair.expect_holder(VIP, "b", within=15, lasting=200)
    assert failures(pair["a"].runtime.components.problems()) == ["the interfaces of VRRP"]
    monkeypatch.undo()
    await pair.expect_holder(VIP, "a", within=15, lasting=5)
    assert pair["a"].runtime.components.problems() == []


@pytest.mark.slow
async def test_a_configuration_that_raised_is_critical_until_one_succeeds(mock_daemon, monkeypatch):
    text = CONFIG.replace("lo", "eth0")
    lb = await mock_daemon(text % "")
    with monkeypatch.context() as patch:
        patch.setattr(Speaker, "configure", fail)
        await lb.reload(text % "priority 90")
    await lb.advance(200)
    assert failures(lb.runtime.components.problems()) == ["the configuration of VRRP"]
    await lb.reload(text % "priority 80")
    await lb.advance(1)
    assert lb.runtime.components.problems() == []


async def test_a_task_that_has_ended_is_critical_until_it_is_started_again():
    async def work():
        fail()

    with (own := registry.ProblemRegistry()).use():
        await asyncio.wait([start_task(work(), "sweeping")])
        assert failures(own.held()) == ["sweeping"]
        await start_task(asyncio.sleep(0), "sweeping")
        assert own.held() == []


@pytest.mark.parametrize(
    ("lines", "named"), [(AH, "HMAC-MD5"), ("virtual_routes {\n10.9.0.0/24 dev lo\n}", "sqlite3"), ("", "")]
)
def test_the_test_of_a_file_names_what_this_python_lacks(tmp_path, monkeypatch, lines, named):
    monkeypatch.setattr("hmac.digest", fail)
    monkeypatch.setitem(sys.modules, "sqlite3", None)
    monkeypatch.setattr(python_lacks, "_has_hmac_md5", python_lacks._has_hmac_md5.__wrapped__)
    (tmp_path / "a.conf").write_text(CONFIG % lines)
    options, out = Options(config_file=str(tmp_path / "a.conf")), io.StringIO()
    assert bool(report(ready := load(options), options, out)) == bool(named)
    assert named in out.getvalue()
    assert [(each.kind, each.severity) for each in ready.left_out] == [
        ("python_lacks", Severity.CRITICAL)
    ] * bool(named)


async def test_an_instance_that_lacks_its_algorithm_takes_no_address(mock_daemon, monkeypatch):
    monkeypatch.setattr(python_lacks, "_has_hmac_md5", lambda: False)
    lb = await mock_daemon(CONFIG.replace("lo", "eth0") % AH)
    await lb.advance(10)
    (row,) = lb.runtime.basic.vrrp.status()["instances"]
    assert row["state"] == "FAULT"
    assert "HMAC-MD5" in str(row["faults"])
