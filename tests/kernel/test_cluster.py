"""Failure scenarios of a cluster: two nodes announce a VIP to two switches, by real routing daemons.

Order and outcome are asserted. The time until the route of a switch changes is printed.
"""

from __future__ import annotations

import json
import socket
import tempfile
from collections.abc import Iterator
from functools import partial
from ipaddress import ip_address
from pathlib import Path

import pytest
from lab.daemons import PreloadedKeepalivePy
from lab.needs import without_nat_by_nftables
from lab.preload import Preload
from lab.site import doctor

from keepalive_py.ecmp import linux
from keepalive_py.ecmp.flow import Flow, NextHop
from keepalive_py.lab import scenarios
from keepalive_py.lab.cluster import NO_SYSLOG, Cluster
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.network import CLIENT, SEED_FILE, SEEDS, VIP
from keepalive_py.lab.requirements import lacking
from keepalive_py.lab.traffic import Client
from keepalive_py.lab.waiting import equal
from keepalive_py.net import Protocol


@pytest.fixture(scope="module")
def preload() -> Iterator[Preload]:
    """Daemons start often here."""
    made = Preload()
    yield made
    made.close()


@pytest.fixture(scope="module", params=["bird", "frr"])
def cluster(request: pytest.FixtureRequest, preload: Preload) -> Iterator[Cluster]:
    if without_nat_by_nftables():
        pytest.skip(without_nat_by_nftables())
    needs = lacking(request.param)
    if needs:
        pytest.fail(f"lacking: {', '.join(needs)}")
    with tempfile.TemporaryDirectory(prefix="cluster.", dir="/run") as directory:
        Path(directory).chmod(0o755)  # FRR, which drops root, has its directories in it
        make = partial(PreloadedKeepalivePy, preload=preload, options=NO_SYSLOG)
        built = Cluster(Path(directory), kind=request.param, make=make)
        try:
            built.start()
            yield built
        finally:
            built.close()


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.network.client, VIP, 80, pause=0.02, timeout=3) as made:
        yield made


def hops(home: Namespace, destination: str) -> list[NextHop]:
    """In the route's order."""
    words = home.output(["ip", "route", "show", destination]).split()
    return [NextHop(words[at + 1]) for at, word in enumerate(words) if word == "via"]


WATCH = (
    "add table inet seen; add set inet seen ports { type inet_service; size 9999; flags dynamic; };"
    "add chain inet seen came { type filter hook prerouting priority 0; };"
    "add rule inet seen came udp dport 80 add @ports { udp sport }"
)
FLOWS = range(20000, 20200)


def ports_seen(home: Namespace) -> set[int]:
    listed = json.loads(home.output(["nft", "-j", "list", "set", "inet", "seen", "ports"]))
    return set(listed["nftables"][1]["set"].get("elem", []))


def send_a_datagram_from_each() -> None:
    """Not connected: what a connected socket sends in this kernel carries the socket's own hash to the
    next router, as what some network cards receive does."""
    for port in FLOWS:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.bind((CLIENT, port))
            sender.sendto(b"?", (VIP, 80))


@pytest.mark.release(only=["frr"])  # CI has the other routing daemon
def test_flows_go_where_we_say(cluster: Cluster) -> None:
    """Through two routers that hash, one after the other."""
    if not Path("/proc/sys", *SEED_FILE.split(".")).exists():
        pytest.skip(f"this kernel has no {SEED_FILE} (Linux 6.11)")
    cluster.wait_healthy()
    for node in cluster.network.nodes.values():
        node.output(["nft", WATCH])
    cluster.network.client.call(send_a_datagram_from_each)
    to_switches = hops(cluster.network.client, "192.0.2.0/24")
    to_nodes = {j: hops(switch, VIP) for j, switch in cluster.network.switches.items()}
    said: dict[int, set[int]] = {i: set() for i in cluster.numbers}
    for port in FLOWS:
        flow = Flow(ip_address(CLIENT), ip_address(VIP), Protocol.UDP, port, 80)
        first = linux.choose(linux.flow_hash(flow, SEEDS["client"]), to_switches).name
        j = int(first.split(".")[2])
        second = linux.choose(linux.flow_hash(flow, SEEDS[f"switch{j}"]), to_nodes[j]).name
        said[int(second.split(".")[2])].add(port)
    for i, node in cluster.network.nodes.items():
        equal(partial(ports_seen, node), said[i], within=10, what=f"flows of node{i}")
        node.output(["nft", "delete table inet seen"])
    assert all(said.values())


@pytest.mark.release  # measures how soon something happens
@pytest.mark.real_clock
@pytest.mark.parametrize("scenario", scenarios.SCENARIOS, ids=scenarios.title)
def test_scenario(
    cluster: Cluster, client: Client, scenario: scenarios.Scenario, capsys: pytest.CaptureFixture[str]
) -> None:
    context = scenarios.run_scenario(scenario, cluster, client)
    with capsys.disabled():
        for line in (*context.report, scenarios.client_impact(client.attempts, context.started)):
            print(f"\n  {cluster.kind:5} {scenarios.title(scenario)}: {line}", end="")


@pytest.mark.release  # CI has this in the soak test
def test_the_doctor_and_the_status_find_nothing(cluster: Cluster, client: Client) -> None:
    cluster.wait_healthy()
    daemon = cluster.daemons[1]
    assert daemon.status()["problems"] == []
    result = doctor(daemon.namespace, "--control", str(daemon.control), "--wait", "30")
    assert result["state"] == "ok", result["summary"]


@pytest.mark.release(only=["frr"])  # CI has the other routing daemon
def test_a_node_without_forwarding_hands_its_traffic_over(cluster: Cluster) -> None:
    cluster.wait_healthy()
    first, *others = cluster.numbers
    cluster.network.nodes[first].sysctl("net.ipv4.ip_forward", 0)
    cluster.wait_next_hops(*others, within=5)
    cluster.network.nodes[first].sysctl("net.ipv4.ip_forward", 1)
    cluster.wait_healthy()
