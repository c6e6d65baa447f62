"""Backup servers and hashing with real traffic, for both dataplanes."""

import time

import pytest

from keepalive_py.lab.waiting import equal
from lab.chain import CHECK, SERVERS, ask, service


@pytest.mark.real_clock  # its client never waits
@pytest.mark.parametrize(("scheduler", "line"), [("wrr", "persistence_timeout 300"), ("sh", "")])
def test_a_change_to_the_backups_and_back_refuses_no_client(chain, scheduler, line):
    # The checks go to the third server, so that the primary fails them and still answers.
    check = CHECK.replace("{", f"{{\n connect_ip {SERVERS['c'][4]}")
    backup = f"backup_real_server {SERVERS['b'][4]} 7000 {{\n{CHECK}}}"
    lines = line, backup, "inhibit_on_failure"
    chain.run(service(4, 80, *lines, weights={"a": 1}, scheduler=scheduler, each=check))

    def connect_until(name):
        deadline = time.monotonic() + 30
        while ask(connection := chain.connect())[0] != name:
            connection.close()
            assert time.monotonic() < deadline
        return connection

    held = []
    for _ in range(3):
        held.append(connect_until("a"))
        chain.stop_server("c")
        held.append(connect_until("b"))
        chain.start_server("c")
    connect_until("a")
    chain.ctl("drain", SERVERS["a"][4])
    assert chain.shares(4) == {"b": 4}
    assert "the backup servers are in use" in chain.ctl("status")
    assert [ask(each)[0] for each in held] == ["a", "b"] * 3


@pytest.mark.parametrize("scheduler", ["sh", "mh"])
def test_equal_files_hash_alike_after_reloads_and_failures(chain, scheduler):
    def pool(port, names):
        return service(4, port, weights=dict.fromkeys(names, 1), scheduler=scheduler, each=CHECK)

    def choices(port):
        return [ask(chain.connect(port=port, source=(each, 0)))[0] for each in clients]

    def wait_for_servers(count):
        def state():
            status = chain.daemon.status()
            return status["servers"]["alive"], status["table"]["in_sync"]

        equal(state, (count, True), within=30, what="the servers")

    clients = chain.add_clients(4, range(10, 40))
    chain.run(pool(80, "cb"))
    held = {each: ask(each) for each in (chain.connect(source=(client, 0)) for client in clients)}
    chain.run(pool(80, "abc"), pool(81, "abc"))
    fresh = choices(81)
    assert (choices(80), set(fresh)) == (fresh, set("abc"))
    chain.stop_server("a")
    wait_for_servers(4)
    chain.start_server("a")
    wait_for_servers(6)
    assert choices(80) == fresh
    assert {each: ask(each) for each in held} == held

    if "ipvs" in chain.daemon.options:
        chain.node.sysctl("net.ipv4.vs.expire_nodest_conn", 1)
        chain.run(pool(80, "cba"))
        equal(
            lambda: "lvs_sched mh" in chain.problems().get("hash_order", ""),
            scheduler == "sh",
            within=10,
            what="the problem",
        )
        assert {each: ask(each) for each in held} == held
