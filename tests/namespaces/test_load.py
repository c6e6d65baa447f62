"""Short versions of bench/load.py with the nftables dataplane. tests/kernel has those with a small table."""

import contextlib
import itertools
import math
import signal
import socket
import time
from functools import partial
from ipaddress import ip_address

import pytest
from lab.load import SERVERS, VIP, Counts, LoadSite, Mix, configuration, fill_table
from lab.timeout_cases import *  # noqa: F403

from keepalive_py.kernel.conntrack import read_failures
from keepalive_py.lab.waiting import eventually
from keepalive_py.sessions import kernel
from keepalive_py.sessions.kernel import sample

FIXED = "conntrack_memory 0"  # the limit belongs to the host
UDP = socket.IPPROTO_UDP
IP_PKTINFO = 8
DNS = (VIP, 53)


@pytest.fixture
def dataplane():
    return "nftables"


@pytest.fixture
def site(tmp_path):
    with contextlib.closing(LoadSite(tmp_path)) as made:
        yield made


def test_ports_that_older_connections_have_are_passed_over(site):
    """As after a reboot, when replication has brought the connections back."""
    site.run(configuration(FIXED, addresses=1))
    fill_table(site.node, 40_000, addresses=1)
    total = Counts.total(site.load(2, 200, Mix()))
    assert total.good + total.slow > 100
    assert (total.failed, site.node.call(read_failures)["insert_failed"]) == (0, 0)


@pytest.mark.parametrize("is_large", [False, True], ids=["small", "large and nearly full"])
def test_an_estimate_leaves_out_the_entries_that_have_expired(site, monkeypatch, is_large):
    monkeypatch.setattr(kernel, "QUICK_WALK_BUCKETS", 0 if is_large else math.inf)
    monkeypatch.setattr(kernel, "sample_entries", partial(kernel.sample_entries, must_sweep=is_large))
    site.node.output(
        ["nft", "table ip own { chain a { type filter hook input priority 0; ct state new; }; }"]
    )
    fill_table(site.node, 10_000)
    fill_table(site.node, 40_000, timeout=2, skipped=20_000)
    time.sleep(2.1)
    fill_table(site.node, 3000, timeout=5, skipped=10_000)
    found, scale = site.node.call(sample, 2000)
    assert 7000 < scale * sum(each.timeout > 5 for each in found) < 13_000


def seconds_left_of_udp_flows(site):
    lines = site.node.output(["conntrack", "-L", "-p", "udp"], limit=120).splitlines()
    return [int(line.split()[2]) for line in lines]


def forget_first_client(site):
    """Its closed connection has a local port, so the kernel would refuse one entry of `fill_table`."""
    site.node.output(["conntrack", "-F"], limit=120)


@pytest.mark.release  # too long for CI
def test_the_service_that_is_short_of_ports_gets_shorter_timeouts(site):
    site.run(configuration(FIXED, addresses=1))
    forget_first_client(site)
    fill_table(site.node, 1000, addresses=1, timeout=100_000)  # TCP, idle for days
    fill_table(site.node, 30_000, addresses=1, timeout=230, protocol=UDP)
    fill_table(site.node, 90_000, addresses=1, timeout=400, protocol=UDP, skipped=30_000)  # not idle
    eventually(lambda: "timeouts_shortened" in site.problems(), within=90, what=site.daemon.tail)

    problem = site.problems()["timeouts_shortened"]
    assert (problem["where"], problem["severity"]) == (f"UDP {VIP}:53", "warning")
    capacity = site.daemon.status()["capacity"]
    assert capacity["evicted_sessions"] == {"conntrack": 0, "local_ports": 30_000}
    assert capacity["dropped_connections"] == {"conntrack": 0, "local_ports": 0}
    assert site.entries() >= 91_000

    chain = ["nft", "list", "map", "inet", "keepalive_py_timeouts", "timeouts_udp4"]
    eventually(lambda: "within_60s" in site.node.output(chain), within=30, what="the shorter timeout")
    site.daemon.send(signal.SIGSTOP)  # with an empty table it would end the shorter timeout
    try:
        site.node.output(["conntrack", "-F"], limit=120)
        assert Counts.total(site.load(1, 0, questions=10)).answered > 0
        assert 0 < max(seconds_left_of_udp_flows(site)) <= 60
    finally:
        site.daemon.send(signal.SIGCONT)
    eventually(lambda: "usual" in site.node.output(chain), within=90, what=site.daemon.tail)


def test_idle_connections_stay_while_ports_are_left(site):
    site.run(configuration(FIXED, addresses=1))
    forget_first_client(site)
    fill_table(site.node, 120_000, addresses=1, timeout=100_000)
    eventually(
        lambda: "93%" in str(site.problems().get("local_address_full")), within=90, what=site.daemon.tail
    )
    problem = site.problems()["local_address_full"]
    assert problem["severity"] == "warning"
    assert f"TCP {VIP}:80 has 100% of them" in problem["evidence"]
    assert site.entries() >= 120_000


def test_a_lack_of_ports_is_counted_and_keeps_no_silent_server_of_another_service(site):
    """Clients with a privileged port share 511 ports for each server, as those of NTP do."""
    text = configuration(FIXED, addresses=1).replace("delay_loop 5", "delay_loop 1\nconnect_timeout 1")
    web, dns = text.split(f"virtual_server {VIP} 53")
    site.run(f"{web}virtual_server {VIP} 53" + dns.replace("TCP_CHECK {\nconnect_port 80\n}", ""))
    sender = site.stack.enter_context(site.client.call(socket.socket, type=socket.SOCK_DGRAM))
    sender.bind(("", 123))
    sources = (ip_address("10.64.0.1") + number for number in range(100_000))

    def send(count):
        for source in itertools.islice(sources, count):
            sender.sendmsg(
                [b"?"], [(socket.IPPROTO_IP, IP_PKTINFO, bytes(4) + source.packed + bytes(4))], 0, DNS
            )

    def is_critical():
        send(20)
        return site.problems().get("local_address_full", {}).get("severity") == "critical"

    send(1100)
    eventually(is_critical, within=60, what=site.daemon.tail)
    assert f"UDP {VIP}:53 has 100% of them" in site.problems()["local_address_full"]["evidence"]
    assert site.daemon.status()["capacity"]["dropped_connections"]["local_ports"] > 0

    silence = f"type filter hook input priority 0; ip daddr {SERVERS[1]} meta l4proto tcp drop;"
    site.server.output(["nft", f"table ip own {{ chain silent {{ {silence} }}; }}"])

    def is_removed():
        send(100)
        return any("Removing service" in line and SERVERS[1] in line for line in site.daemon.lines())

    eventually(is_removed, within=60, what=site.daemon.tail)
    assert not [line for line in site.daemon.lines() if "conntrack is full" in line]
