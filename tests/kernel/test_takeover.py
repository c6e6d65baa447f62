"""`keepalive-ctl takeover` from the real keepalived and back, under load, beside a second node with VRRP."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab import table
from lab.daemons import Daemon, Keepalived
from lab.needs import lacking
from lab.servers import Server
from lab.topology import Topology

from keepalive_py.dataplane.table_managers import Manager, find_managers
from keepalive_py.lab.live_time import TICK, LiveClock
from keepalive_py.lab.traffic import Client, Stream
from keepalive_py.lab.waiting import eventually

LACKING = lacking("ipvsadm", "ip", "keepalived")
pytestmark = pytest.mark.skipif(bool(LACKING), reason=LACKING)

LONG = 240.0  # s
MAX_INTERRUPTION = 1.0  # s without a new connection
STREAMS = 20
HIGH_PRIORITY = -10
PAUSE = 0.04  # s; about 40 short connections a second
ADDRESS = "10.99.0.9"
PORTS = (7, 80)  # of long and of short connections


def vrrp(priority: int) -> str:
    return f"""
vrrp_instance one {{
    interface eth0
    virtual_router_id 51
    priority {priority}
    advert_int 1
    virtual_ipaddress {{
        {ADDRESS}/32
    }}
}}
"""


def service(port: int) -> str:
    return f"""
virtual_server {ADDRESS} {port} {{
    delay_loop 1
    lvs_sched rr
    lvs_method NAT
    protocol TCP
    real_server 10.2.0.11 {port} {{
        TCP_CHECK {{
        }}
    }}
}}
"""


@pytest.fixture
def topology() -> Iterator[Topology]:
    built = Topology(servers=2)  # the second is the other node
    yield built
    built.close()


@pytest.fixture
def nodes(topology: Topology, tmp_path: Path) -> Iterator[tuple[Daemon, Daemon]]:
    """Create keepalived on this node and on the other, which is backup."""
    created = []
    for name, host, config in (
        ("node", topology.node, vrrp(200) + "".join(map(service, PORTS))),
        ("other", topology.hosts[1], vrrp(100)),
    ):
        directory = tmp_path / name
        directory.mkdir()
        created.append(Keepalived(host, directory))
        created[-1].config.write_text(config)
    yield created[0], created[1]
    for manager in topology.node.call(find_managers):
        os.kill(manager.pid, signal.SIGKILL)
    for daemon in created:
        if daemon.child is not None and daemon.exit_status() is None:
            daemon.kill()
        print(f"{daemon.directory}\n{daemon.tail()}")


def has_address(topology: Topology) -> bool:
    return ADDRESS in topology.node.output(["ip", "-br", "address", "show", "dev", "eth0"])


class Interruption:
    """Measures the longest time without a reply, in which this machine ran: its host may be busy."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.longest = 0.0
        self._clock = LiveClock()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._measure, daemon=True)

    def __enter__(self) -> Interruption:
        self._clock.__enter__()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()
        self._clock.__exit__()

    def _measure(self) -> None:
        replies, since = 0, 0.0
        while not self._stopped.wait(TICK):
            if (count := self.client.reply_count()) > replies:
                replies, since = count, self._clock.seconds
            self.longest = max(self.longest, self._clock.seconds - since)


def take_over(topology: Topology, *words: str, status: int = 0) -> str:
    ctl = str(Path(sys.executable).with_name("keepalive-ctl"))
    child = topology.node.call(
        subprocess.Popen,
        [ctl, "takeover", *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    output, _ = child.communicate(timeout=LONG)
    print(output)
    assert child.returncode == status, output
    return str(output)


@pytest.mark.real_clock  # its clients must meet the daemon at work
def test_there_and_back_under_load(topology: Topology, nodes: tuple[Daemon, Daemon], tmp_path: Path) -> None:
    node, other = nodes
    Server(topology.hosts[0], "0.0.0.0", 7).be("serve")
    node.start_and_wait()
    eventually(lambda: has_address(topology), within=LONG, what="the address")
    other.start_and_wait()
    before = table.read(topology.node)

    for host in (topology.client, topology.hosts[0], topology.switch):
        host.call(os.nice, HIGH_PRIORITY)  # the load must not wait for a processor while programs start
    streams = [Stream(topology.client, ADDRESS, 7) for _ in range(STREAMS)]
    assert all(stream.alive() for stream in streams)
    options = [f"--control={tmp_path}/control.sock", f"--log-file={tmp_path}/ours.log"]
    with Client(topology.client, ADDRESS, 80, pause=PAUSE) as client, Interruption(client) as interruption:
        client.wait_servers("rs1")
        assert "keepalived continues" in take_over(topology, "--", "--log-file=/nowhere/log", status=1)
        assert topology.node.call(find_managers) == [Manager("keepalived", node.pid)]
        for words, manager in ((["--", *options], "keepalive-py"), (["--back"], "keepalived")):
            take_over(topology, *words)
            assert [one.name for one in topology.node.call(find_managers)] == [manager]
            client.wait_connections()
            assert table.read(topology.node).keys() == before.keys()
            assert sum(not stream.alive() for stream in streams) == 0
            assert has_address(topology)
    for stream in streams:
        stream.close()
    print(
        f"{client.reply_count()} short connections, {len(client.errors())} failed, longest pause"
        f" {interruption.longest:.2f} s; {STREAMS} long connections, none lost"
    )
    assert client.errors() == []
    assert interruption.longest < MAX_INTERRUPTION
    assert "(one) Entering MASTER STATE" not in other.lines()


def test_the_table_stays_until_the_first_checks_and_returns_if_they_fail(topology, nodes, tmp_path):
    node, _ = nodes
    check = "TCP_CHECK {\nconnect_port 80\nwarmup ${WARMUP}\nretry 0\n}"
    servers = "".join(f"real_server 10.2.0.{number} 80 {{\n{check}\n}}\n" for number in (11, 12))
    text = "".join(
        f"virtual_server {ADDRESS} {port} {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\n{line}\n{servers}}}\n"
        for port, line in enumerate(("alpha", "", "alpha\ninhibit_on_failure", "inhibit_on_failure"), 80)
    )
    topology.servers[4][1].be("refuse")
    node.config.write_text(f"$WARMUP=0\n{text}")
    node.start_and_wait()

    def serving():
        lines = topology.node.proc_net("ip_vs").splitlines()
        return [line.split()[1] for line in lines if "Masq" in line and line.split()[3] != "0"]

    eventually(lambda: serving() == ["0A02000B:0050"] * 4, within=LONG, what="the first checks")
    before = table.read(topology.node)
    node.config.write_text(f"$WARMUP=1000000\n{text.replace('connect_port 80', 'connect_port 9')}")
    refusal = take_over(topology, "--", f"--control={tmp_path}/control.sock", status=1)
    assert f"10.2.0.11:80 of TCP {ADDRESS}:80 no longer gets connections" in refusal
    assert table.read(topology.node) == before
    assert topology.node.call(find_managers) == [Manager("keepalived", node.pid)]

    node.config.write_text(f"$WARMUP=1000000\n{text}")
    take_over(topology, "--force", "--", f"--control={tmp_path}/control.sock")
    assert table.read(topology.node) == before
