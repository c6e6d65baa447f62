"""`reload --trial` with IPVS, the default dataplane. Real clients connect meanwhile."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from lab.fullnat import VIP, Fullnat

from keepalive_py.diagnosis.half_open import read_sample
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually

LIMIT = 120.0  # s for a command; this kernel is slow
CONFIG = """\
local_address_group local {{
    10.200.0.1
}}
virtual_server 10.99.0.1 80 {{
    protocol TCP
    lvs_sched {scheduler}
    lvs_method {method}
    laddr_group_name local
    real_server 10.2.0.11 80 {{ weight 1 }}
    real_server 10.2.0.12 80 {{ weight 1 }}
}}
"""


@pytest.fixture
def lab() -> Iterator[Fullnat]:
    with closing(Fullnat()) as lab:
        yield lab


def write(daemon: KeepalivePy, method: str, scheduler: str = "rr") -> None:
    text = CONFIG.format(method=method, scheduler=scheduler)
    daemon.config.write_text(text if method == "FNAT" else text.replace("laddr_group_name local", ""))


def run_trial(lab: Fullnat, daemon: KeepalivePy, seconds: int = 4) -> tuple[int, str]:
    """Return the exit status and the output of a trial, during which a client connects."""
    program = Path(sys.executable).with_name("keepalive-ctl")
    command = [program, "--control", daemon.control, "reload", "--trial", str(seconds)]
    end = time.monotonic() + LIMIT
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        while process.poll() is None and time.monotonic() < end:
            lab.seen_by_server(4, 80)
            time.sleep(0.2)
        process.kill()
        output = process.communicate()[0]
    return process.returncode, output


def wire_for_dr(lab: Fullnat) -> None:
    """Give the servers the virtual address, and a way to the client that does not pass the node."""
    link(lab.switch, "client", lab.client, "eth1")
    lab.client.ip("addr add 10.3.0.2/24 dev eth1")
    lab.switch.sysctl("net.ipv4.ip_forward", 1)
    lab.switch.ip("addr add 10.2.0.254/24 dev bridge", "addr add 10.3.0.1/24 dev client")
    lab.switch.ip("route add 10.1.0.0/24 via 10.3.0.2")
    for host in lab.hosts:
        host.sysctl("net.ipv4.conf.all.arp_ignore", 1)
        host.ip(f"addr add {VIP[4]}/32 dev lo", "route add 10.1.0.0/24 via 10.2.0.254")


@contextmanager
def running(lab: Fullnat, directory: Path, method: str) -> Iterator[KeepalivePy]:
    if method == "DR":
        wire_for_dr(lab)
    daemon = KeepalivePy(lab.node, directory, options=("--state-directory", str(directory / "state")))
    write(daemon, method)
    daemon.start_and_wait()
    try:
        yield daemon
    finally:
        daemon.kill()


def do_all_servers_answer(lab: Fullnat) -> bool:
    return all(lab.seen_by_server(4, 80) for _ in range(2 * len(lab.hosts)))


@pytest.mark.parametrize("method", ["FNAT", "DR"])
def test_a_harmless_change_passes_and_a_wrong_method_is_undone(lab, tmp_path, method):
    with running(lab, tmp_path, method) as daemon:
        assert do_all_servers_answer(lab)

        write(daemon, method, "wrr")
        status, output = run_trial(lab, daemon)
        assert status == 0, output
        assert "not verified" not in output

        write(daemon, "NAT", "wrr")
        status, output = run_trial(lab, daemon)
        assert status == 1, output
        assert "clients do not get through by NAT" in output
        assert do_all_servers_answer(lab)


@contextmanager
def synced_backup(lab: Fullnat, directory: Path) -> Iterator[KeepalivePy]:
    """A second node with DR, which gets no clients, but copies of the first node's connections."""
    with closing(Namespace("backup")) as node:
        link(lab.switch, "backup", node, "back")
        lab.switch.ip("link set backup master bridge")
        node.ip("addr add 10.2.0.2/24 dev back", "route add default via 10.2.0.254")
        node.sysctl("net.ipv4.ip_forward", 1)
        node.output(["ipvsadm", "--start-daemon", "backup", "--mcast-interface", "back"])
        lab.node.output(["ipvsadm", "--start-daemon", "master", "--mcast-interface", "back"])
        lab.node.sysctl("net.ipv4.vs.sync_threshold", "0 0")
        directory.mkdir()
        daemon = KeepalivePy(node, directory)
        write(daemon, "DR")
        daemon.start_and_wait()
        try:
            assert do_all_servers_answer(lab)
            eventually(lambda: " SYNC " in node.proc_net("ip_vs_conn_sync"), within=LIMIT, what="a copy")
            yield daemon
        finally:
            daemon.kill()


def test_the_clients_of_the_master_prove_nothing_for_its_backup(lab, tmp_path):
    with running(lab, tmp_path, "DR"), synced_backup(lab, tmp_path / "backup") as backup:
        assert backup.namespace.call(read_sample, "ipvs") == []
        assert lab.node.call(read_sample, "ipvs") != []

        write(backup, "DR", "wrr")
        status, output = run_trial(lab, backup, 6)
        assert status == 0, output
        assert "no client was seen to connect" in output

        backup.config.write_text(backup.config.read_text().replace("10.99.0.1 80", "10.99.0.2 80"))
        status, output = run_trial(lab, backup)
        assert status == 1, output
        assert "has clients, and the file turns it into" in output


def test_a_threshold_that_fills_all_servers_is_undone(lab, tmp_path):
    with running(lab, tmp_path, "FNAT") as daemon:
        assert do_all_servers_answer(lab)
        daemon.config.write_text(daemon.config.read_text().replace("weight 1", "uthreshold 1"))
        status, output = run_trial(lab, daemon, 60)
        assert status == 1, output
        assert "its lower `uthreshold` turns clients away" in output
        assert do_all_servers_answer(lab)


def test_a_late_packet_of_nat_does_not_cut_a_server_off_from_dr(lab, tmp_path):
    with running(lab, tmp_path, "DR") as daemon:
        write(daemon, "NAT")
        daemon.reload_and_wait()
        with lab.client.call(socket.socket) as stuck:
            stuck.setblocking(False)
            stuck.connect_ex((VIP[4], 80))
            write(daemon, "DR")
            daemon.reload_and_wait()
            # Its repeated SYN is the first packet for its server after the edit.
            seen = count_packets(lab)
            eventually(lambda: count_packets(lab) > seen, within=LIMIT, what="the repeated SYN")
        assert do_all_servers_answer(lab)


def count_packets(lab: Fullnat) -> int:
    """Return the number of packets that IPVS has got from clients."""
    lines = lab.node.output(["cat", "/proc/net/ip_vs_stats_percpu"]).splitlines()
    return next(int(line.split()[2], 16) for line in lines if line.split()[:1] == ["~"])
