"""With nftables, the clients of a silent server get another one without the daemon, and nobody is harmed."""

import asyncio
import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from lab import slow_handshakes
from lab.death_cases import NO_CHECKS, make_pool, require_loadable  # noqa: F401
from lab.deaths import PORT, set_rules
from lab.site import doctor
from lab.topology import VIP
from lab.visitors import request, visiting

from keepalive_py.diagnosis.half_open import read_sample
from keepalive_py.lab.waiting import eventually

# ruff: noqa: F811  # the fixture make_pool is imported


@pytest.fixture
def dataplane():
    return "nftables"


@contextlib.contextmanager
def stopped(daemon):
    os.kill(daemon.child.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(daemon.child.pid, signal.SIGCONT)


def ask_together(pool, count, timeout):
    async def ask():
        return await asyncio.gather(*(pool.request(timeout) for _ in range(count)))

    return pool.client.run(ask())


@contextlib.contextmanager
def slow_servers(pool):
    with contextlib.ExitStack() as stack:
        for host in pool.hosts:
            slow = stack.enter_context(contextlib.closing(slow_handshakes.SlowHandshakes(host)))
            slow.addresses.add(pool.address(host))
            set_rules(host, slow_handshakes.rule_for(pool.address(host)))
        yield


def syn_timeouts(pool):
    """Return the seconds that each unanswered entry has left."""
    sample = pool.node.call(read_sample, "nftables")
    return [session.timeout for session in sample if session.state == "SYN_SENT"]


@pytest.mark.release(only=["NAT-*"])  # CI has other cases
@pytest.mark.parametrize(("method", "version", "linear_timeouts"), [("NAT", 4, 0), ("FNAT", 6, 4)])
def test_a_stopped_daemon_costs_the_clients_of_a_silent_server_nothing(
    make_pool, method, version, linear_timeouts
):
    pool = make_pool(method, version)
    pool.client.output(["sysctl", "-qe", f"net.ipv4.tcp_syn_linear_timeouts={linear_timeouts}"])
    answers = {}
    for keyword in ("observe_clients", "redispatch"):
        pool.recover(pool.hosts[0])
        pool.run(pool.text(keyword, NO_CHECKS))
        eventually(lambda: pool.ask() == "rs1", within=20, what="the first server")
        with stopped(pool.daemon):
            pool.fail(pool.hosts[0], "silent")
            answers[keyword] = sorted(pool.ask(timeout=4) for _ in range(2))
    assert answers == {"observe_clients": ["TimeoutError", "rs2"], "redispatch": ["rs2", "rs2"]}
    require_loadable(pool)


@pytest.mark.release(only=["FNAT"])  # CI has other cases
@pytest.mark.parametrize("method", ["NAT", "FNAT"])
def test_a_slow_pool_serves_every_client_within_its_limit(make_pool, method):
    """A client that is scheduled again takes no second slot of `max_connections`."""
    pool = make_pool(method, servers=3)
    pool.client.output(["sysctl", "-qe", "net.ipv4.tcp_syn_linear_timeouts=0"])
    pool.run(pool.text("redispatch", NO_CHECKS, "max_connections 20"))
    with slow_servers(pool):
        results = ask_together(pool, 20, timeout=10)
    assert [result for result in results if result.has_failed] == []
    assert min(result.took for result in results) >= slow_handshakes.DELAY


def test_a_server_that_has_answered_late_keeps_its_next_clients(make_pool):
    """Otherwise round robin would give each first attempt to one server, and each second to the other."""
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    with stopped(pool.daemon), slow_servers(pool):
        answers = [pool.ask() for _ in range(4)]
    assert sorted(answers[2:]) == ["rs1", "rs2"]


@pytest.mark.release(only=["NAT"])  # CI has other cases
@pytest.mark.parametrize("method", ["NAT", "FNAT"])
def test_a_prompt_answer_ends_the_exemption_of_a_server(make_pool, method):
    def slow_set():
        return pool.node.output(["nft", "list set inet keepalive_py_timeouts slow4"])

    pool = make_pool(method)
    pool.run(pool.text("redispatch", NO_CHECKS))
    with stopped(pool.daemon):
        with slow_servers(pool):
            pool.ask()
        assert "10.2.0.1" in slow_set()
        for host in pool.hosts:
            pool.recover(host)
        assert {pool.ask(), pool.ask()} == {"rs1", "rs2"}
        assert "10.2.0.1" not in slow_set()


@pytest.mark.release(only=["NAT"])  # CI has other cases
@pytest.mark.parametrize("method", ["NAT", "FNAT"])
def test_a_late_answer_just_after_a_repeated_syn_is_not_prompt(make_pool, method, monkeypatch):
    """Both SYNs go to one server, which becomes known as slow between them."""
    monkeypatch.setattr(slow_handshakes, "DELAY", 1.25)
    slow_set = "inet keepalive_py_timeouts slow4"
    pool = make_pool(method)
    second = f"real_server 10.2.0.12 {PORT} {{"
    text = pool.text("redispatch", NO_CHECKS).replace(second, f"{second}\nweight 0")
    pool.run("global_defs {\nnftables_unowned\n}\n" + text)
    with stopped(pool.daemon), slow_servers(pool), pool.client.call(socket.socket) as client:
        client.setblocking(False)
        client.connect_ex((VIP[4], PORT))
        pool.node.output(["nft", f"add element {slow_set} {{ 10.2.0.11 . {PORT} timeout 10m }}"])
        client.settimeout(20)
        client.sendall(b"?")
        assert client.recv(9) == b"rs1"
        assert "10.2.0.11" in pool.node.output(["nft", f"list set {slow_set}"])


@pytest.mark.release(only=["FNAT"])  # CI has other cases
@pytest.mark.parametrize("method", ["NAT", "FNAT"])
def test_a_server_that_stays_slow_stays_exempt(make_pool, method):
    slow_set = "inet keepalive_py_timeouts slow4"
    pool = make_pool(method)
    second = f"real_server 10.2.0.12 {PORT} {{"
    text = pool.text("redispatch", NO_CHECKS).replace(second, f"{second}\nweight 0")
    pool.run("global_defs {\nnftables_unowned\n}\n" + text)
    with stopped(pool.daemon), slow_servers(pool):
        pool.node.output(["nft", f"add element {slow_set} {{ 10.2.0.11 . {PORT} timeout 10m expires 1m }}"])
        assert pool.ask(timeout=20) == "rs1"
        assert re.search("expires (9|10)m", pool.node.output(["nft", f"list set {slow_set}"]))


def test_clients_do_not_renew_the_exemption_of_a_silent_server(make_pool):
    slow_set = "inet keepalive_py_timeouts slow4"
    pool = make_pool()
    second = f"real_server 10.2.0.12 {PORT} {{"
    text = pool.text("redispatch", NO_CHECKS).replace(second, f"{second}\nweight 0")
    pool.run("global_defs {\nnftables_unowned\n}\n" + text)
    with stopped(pool.daemon):
        set_rules(pool.hosts[0], "tcp flags syn drop")
        pool.node.output(["nft", f"add element {slow_set} {{ 10.2.0.11 . {PORT} timeout 10m expires 5m }}"])
        assert pool.ask(timeout=0.5) != "rs1"
        assert "expires 4m" in pool.node.output(["nft", f"list set {slow_set}"])


def test_the_third_entry_of_a_client_has_the_usual_timeout(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    with stopped(pool.daemon):
        for host in pool.hosts:
            pool.fail(host, "silent")
        asyncio.run_coroutine_threadsafe(pool.request(timeout=9), pool.client.loop)
        eventually(lambda: any(left > 100 for left in syn_timeouts(pool)), within=20, what="a lasting entry")


@pytest.mark.release(but=["persistence*"])  # CI has other cases
@pytest.mark.parametrize("lines", ["syn_proxy", "persistence_timeout 60", "lvs_sched mh"])
def test_a_syn_that_cannot_get_another_server_keeps_its_timeout(make_pool, lines):
    pool = make_pool("FNAT")
    text = pool.text("redispatch", NO_CHECKS, lines)
    if "lvs_sched" in lines:
        text = text.replace("lvs_sched rr", "")
    pool.run("global_defs {\nsyn_proxy_rate 0\n}\n" + text)
    with stopped(pool.daemon):
        for host in pool.hosts:
            pool.fail(host, "silent")
        pool.ask(timeout=0.5)
        (left,) = syn_timeouts(pool)
    assert left > 100


def cut_return_route(host):
    host.ip("route add blackhole 10.1.0.0/24")


def test_status_and_the_doctor_find_one_server_without_a_return_route(make_pool):
    """Each client has a new address, so that the observer knows none and does not eject the server."""
    pool = make_pool(servers=3)
    pool.run(pool.text("redispatch", NO_CHECKS))
    cut_return_route(pool.hosts[1])
    control = ("--control", str(pool.daemon.control))
    sources = (f"10.1.0.{number}" for number in range(130, 255))

    def is_reported_after_more_clients():
        """A busy daemon takes fewer samples, so the number of clients that it needs varies."""
        assert "rs2" not in [pool.ask(source=next(sources)) for _ in range(2)]
        return "10.2.0.12" in pool.problems().get("half_open", "")

    eventually(is_reported_after_more_clients, within=55, every=1, what=pool.daemon.tail)
    assert syn_timeouts(pool) == []
    cause = doctor(pool.node, *control)["cause"]
    assert (cause["kind"], cause["where"].split(":")[0]) == ("no_return_route", "10.2.0.12")


def test_the_doctor_names_the_server_that_a_watched_client_has_left(make_pool):
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    cut_return_route(pool.hosts[1])
    with stopped(pool.daemon), visiting(lambda: pool.ask(timeout=5).startswith("rs")):
        result = doctor(pool.node, "--control", "/nonexistent", "-f", str(pool.daemon.config), "--wait", "30")
    assert result["state"] in ("warning", "critical")  # a single SYN may have been lost by chance
    assert "10.2.0.12" in result["cause"]["where"]


def test_a_trial_rejects_one_new_server_without_a_return_route(make_pool):
    pool = make_pool(servers=3)
    cut_return_route(pool.hosts[2])
    text = pool.text("redispatch", NO_CHECKS)
    pool.run(text[: text.index("real_server 10.2.0.13")] + "}\n")
    assert request(pool.client, VIP[4], PORT)
    pool.daemon.config.write_text(text)
    sources = (f"10.1.0.{130 + number % 120}" for number in range(10_000))
    program = Path(sys.executable).with_name("keepalive-ctl")
    command = [program, "--control", pool.daemon.control, "reload", "--trial", "8"]
    with visiting(lambda: pool.ask(timeout=5, source=next(sources)).startswith("rs")):
        trial = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert trial.returncode != 0
    assert "handshakes with 10.2.0.13" in trial.stdout + trial.stderr
