"""How waiting clients are rescued, for both dataplanes. The test module has the fixture `dataplane`."""

import socket
from ipaddress import ip_address

import pytest

from keepalive_py.lab.waiting import eventually
from keepalive_py.net import Endpoint
from keepalive_py.wire import probes, tcp
from lab.death_cases import NO_CHECKS, make_pool, require_loadable, wait_for  # noqa: F401
from lab.deaths import PORT, set_rules
from lab.rescue import (
    FRONTS,
    ROUTED,
    Seen,
    come_together,
    count_abandoned,
    in_front,
    lose_answers,
    set_route_back,
    text_behind,
    use_old_syn_timing,
    with_routed_address,
)
from lab.topology import VIP

# ruff: noqa: F811  # the fixture make_pool is imported

BEFORE_SECOND_SYN = 0.95  # s; a client that connects within this time has not waited for its own timer


def ask_together(pool, count, **options):
    return [result.answer for result in come_together(pool, count, **options)]


def wait_for_return(pool):
    eventually(lambda: "server_ejected" not in pool.problems(), within=30, what="the return")


def require_early_rescue(pool, seen, fault="crash"):
    """Let a server fail, until impatient clients meet it and are all served.

    The daemon hurries no client after a stall of this machine, so one round proves nothing against it."""

    def are_all_served():
        resets = seen.resets
        pool.fail(pool.hosts[0], fault)
        if fault == "silent":  # finding that takes so long that the first client may be too old for a reset
            ask_together(pool, 2, timeout=0.3)
        answers = ask_together(pool, 4, timeout=BEFORE_SECOND_SYN)
        pool.recover(pool.hosts[0])
        wait_for_return(pool)
        return seen.resets > resets and all(answer.startswith("rs") for answer in answers)

    eventually(are_all_served, within=60, what="an early rescue")


@pytest.mark.parametrize(
    ("method", "version", "fault"),
    [("NAT", 4, "crash"), ("NAT", 6, "silent"), ("FNAT", 4, "silent"), ("FNAT", 6, "crash")],
)
def test_a_linux_client_is_rescued_before_its_second_syn(make_pool, method, version, fault):
    pool = make_pool(method, version)
    pool.client.sysctl("net.ipv4.tcp_timestamps", int(version == 4))
    pool.run(pool.text("redispatch", NO_CHECKS))
    require_early_rescue(pool, Seen(pool), fault)
    require_loadable(pool)


def test_a_persistent_client_of_a_service_by_mark_is_rescued_early(make_pool):
    pool = make_pool()
    marking = f"type filter hook prerouting priority -150; ip daddr {VIP[4]} mark set 7"
    pool.node.output(["nft", f"table ip m {{ chain c {{ {marking}; }}; }}"])
    pool.run(pool.text("redispatch", NO_CHECKS, "persistence_timeout 300", head="fwmark 7"))
    seen = Seen(pool)

    def is_rescued():
        victim = pool.hosts[int(pool.ask()[2:]) - 1]
        pool.fail(victim, "crash")
        answer = pool.ask(timeout=BEFORE_SECOND_SYN)
        pool.recover(victim)
        wait_for_return(pool)
        return answer.startswith("rs") and seen.resets

    eventually(is_rescued, within=60, what="an early rescue")


@pytest.mark.release(suite="kernel")  # CI has this with nftables
@pytest.mark.parametrize("kind", FRONTS)
def test_the_rescue_passes_what_stands_in_front_of_the_node(make_pool, dataplane, tmp_path, kind):
    pool = make_pool()
    use_old_syn_timing(pool)
    with in_front(pool, kind, tmp_path, dataplane) as front:
        pool.run(text_behind(pool, kind, "redispatch", NO_CHECKS))
        require_early_rescue(pool, Seen(pool))
        assert front is None or not any("Ejecting" in line for line in front.lines())


def test_no_reset_goes_to_other_systems_or_established_connections(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    seen = Seen(pool)
    service = Endpoint(ip_address(VIP[4]), PORT)
    windows = tcp.MSS + bytes.fromhex("0103030801010402")
    with (
        pool.connect(),
        pool.connect(),
        pool.client.call(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw,
    ):
        pool.fail(pool.hosts[0], "crash")
        for port, options in enumerate((b"", b"", tcp.MSS, tcp.MSS, windows, windows), 2000):
            source = Endpoint(ip_address("10.1.0.2"), port)
            syn = tcp.encode(tcp.Segment(source, service, 1000, 0, tcp.SYN, options))
            raw.sendto(probes.ip_packet(source.address, service.address, probes.TCP, syn), (VIP[4], 0))
        pool.wait_for_line("Ejecting")
        pool.daemon.reload_and_wait()  # it waits for the table
    assert seen.resets == 0


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_the_rescue_works_although_no_reset_can_leave(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    set_rules(pool.node, f"tcp sport {PORT} tcp flags rst drop", hook="output")
    pool.fail(pool.hosts[0], "crash")
    assert ask_together(pool, 4) == ["rs2"] * 4
    assert list(pool.problems()) == ["server_ejected"]


@pytest.mark.release(suite="kernel")  # CI has this with nftables
@pytest.mark.parametrize("fault", ["crash", "silent"])
def test_no_client_is_hurried_to_a_second_dead_server(make_pool, fault):
    pool = make_pool(servers=3)
    pool.run(pool.text("redispatch", NO_CHECKS))
    seen = Seen(pool)
    dead = pool.hosts[::2]
    counters = [f"ip saddr 10.1.0.2 ip daddr {pool.address(host)} tcp flags syn counter" for host in dead]
    set_rules(pool.node, *counters, hook="postrouting")
    for host in dead:
        pool.fail(host, fault)
    assert pool.ask() == "rs2"  # round robin begins with the first server or the last
    pool.wait_for_line("Ejecting", 2)
    # Without a reset, as after a stall of the daemon, the client's own second SYN may meet the other one.
    assert not seen.resets or "packets 0 " in pool.node.output(["nft", "list table inet own"])


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_the_clients_of_two_servers_that_crash_together_are_rescued_early(make_pool):
    pool = make_pool(servers=4)
    pool.run(pool.text("redispatch", NO_CHECKS))

    def are_rescued():
        for host in pool.hosts[:2]:
            pool.fail(host, "crash")
        results = come_together(pool, 8, timeout=BEFORE_SECOND_SYN)
        for host in pool.hosts[:2]:
            pool.recover(host)
        wait_for_return(pool)
        return not any(result.has_failed for result in results)

    eventually(are_rescued, within=60, what="an early rescue")


def test_no_late_answer_leaves_with_the_address_of_its_server(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    seen = Seen(pool)
    victim = pool.hosts[0]
    lose_answers(pool, f"ip saddr {pool.address(victim)}")
    assert ask_together(pool, 4) == ["rs2"] * 4
    pool.wait_for_line("Ejecting")
    eventually(lambda: count_abandoned(pool), within=20, what="the abandoned handshakes")
    set_rules(pool.node, f"ip saddr {pool.address(victim)} ip daddr 10.1.0.2 counter")
    listing = ["nft", "list table inet own"]
    eventually(lambda: "packets 0" not in pool.node.output(listing), within=40, what="repeated answers")
    eventually(lambda: pool.ask() == "rs1", within=20, what="the return")
    assert seen.untranslated == 0
    require_loadable(pool)


def test_the_answers_of_other_connections_to_a_server_pass(make_pool):
    """The client reaches the server directly, and only the answers pass the node."""
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    seen = Seen(pool)
    with pool.client.call(socket.socket) as client:
        client.setblocking(False)
        client.connect_ex((pool.address(pool.hosts[0]), PORT))
        eventually(lambda: seen.untranslated, within=20, what="the answer")


@pytest.mark.parametrize("version", [4, 6])
def test_a_server_without_a_route_to_the_local_address_is_ejected(make_pool, version):
    pool = make_pool("FNAT", version)
    pool.run(
        with_routed_address(pool, pool.text("redispatch", NO_CHECKS, "lvs_sched sh\npersistence_timeout 9"))
    )
    addresses_and_routes = pool.node.output(["ip", f"-{version}", "route", "show", "table", "all"])
    victim = pool.hosts[int(pool.ask()[2:]) - 1]
    set_route_back(pool, victim, exists=False)
    with pool.traffic(10, timeout=3):
        pool.wait_for_line(f"from the local address {ROUTED[version]}")
    assert f"route to {ROUTED[version]}" in pool.problems()["server_ejected"]
    assert victim.name not in (answers := ask_together(pool, 6))
    assert all(answer.startswith("rs") for answer in answers)
    assert pool.node.output(["ip", f"-{version}", "route", "show", "table", "all"]) == addresses_and_routes
    set_route_back(pool, victim, exists=True)
    wait_for_return(pool)


def test_only_the_services_of_that_local_address_lose_the_server(make_pool):
    """The clients of the other group keep the server busy, so it never seems to owe an answer."""
    pool = make_pool("FNAT")
    routed = with_routed_address(pool, pool.text("redispatch", NO_CHECKS)).replace("own", "routed")
    pool.run(routed + pool.text("redispatch", NO_CHECKS, head=f"{VIP[4]} 81"))
    set_route_back(pool, pool.hosts[0], exists=False)
    with pool.traffic(100, port=81) as others:
        with pool.traffic(10, timeout=3):
            pool.wait_for_line("from the local address")
        wait_for(others, 20)
        assert {pool.ask(port=81) for _ in range(12)} == {"rs1", "rs2"}
    assert not any(result.has_failed for result in others)
    assert ask_together(pool, 4) == ["rs2"] * 4
    assert ":81" not in pool.problems()["server_ejected"]


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_no_server_is_ejected_if_none_answers_the_local_address(make_pool):
    pool = make_pool("FNAT")
    pool.run(with_routed_address(pool, pool.text("redispatch", NO_CHECKS)))
    for host in pool.hosts:
        set_route_back(pool, host, exists=False)
    with pool.traffic(10, timeout=1) as results:
        wait_for(results, 20)
    assert not pool.logged("Ejecting")
