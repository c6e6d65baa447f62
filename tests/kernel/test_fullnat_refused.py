"""FULLNAT on a stock kernel that is not set up for it: the daemon names what is missing, and does not report
changes by other programs.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from lab.daemons import PreloadedKeepalivePy
from lab.fullnat import LOCAL, VIP, Fullnat
from lab.needs import lacking, without_nat_by_nftables

from keepalive_py.lab.waiting import eventually

LACKING = lacking("nft", "ip") or without_nat_by_nftables()
pytestmark = pytest.mark.skipif(bool(LACKING), reason=LACKING)

CONFIG = f"""
local_address_group pool {{
    {LOCAL[4].format(1)}
}}
virtual_server {VIP[4]} 80 {{
    lvs_sched rr
    lvs_method FNAT
    laddr_group_name pool
    protocol TCP
    real_server 10.2.0.11 80 {{
    }}
}}
"""
REMEDY = "sysctl -w net.ipv4.ip_forward=1"


@pytest.fixture
def lab() -> Iterator[Fullnat]:
    built = Fullnat(servers=1)
    built.node.sysctl("net.ipv4.ip_forward", 0)
    yield built
    built.close()


def test_a_refused_local_address_is_shown_until_the_setting_is_right(lab: Fullnat, tmp_path: Path) -> None:
    daemon = PreloadedKeepalivePy(lab.node, tmp_path, options=("--reconcile-interval", "1"))
    daemon.config.write_text(CONFIG)
    daemon.start()

    def ctl(*words: str) -> str:
        control = str(tmp_path / "control.sock")
        return lab.node.output([sys.executable, "-m", "keepalive_py.cli.ctl", *words, "--control", control])

    def table() -> Any:
        return json.loads(ctl("status", "--json"))["table"]

    def is_settled() -> bool:
        """The daemon reads the table once more when it notices the setting, and then drops the problem."""
        status = daemon.status()
        return status["table"]["in_sync"] and not status["table"]["refused_steps"] and not status["problems"]

    eventually(lambda: "Startup complete" in daemon.tail(), within=30, what=daemon.tail)
    time.sleep(4)  # several readings
    assert "changed by another program" not in "\n".join(daemon.lines())
    (refusal,) = table()["refusals"]
    assert refusal["service"] == f"TCP {VIP[4]}:80"
    assert table()["refused_steps"] == 1
    status = ctl("status")
    assert REMEDY in status
    assert "in sync" not in status

    lab.node.sysctl("net.ipv4.ip_forward", 1)
    eventually(lambda: not table()["refusals"], within=30, what=daemon.tail)
    assert lab.seen_by_server(4, 80) == LOCAL[4].format(1)
    eventually(is_settled, within=30, what=lambda: ctl("status"))
    assert "in sync" in ctl("status")

    lab.node.sysctl("net.ipv4.ip_forward", 0)  # by another program, while the daemon runs
    eventually(lambda: table()["refusals"], within=30, what=daemon.tail)
    assert REMEDY in ctl("status")
    lab.node.sysctl("net.ipv4.ip_forward", 1)
    eventually(lambda: not table()["refusals"], within=30, what=daemon.tail)
    assert lab.seen_by_server(4, 80) == LOCAL[4].format(1)
    assert daemon.stop() == 0


def test_a_dry_run_names_the_missing_setting(lab: Fullnat, tmp_path: Path) -> None:
    path = tmp_path / "lb.conf"
    path.write_text(CONFIG)

    def dry_run() -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "keepalive_py", "--dry-run", "-f", str(path)]
        return lab.node.call(subprocess.run, command, capture_output=True, text=True, check=False)

    refused = dry_run()
    lab.node.sysctl("net.ipv4.ip_forward", 1)
    accepted = dry_run()

    assert refused.returncode == 1
    assert REMEDY in refused.stderr
    assert accepted.returncode == 0, accepted.stderr
    assert lab.node.output(["nft", "list", "ruleset"]) == ""
