"""One table, one manager: keepalive-py does not start beside another program that manages the IPVS table."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab import table
from lab.daemons import Daemon, Keepalived, KeepalivePy
from lab.needs import lacking
from lab.topology import VIP, Topology

from keepalive_py.dataplane.table_managers import Manager, find_managers
from keepalive_py.lab.waiting import equal, eventually

LACKING = lacking("ipvsadm", "ip", "keepalived")
pytestmark = pytest.mark.skipif(bool(LACKING), reason=LACKING)

EXIT_TABLE_MANAGED = 69
LONG = 60.0  # s
CONFIG = f"""
virtual_server {VIP[4]} 80 {{
    lvs_sched rr
    lvs_method NAT
    protocol TCP
    real_server 10.2.0.11 80 {{
    }}
}}
vrrp_instance one {{
    interface eth0
    virtual_router_id 51
    virtual_ipaddress {{
        10.99.0.9/32
    }}
}}
"""


@pytest.fixture(scope="module")
def topology() -> Iterator[Topology]:
    built = Topology(servers=1)
    yield built
    built.close()


@pytest.fixture
def daemons(topology: Topology, tmp_path: Path) -> Iterator[tuple[Daemon, Daemon, Daemon]]:
    """Create keepalived and two of ours, which share only the table."""
    kinds = {"keepalived": Keepalived, "ours": KeepalivePy, "second": KeepalivePy}
    created: list[Daemon] = []
    for name, kind in kinds.items():
        directory = tmp_path / name
        directory.mkdir()
        created.append(kind(topology.node, directory))
        created[-1].config.write_text(CONFIG)
    yield created[0], created[1], created[2]
    for daemon in created:
        if daemon.child is not None and daemon.exit_status() is None:
            daemon.stop()
        print(daemon.tail())


def until_found(topology: Topology, *managers: Manager) -> None:
    equal(lambda: set(topology.node.call(find_managers)), set(managers), within=LONG, what="the managers")


def refusal(daemon: Daemon) -> str:
    daemon.start()
    assert daemon.wait() == EXIT_TABLE_MANAGED
    return [line for line in daemon.lines() if "the IPVS table of this network namespace" in line][-1]


def test_the_start_beside_keepalived_is_refused(
    topology: Topology, daemons: tuple[Daemon, Daemon, Daemon], tmp_path: Path
) -> None:
    keepalived, ours, _ = daemons
    keepalived.options = ("--vrrp",)
    keepalived.start_and_wait()
    until_found(topology)  # VRRP alone is no manager
    keepalived.stop()  # after a kill its child would live on for a moment, and refuse the next start

    keepalived.options = ()
    keepalived.start_and_wait()
    until_found(topology, Manager("keepalived", keepalived.pid))
    assert find_managers() == []  # this is another network namespace
    assert (
        f"keepalived (pid {keepalived.pid}) manages the IPVS table of this network namespace:"
        " to take over from it, run `keepalive-ctl takeover`"
    ) in refusal(ours)
    assert list(table.read(topology.node)) == [f"TCP {VIP[4]}:80"]

    script = tmp_path / "ldirectord"
    script.write_text(f"#!{sys.executable}\ninput()\n")
    script.chmod(0o755)
    child = topology.node.call(subprocess.Popen, [str(script)], stdin=subprocess.PIPE)
    until_found(topology, Manager("keepalived", keepalived.pid), Manager("ldirectord", child.pid))
    child.communicate(b"\n", timeout=LONG)


def test_a_stop_leaves_the_table_to_a_manager_that_started_later(
    topology: Topology, daemons: tuple[Daemon, Daemon, Daemon]
) -> None:
    keepalived, ours, second = daemons
    ours.start_and_wait()
    assert f"keepalive-py (pid {ours.pid}) manages" in refusal(second)

    keepalived.start_and_wait()
    until_found(topology, Manager("keepalive-py", ours.pid), Manager("keepalived", keepalived.pid))
    assert ours.stop() == 0
    assert f"The IPVS table stays: keepalived (pid {keepalived.pid}) manages it" in ours.lines()
    assert list(table.read(topology.node)) == [f"TCP {VIP[4]}:80"]


def test_a_stop_runs_no_script_of_omega_beside_such_a_manager(topology, daemons, tmp_path, monkeypatch):
    keepalived, ours, _ = daemons
    monkeypatch.setenv("DAEMON_ARGS", "--dont-release-ipvs")
    ours.options = ("--dont-release-ipvs",)
    lines = f'omega\nquorum_down "/bin/touch {tmp_path}/down"\nprotocol TCP'
    ours.config.write_text(CONFIG.replace("protocol TCP", lines))
    ours.start_and_wait()
    keepalived.start_and_wait()
    until_found(topology, Manager("keepalive-py", ours.pid), Manager("keepalived", keepalived.pid))
    assert ours.stop() == 0
    assert not (tmp_path / "down").exists()


def only_service(port, more=""):
    return more + CONFIG.partition("vrrp_instance")[0].replace(" 80 {", f" {port} {{", 1)


def test_daemons_with_different_services_share_the_table(topology, daemons):
    def ports():
        return sorted(int(name.rpartition(":")[2]) for name in table.read(topology.node))

    topology.node.output(["ipvsadm", "--clear"])
    keepalived, ours, second = daemons
    for daemon, port in zip(daemons, (81, 82, 83), strict=True):
        daemon.config.write_text(only_service(port))
        daemon.start_and_wait()
    equal(ports, [81, 82, 83], within=LONG, what="the services")

    for text, reason in (
        (only_service(83) + only_service(81), f"both have TCP {VIP[4]}:81"),
        (only_service(83) + only_service(82), f"both have TCP {VIP[4]}:82"),
        (only_service(83, "global_defs {\n lvs_flush_on_stop\n}\n"), "one of them flushes the table"),
    ):
        second.config.write_text(text)
        second.reload()
        eventually(lambda: reason in second.log.read_text(), within=LONG, what=second.tail)  # noqa: B023
    assert keepalived.stop() == 0
    assert second.stop() == 0
    assert ports() == [82]
    assert "one of them flushes the table" in refusal(second)

    ours.kill()
    second.config.write_text(only_service(83))
    for daemon in (second, ours):
        daemon.start_and_wait()
    assert ports() == [82, 83]


def test_a_daemon_without_services_claims_nothing(topology, daemons):
    _, ours, second = daemons
    ours.config.write_text("vrrp_instance" + CONFIG.partition("vrrp_instance")[2])
    ours.start_and_wait()
    until_found(topology)
    second.config.write_text(only_service(84))
    second.start_and_wait()
    until_found(topology, Manager("keepalive-py", second.pid))
