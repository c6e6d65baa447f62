"""What a trial gathers: the handshakes of clients, and the results of health checks."""

import math
from ipaddress import ip_address
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from daemon_rig import virtual_server
from strategies import loaded

from keepalive_py.config.model import Config
from keepalive_py.daemon.trial import connections, elections, traffic
from keepalive_py.daemon.trial.pending_checks import PendingChecks
from keepalive_py.daemon.trial.traffic import Traffic
from keepalive_py.diagnosis.handshakes import Handshakes
from keepalive_py.net import Protocol
from keepalive_py.sessions.model import Session

CLIENT = ip_address("198.51.100.7")
WEB, DNS = ("web", "server"), ("dns", "server")
SERVICES = SimpleNamespace(
    config=Config(),
    blocks=["web", "dns"],
    members=lambda _: {WEB, DNS},
    member_of=lambda session: {80: WEB, 53: DNS}.get(session.virtual_port),
)


def session(state, client_port=1, port=80):
    protocol = Protocol.UDP if port == 53 else Protocol.TCP
    return Session(protocol, CLIENT.packed, client_port, bytes(4), port, b"", 0, bytes(4), port, state, 60)


@pytest.fixture
def kernel(monkeypatch):
    kernel = SimpleNamespace(sessions=[], error=None, now=0.0)

    def read(_reader, services, wanted, **_):
        if kernel.error:
            raise kernel.error
        for session in kernel.sessions:
            if services.member_of(session) in wanted:
                yield services.member_of(session), session

    monkeypatch.setattr(traffic.ConnectionReader, "read", read)
    monkeypatch.setattr(traffic, "time", SimpleNamespace(monotonic=lambda: kernel.now))
    return kernel


async def test_the_past_comes_from_the_kernel_and_the_diagnosis(kernel):
    kernel.sessions = [session("SYN_RECV"), session("UDP", port=53), session("ESTABLISHED", port=22)]
    before = Traffic("ipvs")
    await before.recall(SERVICES, Handshakes([session("ESTABLISHED")], [session("SYN_RECV")] * 2))
    assert (before.completed, before.stuck) == ({WEB: 1, DNS: 1}, {WEB: 2})
    assert (before.connections, before.clients) == ({DNS: 1}, {"web": {CLIENT}, "dns": {CLIENT}})
    assert before.blind_spot == ""


async def test_only_handshakes_after_the_first_sample_count_even_across_a_failed_one(kernel):
    after = Traffic("ipvs")
    kernel.sessions = [session("ESTABLISHED", 1)]
    await after.count(SERVICES, {WEB, DNS})
    kernel.error = OSError("no descriptors")
    await after.count(SERVICES, {WEB, DNS})
    kernel.error = None
    kernel.sessions += [session("ESTABLISHED", 2), session("ESTABLISHED", 3), session("SYN_RECV", 4)]
    for _ in range(3):
        kernel.now += 1
        await after.count(SERVICES, {WEB, DNS})
    assert (after.completed, after.stuck) == ({WEB: 2}, {WEB: 1})
    assert after.blind_spot == "cannot read the connections: no descriptors"


@pytest.mark.parametrize(("seconds", "found"), [(math.inf, [1, 1]), (-1, [0, 0])])
def test_a_quiet_service_is_found_behind_a_crowd_or_the_reading_is_partial(
    tmp_path, monkeypatch, seconds, found
):
    lines = [
        f"TCP 0A000001 0400 C0000201 {port:04X} 0A000002 0050 ESTABLISHED LOCAL 9\n" for port in (22, 80)
    ]
    (tmp_path / "ip_vs_conn_sync").write_text(lines[0] * 5000 + lines[1])
    monkeypatch.setattr(connections.kernel.namespaces, "thread_net", lambda: tmp_path)
    monkeypatch.setattr(connections, "MAX_READING_TIME", seconds)
    reader = connections.ConnectionReader("ipvs")
    assert [len(list(reader.read(SERVICES, {WEB}))) for _ in found] == found
    assert reader.is_partial == (not any(found))


@pytest.mark.parametrize(
    ("before", "rounds", "rivals"),
    [
        ("peer", ["peer,this node"] * 3, ("peer",)),
        ("peer", ["this node"] * 3, ()),  # the master has died
        ("peer", ["peer,this node", "peer,this node", "this node"], ()),  # a handover
        ("peer,server", ["server,this node"] * 3, ()),  # a server answered before, too
    ],
)
async def test_a_rival_is_one_more_owner_that_stays(before, rounds, rivals):
    text = "vrrp_instance web {{\ninterface eth0\nvirtual_router_id {}\nvirtual_ipaddress {{\n{}\n}}\n}}\n"
    old, new = (loaded(text.format(number, CLIENT)).config for number in (17, 71))
    answers = [{CLIENT: set(owners.split(","))} for owners in (before, before, *rounds)]
    watch = elections.Elections(Mock(side_effect=answers))
    await watch.recall(old)
    watch.choose(old, old)
    assert watch.views() == {}
    watch.choose(old, new)
    seen = []
    for age in (5, 6, 7, 8):
        await watch.ask(age)
        seen.append(watch.views()[CLIENT])
    assert (seen[0].is_open, seen[-1].is_open, seen[-1].rivals) == (True, False, rivals)


@pytest.mark.parametrize(("earlier", "stuck"), [("ANSWERED", 1), ("UNANSWERED", 0)])
async def test_a_flow_of_udp_is_stuck_only_if_its_service_used_to_answer(kernel, earlier, stuck):
    kernel.sessions = [session(earlier, number, port=53) for number in range(1, 11)]
    before = Traffic("nftables")
    await before.recall(SERVICES, Handshakes())
    after = Traffic("nftables", before.answering)
    await after.count(SERVICES, {DNS})
    kernel.sessions.append(session("UNANSWERED", 99, port=53))
    for _ in range(2):
        kernel.now += 1
        await after.count(SERVICES, {DNS})
    assert (after.completed[DNS], after.stuck[DNS]) == (0, stuck)


async def test_the_clients_of_dpvs_are_unknown(kernel):
    kernel.sessions = [session("ESTABLISHED")]
    before = Traffic("dpvs")
    await before.recall(SERVICES, Handshakes())
    assert (before.completed, before.is_visible) == ({}, False)
    assert before.blind_spot == "the packets of the dataplane dpvs do not pass this kernel"


@pytest.mark.parametrize(
    ("ended", "passed", "up", "failures", "is_pending"),
    [
        (-math.inf, True, True, 0, True),  # It has not run since the change.
        (math.inf, True, True, 0, False),
        (math.inf, False, True, 1, True),  # A retry follows.
        (math.inf, False, False, 1, False),
        (math.inf, None, True, 1, False),  # It cannot run on this node.
    ],
)
async def test_a_changed_check_is_pending_until_its_verdict(start, ended, passed, up, failures, is_pending):
    class Checker:
        config = "new"
        has_run = True

    rig = await start(virtual_server("10.1.0.1"))
    (service,) = rig.balancer.services
    checker = Checker()
    vars(checker).update(server=service.servers[0], up=up, failures=failures)
    checker.history = SimpleNamespace(last=SimpleNamespace(ended=ended, passed=passed))
    started = []
    subscription = SimpleNamespace(suspended=False)
    balancer = SimpleNamespace(
        services=[service],
        probes=SimpleNamespace(subscriptions={checker: subscription}),
        engine=SimpleNamespace(clock=lambda: 0.0, run_now=started.append),
    )
    checks = PendingChecks(balancer)
    await checks.start(checks.settings())
    assert (started, checks.waiting_services()) == ([], set())
    await checks.start({checker: "old"})
    assert (started, checks.waiting_services()) == ([subscription], {service} if is_pending else set())


@pytest.mark.parametrize(
    ("from_dns", "is_up", "has_verdicts", "is_waiting"),
    [
        (True, False, False, True),
        (False, False, False, False),
        (True, True, False, False),
        (True, False, True, False),
    ],
)
def test_a_trial_waits_for_the_first_servers_from_dns(from_dns, is_up, has_verdicts, is_waiting):
    service = Mock(vs=Mock(is_filled_from_dns=from_dns), is_up=is_up, has_first_verdicts=has_verdicts)
    assert bool(PendingChecks(Mock(services=[service])).waiting_services()) == is_waiting


@pytest.mark.parametrize("is_suspended", [False, True])
async def test_a_check_that_has_never_run_is_started_unless_it_is_suspended(is_suspended):
    checker = Mock(has_run=False, history=None)
    balancer = Mock(services=[], probes=Mock(subscriptions={checker: Mock(suspended=is_suspended)}))
    checks = PendingChecks(balancer)
    await checks.start(checks.settings())
    assert balancer.engine.run_now.called == bool(checks.waiting_services()) == (not is_suspended)
