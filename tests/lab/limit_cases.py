"""Limits with real packets. tests/traffic runs these cases with nftables, tests/kernel with IPVS."""

import contextlib
import json
import select
import signal
import socket
import struct
import threading
import time
from ipaddress import ip_address

import pytest

from keepalive_py.dataplane.limits import rules
from keepalive_py.dataplane.limits.table import NUMBER
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import LIMITS_TABLE, PREROUTING, Hook
from keepalive_py.lab.waiting import eventually
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.wire.tcp import SYN, Segment, encode
from lab import firewall
from lab.access_cases import attempt
from lab.chain import CLIENT, PORT, VIP, VIP2, ask, service
from lab.site import doctor

SILENCE = 0.3  # s after the last expected answer
PATIENCE = 30.0  # s


def answered(sockets, protocol):
    readable, writable, _ = select.select(sockets, sockets if protocol == "TCP" else [], [], 0)
    return [opened for opened in sockets if opened in readable + writable]


def knock(chain, count, expected, address=VIP[4], port=80, protocol="TCP"):
    """So many clients try at once. Return those that get in, who are at least `expected`. The others give up,
    and must not have been refused."""
    source = CLIENT[6 if ":" in address else 4]
    tried = [attempt(chain, source, address, port, protocol) for _ in range(count)]
    eventually(lambda: len(answered(tried, protocol)) >= expected, within=PATIENCE, what=chain.daemon.tail)
    time.sleep(SILENCE)
    admitted = answered(tried, protocol)
    for opened in tried:
        assert not opened.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if opened in admitted:
            opened.settimeout(PATIENCE)
            opened.recv(200) if protocol == "UDP" else ask(opened)
        else:
            opened.close()
    return admitted


def fill(chain, places, *target):
    """Return the clients that get in, who must be exactly so many."""
    admitted = knock(chain, places + 3, places, *target)
    assert len(admitted) == places, target
    return admitted


def reset(connection):
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


def services(chain, name):
    return json.loads(chain.daemon._request("GET", f"/v1/services?service={name}"))["services"]


def has_limits(node):
    with contextlib.closing(NamedTable(LIMITS_TABLE, str(node.path))) as table:
        return bool(table.listing().chains)


def count_places(node):
    """Return how many places are taken, in all services."""
    with contextlib.closing(NamedTable(LIMITS_TABLE, str(node.path))) as table:
        names = [name for name in table.listing().sets if name.startswith("open")]
        return sum(len(list(table.expirations(name))) for name in names)


def has_service_in(node, name):
    with contextlib.closing(NamedTable(LIMITS_TABLE, str(node.path))) as table:
        return bool(table.keys(name))


def wait_settled(node, places):
    """Just after connections have closed, clients without a place may pass."""
    eventually(lambda: count_places(node) == places, within=PATIENCE, what="the ends")
    eventually(lambda: not has_service_in(node, rules.CHURNING[0]), within=PATIENCE, what="the sweep")


def dropped(chain, name, keyword):
    (row,) = services(chain, name)
    return row["limits"][keyword]["dropped_packets"]


def send_syns(chain, count, port):
    """Send SYNs from an address that never answers."""
    target = Endpoint(ip_address(VIP[4]), port)
    with chain.client.call(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
        for number in range(count):
            source = Endpoint(ip_address("10.1.0.99"), 2000 + number)
            segment = encode(Segment(source, target, number, 0, SYN))
            addresses = source.address.packed + target.address.packed
            header = struct.pack("!BxH4xBB2x8s", 0x45, 20 + len(segment), 64, socket.IPPROTO_TCP, addresses)
            raw.sendto(header + segment, (VIP[4], 0))


KINDS = [
    (version, port, protocol, method)
    for version in (4, 6)
    for port, method in ((80, "FNAT"), (81, "NAT"))
    for protocol in ("TCP", "UDP")
]


def test_max_connections_holds_and_a_reload_breaks_nothing(chain):
    def run(*lines):
        chain.run(
            *(service(v, port, *lines, protocol=p, method=m) for v, port, p, m in KINDS), service(4, 82)
        )

    def fill_all(places):
        for version, port, protocol, _ in KINDS:
            held.extend(fill(chain, places, VIP[version], port, protocol))

    held = []
    run()
    for version, port, protocol, _ in KINDS:
        held.append(chain.connect(VIP[version], port, protocol))
        ask(held[-1])
    run("name noisy", "max_connections 4")
    fill_all(3)  # the connections from before the limit count
    assert len(knock(chain, 10, 10, VIP[4], 82)) == 10
    eventually(lambda: "limit_reached" in chain.problems(), within=PATIENCE, what="the warning")
    assert "noisy drops new connections beyond `max_connections 4`" in chain.problems()["limit_reached"]
    run("max_connections 6")
    fill_all(2)
    run("max_connections 2", "max_connection_rate 1")
    assert all(map(ask, held))
    assert not knock(chain, 2, 0) + knock(chain, 2, 0, VIP[6], 81, "UDP")
    run()
    assert all(map(ask, held))
    assert LIMITS_TABLE not in firewall.tables(chain.node)
    assert "limit_reached" not in chain.problems()


@pytest.mark.release(only=["FNAT"], suite="kernel")  # CI has this with nftables
@pytest.mark.parametrize("method", ["FNAT", "NAT"])
def test_each_end_of_a_connection_frees_its_place(chain, method):
    chain.run(service(4, 80, "max_connections 4", method=method))
    closing, resetting, *left_by_server = fill(chain, 4)
    server_ends = [chain.server_end(connection) for connection in left_by_server]

    closing.close()
    reset(resetting)
    chain.server.call(server_ends[0].close)
    server_ends[1].get_extra_info("socket").setsockopt(
        socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
    )
    chain.server.call(server_ends[1].abort)

    wait_settled(chain.node, places=0)
    fill(chain, 4)


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_closed_connections_do_not_fill_a_small_limit(chain):
    chain.run(service(4, 80, "max_connections 20"))
    for _ in range(150):
        with chain.connect() as connection:
            assert ask(connection)
    with contextlib.closing(NamedTable(LIMITS_TABLE, str(chain.node.path))) as table:
        assert not table.counters(rules.COUNTERS["max_connections"])


@pytest.mark.release(suite="kernel")  # CI has this with nftables
@pytest.mark.parametrize("method", ["FNAT", "NAT"])
def test_places_without_a_connection_are_freed_when_a_client_needs_them(chain, method):
    chain.run(service(4, 80, "max_connections 5", method=method))
    held = knock(chain, 2, 2)
    with contextlib.closing(NamedTable(LIMITS_TABLE, str(chain.node.path))) as table:
        (name,) = (name for name in table.listing().sets if name.startswith("open"))
        stale = [(bytes([number]) * 16, b"", 900_000) for number in range(3)]
        table.transact(list(table.codec.add_expiring(name, stale, 900)))

    fill(chain, 3)
    assert all(map(ask, held))


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_a_few_closes_let_no_crowd_pass(chain):
    """Without the daemon, only the rules can bound the burst."""
    chain.run(service(4, 80, "max_connections 40"))
    leaving = knock(chain, 6, 6)
    crowd = chain.client.call(lambda: [socket.socket() for _ in range(200)])
    chain.daemon.kill()
    with contextlib.ExitStack() as stack:
        for connection in leaving:
            reset(connection)
        for client in crowd:
            stack.enter_context(client).setblocking(False)
            client.connect_ex((VIP[4], 80))
        eventually(lambda: len(answered(crowd, "TCP")) >= 40, within=PATIENCE, what="the crowd")
        time.sleep(SILENCE)
        assert len(answered(crowd, "TCP")) <= 40 + 3 * len(leaving)


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_clients_that_have_passed_without_a_place_get_the_free_ones(chain):
    chain.run(service(4, 80, "max_connections 4"))
    placed = knock(chain, 4, 4)
    chain.daemon.send(signal.SIGSTOP)  # it would find the service crowded
    try:
        with contextlib.closing(NamedTable(LIMITS_TABLE, str(chain.node.path))) as table:
            (number,) = [int(name.split("_")[1]) for name in table.listing().sets if name.startswith("open")]
            churn = [(NUMBER.pack(number), b"", 60_000)]
            table.transact(list(table.codec.add_expiring(rules.CHURNING[-1], churn, 60)))
            unplaced = knock(chain, 4, 4)
            table.transact([table.codec.flush(rules.CHURNING[-1])])
            for connection in placed[1:]:
                reset(connection)
            table.transact([table.codec.flush(rules.LATELY_FULL)])
            table.transact(list(table.codec.add_expiring(rules.LATELY_FULL, churn, 60)))
    finally:
        chain.daemon.send(signal.SIGCONT)

    wait_settled(chain.node, 4)

    fill(chain, 0)
    assert all(map(ask, unplaced))


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_half_open_connections_lose_their_places_and_established_ones_do_not(chain):
    chain.run(service(4, 80, "max_connections 5"), service(4, 81, "max_connections 5", method="NAT"))
    for port in (80, 81):
        idle = [chain.connect(VIP[4], port) for _ in range(2)]
        send_syns(chain, 20, port)
    for port in (80, 81):
        fill(chain, 3, VIP[4], port)  # they repeat their SYNs until the forged ones have expired
    assert all(map(ask, idle))


def test_max_connection_rate_drops_new_clients_only(chain):
    chain.run(
        *(
            service(v, port, f"name s{v}{port}{p}", "max_connection_rate 1", protocol=p, method=m)
            for v, port, p, m in KINDS
        )
    )
    for version, port, protocol, _ in KINDS:
        began = time.monotonic()
        admitted = knock(chain, 40, 6, VIP[version], port, protocol)
        assert len(admitted) <= 6 + (time.monotonic() - began)
        assert all(ask(admitted[0]) for _ in range(20))
    eventually(
        lambda: dropped(chain, "s681UDP", "max_connection_rate") == 40 - len(admitted),
        within=PATIENCE,
        what="the count",
    )
    labels = f'service="[{VIP[6]}]:udp:81",limit="max_connection_rate"'
    line = f"keepalive_service_limit_dropped_packets_total{{{labels}}} {40 - len(admitted)}\n"
    assert line in chain.daemon._request("GET", "/metrics")


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_groups_marks_and_all_ports(chain):
    to_port = rule.only(Family.INET, Protocol.TCP) + rule.load(rule.DESTINATION_PORT)
    marking = to_port + rule.compare((90).to_bytes(2)) + firewall.set_mark(7)
    firewall.add_rules(chain.node, Hook("filter", PREROUTING, -150), marking)

    def run(limit):
        chain.run(
            f"global_defs {{\nnftables_ipvs\n}}\nvirtual_server_group g {{\n{VIP[4]} 82\n{VIP[4]} 83\n}}\n",
            service(4, 0, limit, head="group g"),
            service(4, 0, limit, head="fwmark 7", method="NAT"),
            service(4, 0, limit, "persistence_timeout 9", head=f"{VIP2[4]} 0", method="NAT", to_port=0),
            service(head=f"{VIP2[4]} 80"),
        )

    run("max_connections 3")
    knock(chain, 2, 2, VIP[4], 82)
    fill(chain, 1, VIP[4], 83)
    marked = fill(chain, 3, VIP[4], 90)
    fill(chain, 3, VIP2[4], PORT)
    assert len(knock(chain, 6, 6, VIP2[4], 80)) == 6
    marked.pop().close()
    run("max_connections 4")
    wait_settled(chain.node, places=8)
    fill(chain, 2, VIP[4], 90)


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_the_count_outlasts_a_restart_and_a_reload_of_the_firewall(chain):
    blocks = (
        service(4, 80, "max_connections 3"),
        service(4, 53, "max_connections 3", protocol="UDP", method="NAT"),
    )
    chain.run(*blocks)
    held = knock(chain, 2, 2) + knock(chain, 2, 2, VIP[4], 53, "UDP")
    chain.daemon.kill()
    held += fill(chain, 1)
    chain.run(*blocks)
    assert not knock(chain, 2, 0)
    firewall.flush_ruleset(chain.node)
    eventually(lambda: has_limits(chain.node), within=PATIENCE, what="the repair")
    held += fill(chain, 1, VIP[4], 53, "UDP")
    assert all(map(ask, held))


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_a_dropped_client_is_no_sign_of_a_dying_server(chain):
    chain.run(service(4, 80, "name noisy", "redispatch", "max_connections 3"))
    fill(chain, 3)

    def has_dropped_for_three_readings_of_the_observer():
        attempt(chain, CLIENT[4], VIP[4], 80).close()
        return dropped(chain, "noisy", "max_connections") > 70

    eventually(has_dropped_for_three_readings_of_the_observer, within=2 * PATIENCE, what="drops", every=0.1)
    assert set(chain.problems()) == {"limit_reached"}
    (row,) = services(chain, "noisy")
    assert [(server["state"], server["clients"]["begun"]) for server in row["real_servers"]] == [
        ("up", 1)
    ] * 3


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_the_doctor_names_the_limit_that_drops_a_client(chain):
    chain.run(service(4, 80, "max_connections 2"))
    fill(chain, 2)
    is_done = threading.Event()

    def keep_trying():
        while not is_done.wait(0.3):
            attempt(chain, CLIENT[4], VIP[4], 80)

    clients = threading.Thread(target=keep_trying)
    clients.start()
    try:
        result = doctor(chain.node, "--control", str(chain.daemon.control), "--wait", "20")
    finally:
        is_done.set()
        clients.join()

    problems = [problem for step in result["services"][0]["steps"] for problem in step["problems"]]
    assert {problem["kind"] for problem in problems} == {"limit_reached"}
    assert result["state"] == "warning"
