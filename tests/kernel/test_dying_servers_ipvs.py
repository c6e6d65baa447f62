"""What clients get when a server dies, with IPVS; and checks that travel by DR and TUN."""

import pytest
from lab.death_cases import *  # noqa: F403
from lab.death_cases import NO_CHECKS, kill_under_traffic, require_loadable
from lab.deaths import PORT, set_rules
from lab.topology import GUE_PORT, VIP

from keepalive_py.lab.waiting import equal, eventually

# These tests measure how soon something happens. Load cannot disturb CI's sample on the virtual clock.
IN_CI = ("NAT-6-silent-*", "FNAT-4-rejects-*", "DR-4-silent")
pytestmark = [pytest.mark.release(but=IN_CI), pytest.mark.real_clock(but=IN_CI)]

GUE = f"TUN type gue port {GUE_PORT}"


@pytest.fixture
def dataplane():
    return "ipvs"


@pytest.mark.parametrize(
    ("method", "version", "fault"),
    [
        ("DR", 4, "silent"),
        ("DR", 6, "hidden"),
        ("TUN", 6, "silent"),
        (GUE, 4, "hidden"),
        ("TUN type gre", 4, "crash"),
    ],
)
def test_a_server_is_ejected_although_its_answers_bypass_the_node(make_pool, method, version, fault):
    pool = make_pool(method, version)
    pool.run(pool.text("redispatch", NO_CHECKS))
    failures = {each.answer for each in kill_under_traffic(pool, fault) if each.has_failed}
    assert failures == (set() if fault == "silent" else {"ConnectionRefusedError"})


@pytest.mark.parametrize(
    ("method", "version", "is_master"), [("DR", 4, True), ("DR", 6, False), ("TUN", 4, False)]
)
def test_checks_find_what_would_fail_clients(make_pool, method, version, is_master):
    pool = make_pool(method, version)
    host, address = pool.hosts[1], f"{VIP[version]} dev lo"
    pool.node.sysctl("net.ipv4.conf.all.rp_filter", 1)
    if not is_master:
        pool.node.ip(f"addr del {address}")
    wall = "type filter hook input priority 0; ct state established accept; meta l4proto tcp drop"
    pool.node.output(["nft", f"table inet wall {{ chain c {{ {wall}; }}; }}"])
    lines = "check_via_service", "alpha", "delay_loop 0.3", "warmup 0"
    pool.run(pool.text(*lines, check_port=PORT, check="connect_timeout 0.7\ndelay_before_retry 0.1"))
    pool.wait_for_line("Adding service", 2)

    def listen_at(own):
        pool.fail(host, "hidden")
        pool.listen(host, own)

    faults = [
        (lambda: host.ip(f"addr del {address}"), lambda: host.ip(f"addr add {address}")),
        (lambda: listen_at(pool.address(host)), lambda: listen_at(VIP[version])),
        (lambda: host.ip("link set tunl0 down"), lambda: host.ip("link set tunl0 up")),
    ]
    for number, (fail, repair) in enumerate(faults[: 2 + (method == "TUN")], 1):
        fail()
        pool.wait_for_line(f"Removing service [{pool.address(host)}]", number)
        repair()
        pool.wait_for_line("Adding service", 2 + number)
    assert "check_not_via_service" not in pool.problems()
    require_loadable(pool)


def test_an_ejection_spares_the_clients_of_another_service(make_pool):
    pool = make_pool(servers=3)
    own = pool.text("redispatch", NO_CHECKS, "persistence_timeout 300")
    other = pool.text(NO_CHECKS, "persistence_timeout 300", head=f"{VIP[4]} 81")
    pool.run(own + other)
    assert pool.logged(f"also in [{VIP[4]}]:tcp:81") == 1
    name = pool.ask(port=81)
    drained, victim, _ = sorted(pool.hosts, key=lambda host: host.name != name)
    head = f"{pool.address(drained)} {PORT} {{"
    pool.run(own + other.replace(head, f"{head}\nweight 0"))
    pool.fail(victim, "crash")
    for number in range(3):
        pool.ask(source=f"10.1.0.{130 + number}")
    pool.wait_for_line("Ejecting")
    assert pool.ask(port=81) == name
    assert ":81" in pool.problems()["flows_not_moved"]


def test_a_check_that_misses_its_path_is_reported_and_removes_no_server(make_pool):
    """The servers listen on the virtual address alone, so any other way fails."""
    pool = make_pool("DR")
    for host in pool.hosts:
        pool.fail(host, "hidden")
        pool.listen(host, VIP[4])
    pool.node.ip("route add local default dev lo table 9", "rule add pref 9 fwmark 0x200/0xf00 lookup 9")
    set_rules(pool.node, "meta mark set meta mark & 0xffff", hook="output")
    lines = "check_via_service", "delay_loop 0.3", "warmup 0"
    text = pool.text(*lines, check_port=PORT, check="connect_timeout 5\nretry 0")
    pool.run(text)
    eventually(lambda: "misses its path" in str(pool.problems()), within=40, what=pool.daemon.tail)
    assert pool.ask().startswith("rs")
    pool.run("global_defs {\nmark_bit 6\n}\n" + text)
    equal(pool.problems, {}, within=40, what=pool.daemon.tail)
    assert not pool.logged("Removing service")
    pool.fail(pool.hosts[1], "hidden")
    pool.wait_for_line("Removing service")
