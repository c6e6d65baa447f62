"""What clients get when a server dies, for both dataplanes. The test module has the fixture `dataplane`."""

import contextlib

import pytest

from keepalive_py.lab.waiting import equal, eventually
from lab import firewall
from lab.deaths import PORT, Pool, set_rules
from lab.saved_rulesets import PROGRAMS, nft
from lab.topology import VIP, Namespace

NO_CHECKS = "delay_loop 3000\nwarmup 3000"  # so that only clients can show the fault


@pytest.fixture
def make_pool(tmp_path, dataplane):
    with contextlib.ExitStack() as stack:
        yield lambda *args, **more: stack.enter_context(
            contextlib.closing(Pool(tmp_path, dataplane, *args, **more))
        )


def wait_for(results, count):
    goal = len(results) + count
    eventually(lambda: len(results) >= goal, within=40, what="more connections")


def kill_under_traffic(pool, fault):
    """Let the server of a connection fail. Return the results of the connections that began afterwards."""
    with pool.traffic(20) as results, pool.connect() as lasting:
        wait_for(results, 6)
        lasting.send(b"?")
        name = lasting.recv(99)
        victim = pool.hosts[int(name[2:]) - 1]
        since = pool.fail(victim, fault)
        pool.wait_for_line(f"Ejecting service [{pool.address(victim)}]")
        wait_for(results, 20)
        assert pool.address(victim) in pool.problems()["server_ejected"]
        require_loadable(pool)
        eventually(lambda: pool.ask() not in ("", victim.name), within=20, what="the other server")
        if fault == "silent":  # new connections still fail
            set_rules(victim, "tcp flags syn drop")
        lasting.send(b"?")
        assert lasting.recv(99) == name
    assert not pool.logged("Lost quorum")
    return [each for each in results if each.began > since]


def resets_at_client(pool, **options):
    """Try once, and return the answer and how often the client had to repeat its SYN."""

    def repeated():
        names, values = (line.split() for line in pool.client.proc_net("netstat").splitlines()[:2])
        return int(values[names.index("TCPSynRetrans")])

    before = repeated()
    return pool.ask(**options), repeated() - before


def require_loadable(pool):
    for program in PROGRAMS:
        with contextlib.closing(Namespace("boot")) as booted:
            nft(booted, program, pool.node.output([program, "list", "ruleset"]))


@pytest.mark.parametrize(
    ("method", "version", "fault", "line"),
    [
        ("NAT", 4, "hidden", "lvs_sched sh"),
        ("NAT", 6, "silent", "persistence_timeout 300"),
        ("FNAT", 4, "rejects", "lvs_sched mh"),
        ("FNAT", 6, "rejects", "syn_proxy"),
    ],
)
def test_a_dying_server_costs_no_new_connection(make_pool, method, version, fault, line):
    pool = make_pool(method, version)
    pool.run(pool.text("redispatch", NO_CHECKS, line))
    assert [each for each in kill_under_traffic(pool, fault) if each.has_failed] == []


@pytest.mark.parametrize("head", ["fwmark 7", "group g"])
def test_services_by_mark_and_groups_are_observed(make_pool, head):
    pool = make_pool()
    marking = f"type filter hook prerouting priority -150; ip daddr {VIP[4]} mark set 7"
    pool.node.output(["nft", f"table ip m {{ chain c {{ {marking}; }}; }}"])
    blocks = (
        f"global_defs {{\nredispatch\nnftables_ipvs\n}}\nvirtual_server_group g {{\n{VIP[4]}-3 {PORT}\n}}\n"
    )
    pool.run(blocks + pool.text(NO_CHECKS, head=head, port=0 if "mark" in head else PORT))
    assert {pool.ask(port=port) for port in range(20, 26)} == {"ConnectionRefusedError"}
    assert [each for each in kill_under_traffic(pool, "crash") if each.has_failed] == []


def test_only_the_persistent_clients_that_come_meanwhile_move(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS, "persistence_timeout 300"))
    sources = [f"10.1.0.{number}" for number in range(130, 140)]
    waiting, later, *others = [each for each in sources if pool.ask(source=each) == "rs1"]
    pool.fail(pool.hosts[0], "silent")
    assert pool.ask(source=waiting) == pool.ask(source=later) == "rs2"
    pool.recover(pool.hosts[0])
    equal(pool.problems, {}, within=20, what="the return")
    pool.daemon.reload_and_wait()  # it waits for the table
    assert [pool.ask(source=each) for each in (waiting, later, *others)] == ["rs2"] * 2 + ["rs1"] * 3


def test_a_service_without_the_keyword_gets_the_refusals_of_a_shared_server(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS) + pool.text(NO_CHECKS, head=f"{VIP[4]} 81"))
    for fault in ("rejects", "crash"):
        pool.recover(pool.hosts[0])
        pool.fail(pool.hosts[0], fault)
        answers = {resets_at_client(pool, port=81) for _ in range(2)}
        assert {answer for answer, _ in answers} == {"ConnectionRefusedError", "rs2"}
        # Linux ignores an ICMP error that arrives within connect(2).
        assert max(repeated for _, repeated in answers) <= (fault == "rejects")
    assert [pool.ask(), pool.ask()] == ["rs2"] * 2
    require_loadable(pool)


def test_without_a_keyword_the_status_names_a_server_that_refuses(make_pool):
    pool = make_pool()
    pool.run(pool.text())
    pool.fail(pool.hosts[1], "hidden")
    with pool.traffic(10):
        eventually(
            lambda: "10.2.0.12:7000" in pool.problems().get("server_refuses", ""), within=30, what="it"
        )
        pool.recover(pool.hosts[1])
        equal(pool.problems, {}, within=30, what="no problem")
    assert "keepalive_py_clients" not in firewall.tables(pool.node)


def test_syns_that_die_on_the_node_are_its_problem(make_pool, dataplane):
    pool = make_pool()
    pool.run(pool.text("observe_clients"))
    set_rules(pool.node, f"tcp dport {PORT} drop", hook="input" if dataplane == "ipvs" else "postrouting")
    with pool.traffic(10, timeout=0.5):
        eventually(lambda: "syns_lost" in pool.problems(), within=30, what="the problem")
        set_rules(pool.node)
        eventually(lambda: "syns_lost" not in pool.problems(), within=30, what="its end")
    assert not pool.logged("Ejecting")
