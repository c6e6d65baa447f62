"""Each child process of the daemon is killed and stopped. The status tells, and the part recovers."""

import os
import signal
import time
from pathlib import Path

import pytest
from lab.chain import Chain, service

from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.waiting import eventually
from keepalive_py.system.worker import HUNG_TIME, TICK

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")

LIMIT = 90.0  # s
BLOCKS = """
bfd_instance b {{
    neighbor_ip 10.2.0.1
}}
vrrp_instance a {{
    interface up
    virtual_router_id 1
    priority 255
    virtual_ipaddress {{
        10.2.0.9
    }}
    track_bfd {{
        b weight 1
    }}
}}
session_replication {{
    member {own}
    member 10.2.0.99
    certificate {certificate}
    key {key}
    start_timeout 1
}}
"""
CHECK = "PYTHON_CHECK {{\ncall {0}:check\nuser root\ndelay_loop 0.2\nconnect_timeout 30\n}}\n"
PARTS = {"vrrp": "VRRP", "bfd": "BFD", "replication": "Session replication", "python_checks": "Check worker"}


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "nftables")
    certificate, key = create_certificate(tmp_path)
    own = next(address for address in built.node.addresses("up") if "." in address)
    (tmp_path / "checks.py").write_text("async def check(target):\n    return True\n")
    built.run(
        BLOCKS.format(own=own, certificate=certificate, key=key),
        service(4, 80, each=CHECK.format(tmp_path / "checks.py")),
    )
    yield built
    built.close()


def pid_of(daemon, package):
    for pid in children(daemon.pid):
        if f".{package}.".encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
            return pid
    if package == "vrrp":  # it is forked at the start, and has the command line of the daemon
        return int((daemon.directory / "r.pid").read_text())
    return None


def replacements(daemon, title):
    problems = daemon.status()["problems"]
    kinds = ("process_failing", "vrrp_process_replaced")
    return [each["what"] for each in problems if each["kind"] in kinds and each["where"].startswith(title)]


@pytest.mark.release(but=["*-hung-vrrp", "*-end-replication"])  # CI has other cases
@pytest.mark.parametrize("package", PARTS)
@pytest.mark.parametrize(("number", "word"), [(signal.SIGSTOP, "hung"), (signal.SIGKILL, "end")])
def test_a_child_is_reported_and_replaced(chain, package, number, word):
    daemon = chain.daemon
    eventually(lambda: daemon.status()["session_replication"]["members"], within=LIMIT, what=daemon.tail)
    pid = eventually(lambda: pid_of(daemon, package), within=LIMIT, what=daemon.tail)
    os.kill(pid, number)

    eventually(lambda: word in str(replacements(daemon, PARTS[package])), within=LIMIT, what=daemon.tail)
    eventually(lambda: pid_of(daemon, package) not in (None, pid), within=LIMIT, what=daemon.tail)
    eventually(lambda: "vrrp_process_silent" not in chain.problems(), within=LIMIT, what=daemon.tail)
    assert "10.2.0.9" in chain.node.addresses("up")
    assert set(chain.shares(3)) == {"a", "b", "c"}
    assert "check_isolated" not in chain.problems(), "one failure is not the function's fault"


def test_a_pause_of_all_processes_replaces_no_child(chain):
    daemon = chain.daemon
    eventually(lambda: daemon.status()["session_replication"]["members"], within=LIMIT, what=daemon.tail)
    pids = {
        package: eventually(lambda package=package: pid_of(daemon, package), within=LIMIT, what=daemon.tail)
        for package in PARTS
    }
    time.sleep(2 * TICK)  # after its first answer, a child has only HUNG_TIME
    everyone = (daemon.pid, *pids.values())
    for pid in everyone:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(HUNG_TIME + 2 * TICK)
    for pid in everyone:  # the daemon wakes first
        os.kill(pid, signal.SIGCONT)
    time.sleep(2 * TICK)

    eventually(lambda: "vrrp_process_silent" not in chain.problems(), within=LIMIT, what=daemon.tail)
    assert replacements(daemon, "") == [], daemon.tail()
    assert set(chain.shares(3)) == {"a", "b", "c"}
