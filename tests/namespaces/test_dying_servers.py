"""What clients get when a server dies, with nftables. KEEPALIVE_HISTORIES sets the number of noisy ones."""

import os
import random
import re
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import pytest
from lab import firewall
from lab.death_cases import *  # noqa: F403
from lab.death_cases import NO_CHECKS, kill_under_traffic, resets_at_client, wait_for
from lab.deaths import PORT, set_rules
from lab.pool_histories import real
from lab.pool_histories.__main__ import compare
from lab.pool_histories.history import Fault, History
from lab.topology import VIP

from keepalive_py.dataplane import flows
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.net import Endpoint
from keepalive_py.wire import probes, tcp


@pytest.fixture
def dataplane():
    return "nftables"


@pytest.mark.release(only=["ignores clients"])  # CI has other cases
@pytest.mark.parametrize("fault", ["denies clients", "ignores clients"])
def test_a_server_that_answers_only_the_node_is_ejected_and_tried_again(make_pool, fault):
    pool = make_pool()
    pool.run(pool.text("redispatch"))
    with pool.traffic(20) as results:
        wait_for(results, 6)
        pool.fail(pool.hosts[1], fault)
        pool.wait_for_line("for 10 s")
        assert "its clients fail" in pool.ctl("why", "10.2.0.12")
    assert (pool.logged("Ejecting"), pool.logged("Readmitting")) == (2, 1)
    assert [each for each in results if each.has_failed] == []


@pytest.mark.release(but=["4-FNAT"])  # CI has other cases
@pytest.mark.parametrize("method", ["NAT", "FNAT"])
@pytest.mark.parametrize("version", [4, 6])
def test_a_client_that_moves_while_its_old_entry_is_deleted_keeps_its_connection(make_pool, method, version):
    pool = make_pool(method, version)
    pool.run(pool.text("redispatch", NO_CHECKS))
    assert {pool.ask(), pool.ask()} == {"rs1", "rs2"}
    pool.daemon.kill()  # the kernel alone moves the client, and the test deletes in the daemon's place
    pool.fail(pool.hosts[1], "silent")
    silent = {(ip_address(pool.address(pool.hosts[1])).packed, PORT)}

    def served_after_deletion():
        with ThreadPoolExecutor(1) as thread:
            client = pool.client.call(socket.socket, socket.AF_INET if version == 4 else socket.AF_INET6)
            client.settimeout(20)
            connecting = thread.submit(client.connect, (VIP[version], PORT))
            entries = []
            while not (entries or connecting.done()):
                entries = pool.node.call(flows.find_unanswered, silent, ())
            connecting.result()
        with client:
            pool.node.call(flows.delete_unless_moved, entries)
            client.send(b"?")
            return len(entries), client.recv(99)

    assert sorted(served_after_deletion() for _ in range(2))[-1] == (1, b"rs1")


@pytest.mark.release(only=["toa*"])  # CI has other cases
@pytest.mark.parametrize("block", ["toa {\ninsert {\n}\n}\n", "flowtable {\n}\n"])
def test_redispatch_works_beside_other_features_and_after_a_flush(make_pool, block):
    pool = make_pool("FNAT")
    pool.run(block + pool.text("redispatch", "check_via_service", NO_CHECKS))
    tables = firewall.tables(pool.node)
    firewall.flush_ruleset(pool.node)
    equal(lambda: firewall.tables(pool.node), tables, within=20, what="the rules")
    assert [each for each in kill_under_traffic(pool, "silent") if each.has_failed] == []


@pytest.mark.parametrize("line", ["", "half_open"])
def test_checks_come_from_a_local_address_if_the_node_has_it(make_pool, line):
    pool = make_pool("FNAT")
    set_rules(pool.hosts[1], "ip saddr 10.2.0.50 reject with tcp reset")
    text = pool.text("check_via_service", "delay_loop 0.2", check=f"retry 0\n{line}")
    pool.run(text)
    pool.wait_for_line("Removing service [10.2.0.12]")
    pool.run(text.replace("10.2.0.50", "10.200.0.1"))
    pool.wait_for_line("Adding service [10.2.0.12]")
    assert "10.200.0.1" in pool.problems()["check_not_via_service"]


def test_a_single_client_outlives_a_restart_of_each_server_in_turn(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    for number, (victim, other) in enumerate((pool.hosts, pool.hosts[::-1]), 1):
        eventually(lambda victim=victim: pool.ask() == victim.name, within=30, what="the server")
        pool.fail(victim, "crash")
        assert [pool.ask(), pool.ask()] == [other.name] * 2
        pool.wait_for_line("Ejecting", number)
        pool.recover(victim)


def test_the_last_server_refuses_at_once_when_no_other_has_returned(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    pool.fail(pool.hosts[0], "crash")
    assert [pool.ask(), pool.ask()] == ["rs2"] * 2
    pool.fail(pool.hosts[1], "crash")
    assert pool.ask() == "ConnectionRefusedError"
    eventually(lambda: "clients_fail" in pool.problems(), within=20, what="the problem")
    assert resets_at_client(pool) == ("ConnectionRefusedError", 0)
    assert pool.logged("Ejecting") == 1


def test_a_repeated_syn_ack_is_no_served_client(make_pool):
    pool = make_pool(servers=1)
    pool.run(pool.text("redispatch", NO_CHECKS))
    set_rules(pool.client, f"tcp sport {PORT} counter drop")
    pool.ask(timeout=0.1)

    def packets(host, what):
        return int(re.search(r"packets (\d+)", host.output(["nft", f"list {what}"]))[1])

    eventually(lambda: packets(pool.client, "table inet own") > 2, within=20, what="the repetitions")
    begun, completed = (
        packets(pool.node, f"set inet keepalive_py_clients {word}_nat4") for word in ("begun", "completed")
    )
    assert begun == completed == 1


def test_the_application_sees_no_probe(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    pool.fail(pool.hosts[0], "crash")
    assert [pool.ask(), pool.ask()] == ["rs2"] * 2
    pool.wait_for_line("Ejecting")
    pool.recover(pool.hosts[0])
    pool.wait_for_line("Readmitting")
    names, values = (line.split() for line in pool.hosts[0].proc_net("snmp").splitlines() if "Tcp:" in line)
    assert values[names.index("PassiveOpens")] == "0"


def test_a_rack_of_most_servers_costs_no_connection():
    history = History(tuple(range(10)), 20, 5, (Fault(1, 4, "crash", tuple(range(7))),), reloads=(3,))
    off, on = compare(real.play, history)
    assert on == [0, 0]
    assert min(off) > 0


@pytest.mark.release  # too long for CI
def test_a_stopped_daemon_and_a_slow_pool_cost_no_more_than_without_the_keyword():
    faults = Fault(1, 4, "silent", (0,)), Fault(5, 4, "slow", tuple(range(7)))
    off, on = compare(real.play, History(tuple(range(7)), 10, 8, faults, stops=((0.5, 8),)))
    assert max(on) < min(off)


@pytest.mark.release(only=[str(signal.SIGSTOP.value)])  # CI has SIGKILL
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP])
def test_nothing_is_held_back_without_a_running_daemon(make_pool, end):
    pool = make_pool()
    pool.run(pool.text("redispatch"))
    os.kill(pool.daemon.child.pid, end)
    pool.fail(pool.hosts[0], "crash")
    listing = ["nft", "list set inet keepalive_py_clients running"]
    eventually(lambda: "elements" not in pool.node.output(listing), within=20, what="the heartbeat's end")
    answers = {resets_at_client(pool) for _ in range(2)}
    pool.daemon.kill()
    assert answers == {("ConnectionRefusedError", 0), ("rs2", 0)}


@pytest.mark.release(but=["1"])  # CI has other cases
@pytest.mark.parametrize("seed", range(int(os.environ.get("KEEPALIVE_HISTORIES", 3))))
def test_loss_and_ill_behaved_clients_eject_no_healthy_server(make_pool, seed):
    chance = random.Random(seed)
    pool = make_pool(chance.choice(("NAT", "FNAT")), servers=chance.choice((2, 3)))
    pool.run(pool.text("redispatch", ("lvs_sched sh", "persistence_timeout 300", "lvs_sched rr")[seed % 3]))
    for host in pool.hosts:
        loss = f"tcp dport {PORT} numgen random mod 100 < {chance.choice((1, 10, 30))} drop"
        set_rules(host, loss, "ip saddr 10.1.0.200 reject with tcp reset", "ip saddr 10.66.0.0/16 drop")
    rate, target = chance.choice((1, 5, 50)), Endpoint(ip_address(VIP[4]), PORT)
    with (
        pool.client.call(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw,
        pool.traffic(rate, timeout=2) as results,
        pool.traffic(20, timeout=0.5, source="10.1.0.200"),
    ):
        for step in range(400):
            # A source that servers drop, one that never answers, and a scanner whose kernel resets.
            source = Endpoint(
                ip_address(chance.choice(("10.66.0.1", "10.1.0.99", "10.1.0.201"))), 2000 + step
            )
            raw.sendto(probes.segment(source, target, chance.getrandbits(32), tcp.SYN), (VIP[4], 0))
            if step in (150, 250):  # this node hears no server for a second
                set_rules(pool.node, *["ip saddr 10.2.0.8/29 drop"] * (step == 150))
            time.sleep(0.01)
    assert not all(each.has_failed for each in results)
    assert not pool.logged("Ejecting"), pool.daemon.tail()
