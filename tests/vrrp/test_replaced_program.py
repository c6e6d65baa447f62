"""A program that replaces another one on a master keeps its addresses and routes, and gives them up later."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from lab.daemons import Keepalived, KeepalivePy
from lab.vrrp_pair import Node, Pair
from lab.vrrp_scenarios import instance

from keepalive_py.lab.waiting import LabError, equal, eventually

pytestmark = pytest.mark.skipif(
    shutil.which(Keepalived.program) is None or os.geteuid() != 0, reason="lacking: keepalived, root"
)

CTL = str(Path(sys.executable).with_name("keepalive-ctl"))
ROUTING = """
virtual_routes {
    10.9.0.0/16 via 10.0.0.2 dev eth0
}
virtual_rules {
    from 10.0.0.100 table 100 priority 5
}
"""
TIMEOUT = 60.0  # s


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # for the dumps
    keepalived = partial(Keepalived, options=("-G",))
    pair = Pair(tmp_path, keepalived, keepalived)
    yield pair
    for letter in "pr":  # of the program that took over
        with suppress(OSError):
            os.kill(pid_of(pair.a, letter), signal.SIGKILL)
    with suppress(FileNotFoundError):
        print((pair.a.directory / "ours.log").read_text())
    pair.close()


def pid_of(node: Node, letter: str = "p") -> int:
    return int((node.directory / f"{letter}.pid").read_text())


def host_state(node: Node) -> tuple[str, ...]:
    record = node.record()
    return (*record.addresses, *record.routes)


def take_over(node: Node) -> KeepalivePy:
    ours = KeepalivePy(node.space, node.directory)
    files = {"control": ours.control, "state-directory": "state", "log-file": "ours.log"}
    options = (f"--{name}={node.directory / file}" for name, file in files.items())
    node.space.output([CTL, "takeover", "--", *options])
    return ours


@pytest.mark.release(only=["routes", "IPv6"])  # CI has the other case
@pytest.mark.parametrize(
    ("options", "address"),
    [(ROUTING, "10.0.0.100/24"), ("use_vmac", "10.0.0.100/32"), ("version 3", "fd00::100/64")],
    ids=["routes", "VMAC", "IPv6"],
)
def test_takeover_crash_and_failover(pair: Pair, options: str, address: str) -> None:
    """Keepalived 2.2.7 does not mark its addresses."""
    node = pair.a
    as_backup = host_state(node)
    for each, priority, state in ((node, 150, ""), (pair.b, 100, "BACKUP")):
        each.configure(instance(f"advert_int 2\n{options}", address)(priority))
        each.daemon.start()
        pair.wait("MASTER", state)
    as_master, calls = host_state(node), node.call_lines()

    ours = take_over(node)
    assert host_state(node) == as_master
    equal(node.call_lines, [*calls, "INSTANCE V MASTER 150"], within=TIMEOUT, what="notify calls")
    assert not any("MASTER" in line for line in pair.b.fifo_lines())

    crashed = pid_of(node, "r")
    os.kill(crashed, signal.SIGKILL)
    eventually(lambda: pid_of(node, "r") != crashed, within=TIMEOUT, what="a new VRRP process")
    ours.drain()
    pair.wait("FAULT", "MASTER")
    equal(lambda: host_state(node), as_backup, within=TIMEOUT, what="addresses and routes")

    ours.undrain()
    pair.wait("MASTER", "BACKUP")
    node.space.output([CTL, "takeover", "--back"])
    equal(lambda: host_state(node), as_master, within=TIMEOUT, what="addresses and routes")


def test_a_master_whose_scripts_claim_the_address_stays_master(pair: Pair) -> None:
    for each, priority, state in ((pair.a, 150, ""), (pair.b, 100, "BACKUP")):
        each.configure(re.sub(r"(?s)virtual_ipaddress \{.*?\}", "", instance("advert_int 2")(priority)))
        each.daemon.start()
        pair.wait("MASTER", state)
    calls = pair.a.call_lines()
    take_over(pair.a)
    equal(pair.a.call_lines, [*calls, "INSTANCE V MASTER 150"], within=TIMEOUT, what="notify calls")
    assert not any("MASTER" in line for line in pair.b.fifo_lines())


def test_a_takeover_needs_a_running_program(pair: Pair) -> None:
    with pytest.raises(LabError, match="keepalived does not run"):
        take_over(pair.a)


def test_script_security_does_not_hide_a_line_that_keepalived_would_ignore(pair: Pair) -> None:
    """With a script and without `enable_script_security`, `keepalived -t` always exits with 6."""
    node = pair.a
    node.configure(instance("advert_int 2")(150))
    node.daemon.start()
    pair.wait("MASTER", "")
    take_over(node)
    config = node.daemon.config
    usable = config.read_text().replace("enable_script_security", "")
    config.write_text(usable + "control {\n}\n")
    assert node.space.call(subprocess.call, [Keepalived.program, "-t", "-f", config]) == 6
    with pytest.raises(LabError, match="Unknown keyword 'control'"):
        node.space.output([CTL, "takeover", "--back", "--dry-run"])
    config.write_text(usable)
    assert "Nothing was changed" in node.space.output([CTL, "takeover", "--back", "--dry-run"])
