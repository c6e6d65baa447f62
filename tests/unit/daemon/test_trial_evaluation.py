"""What fails a trial, and what does not. Each rule has a case on both sides of its border."""

from dataclasses import replace
from ipaddress import ip_address

import pytest

from keepalive_py.config.model import Forwarding
from keepalive_py.daemon.trial.evaluation import evaluate_change
from keepalive_py.daemon.trial.views import Counts, Election, NodeView, ServerPath, ServerView, ServiceView
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.node.addresses import AddressState, HeldAddress
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem, Severity, merged

VIP = ip_address("192.0.2.10")
WEB = ServiceKey(Family.INET, Protocol.TCP, Endpoint(VIP, 80))
TLS = ServiceKey(Family.INET, Protocol.TCP, Endpoint(VIP, 443))
ELSEWHERE = ServiceKey(Family.INET, Protocol.TCP, Endpoint(ip_address("198.51.100.1"), 80))
CLIENTS = [ip_address(f"203.0.113.{number}") for number in range(4)]
NO_RETURN_PATH = Problem("no_return_route", "no return path", remedy="add a route")
NO_ANSWER = Problem("server_silent", "no answer")

IDLE = ServerView(path=ServerPath(Forwarding.DR, 80))
WORKS = replace(IDLE, completed=1)
ANSWERS = replace(IDLE, is_probe_answered=True)
STUCK = replace(IDLE, stuck=2)
SILENT = replace(IDLE, probe_failure=NO_RETURN_PATH)
REFUTED = replace(SILENT, completed=1)
DOWN = replace(IDLE, check_failure="TCP_CHECK refused", is_in_pool=False, was_in_pool=False)

ANNOUNCED = HeldAddress(VIP, AddressState.SERVING)
WITHDRAWN = HeldAddress(VIP, AddressState.UNFIT, blocker="quorum: TCP 192.0.2.10:443")
MASTER = replace(ANNOUNCED, is_exclusive=True)
BACKUP = replace(MASTER, state=AddressState.STANDBY)
FAULT = replace(MASTER, state=AddressState.UNFIT, blocker="a script fails")


def by(forwarding, server):
    return replace(server, path=ServerPath(forwarding, 80))


def nat(server):
    return by(Forwarding.NAT, server)


def on_port(port, server):
    return replace(server, path=server.path._replace(port=port))


def service(*servers, **fields):
    endpoints = (Endpoint(ip_address(f"10.0.0.{n}"), server.path.port) for n, server in enumerate(servers, 1))
    return ServiceView(servers=dict(zip(endpoints, servers, strict=True)), **fields)


def node(web=None, *, held=None, more=None, age=10.0, **fields):
    services = {**({WEB: web} if web else {}), **(more or {})}
    return NodeView(services=services, addresses={VIP: held} if held else {}, age=age, **fields)


def failures(before, after):
    return [problem.kind for problem in evaluate_change(before, after).failures]


def notes(before, after):
    evaluation = evaluate_change(before, after)
    assert evaluation.failures == []
    return "\n".join(map(str, evaluation.unverified))


GOOD = service(WORKS, WORKS)
BUSY = service(replace(WORKS, connections=4), WORKS)
LOST = service(DOWN, DOWN, is_up=False)


@pytest.mark.parametrize(
    ("before", "after", "fails"),
    [
        pytest.param((WORKS, WORKS), (nat(STUCK), nat(IDLE)), True, id="another method, stuck"),
        pytest.param((IDLE, IDLE), (nat(SILENT), nat(SILENT)), True, id="another method, no clients"),
        pytest.param((IDLE,), (nat(replace(IDLE, is_ejected=True)),), True, id="another method, ejected"),
        pytest.param((IDLE,), (nat(replace(STUCK, is_probe_answered=True)),), True, id="only probes pass"),
        pytest.param((IDLE,), (nat(replace(IDLE, stuck=1)),), False, id="a stray packet"),
        pytest.param((IDLE,), (nat(replace(WORKS, stuck=900)),), False, id="a flood beside clients"),
        pytest.param(
            (IDLE,),
            (nat(replace(WORKS, probe_failure=NO_RETURN_PATH)),),
            False,
            id="a client refutes a probe",
        ),
        pytest.param(
            (IDLE,),
            (by(Forwarding.FNAT, replace(WORKS, probe_failure=NO_RETURN_PATH)),),
            True,
            id="one of the local addresses",
        ),
        pytest.param((IDLE,), (by(Forwarding.FNAT, WORKS),), False, id="all local addresses"),
        pytest.param((WORKS, WORKS), (nat(STUCK), nat(WORKS)), False, id="a server dies beside the change"),
        pytest.param((WORKS, WORKS), (nat(SILENT), nat(ANSWERS)), False, id="the same without clients"),
        pytest.param((WORKS, WORKS), (nat(STUCK), WORKS), True, id="one server has another method"),
        pytest.param((WORKS, WORKS), (WORKS, on_port(81, SILENT)), True, id="one server has another port"),
        pytest.param(
            (WORKS, WORKS), (on_port(81, WORKS), on_port(81, SILENT)), False, id="all have it, one dies"
        ),
        pytest.param((SILENT,), (nat(SILENT),), False, id="the probe failed before"),
        pytest.param((REFUTED,) * 2, (SILENT,) * 2, False, id="the probe failed before, beside clients"),
        pytest.param((REFUTED,), (replace(SILENT, stuck=2),), True, id="the same, and now clients are stuck"),
        pytest.param(
            (REFUTED,), (nat(replace(IDLE, probe_failure=NO_ANSWER)),), True, id="it fails in another way"
        ),
        pytest.param((STUCK,), (nat(STUCK),), False, id="it was stuck before"),
        pytest.param((DOWN, WORKS), (nat(SILENT), WORKS), False, id="it was down before"),
        pytest.param((WORKS, WORKS), (nat(replace(SILENT, was_in_pool=False)), WORKS), False, id="drained"),
        pytest.param((WORKS, WORKS), (STUCK, IDLE), False, id="the same path, one server dies"),
        pytest.param((WORKS, WORKS), (STUCK, STUCK), True, id="the same path, all are stuck"),
        pytest.param((ANSWERS,), (STUCK,), False, id="the same path, a scan of an unused service"),
        pytest.param((ANSWERS,), (SILENT,), True, id="the same path, an unused service has lost its route"),
        pytest.param((WORKS,), (STUCK,), True, id="the same path, the only one is stuck"),
        pytest.param((WORKS,) * 3, (STUCK, STUCK, IDLE), True, id="the same path, two stuck and none works"),
        pytest.param((WORKS,) * 3, (STUCK, STUCK, WORKS), False, id="the same path, a rack dies"),
        pytest.param((WORKS,), (WORKS, SILENT), True, id="a new server is not ready"),
        pytest.param((WORKS,), (WORKS, replace(SILENT, is_in_pool=False)), True, id="until its check fails"),
        pytest.param(
            (WORKS,), (WORKS, replace(DOWN, probe_failure=NO_RETURN_PATH)), False, id="it waits with alpha"
        ),
        pytest.param((WORKS,), (WORKS, IDLE), False, id="nothing is known of a new server"),
        pytest.param((WORKS, WORKS), (WORKS,), False, id="a server is removed"),
    ],
)
def test_the_paths_to_the_servers(before, after, fails):
    assert failures(node(service(*before)), node(service(*after))) == ["handshakes_fail"] * fails


@pytest.mark.parametrize(
    ("before", "newcomer", "fails"),
    [("dns shop", "dns shop", False), ("dns shop", "dns shpo", True), ("dns shop", "", True), ("", "", True)],
)
def test_a_server_that_joins_an_old_pool_is_not_part_of_the_change(before, newcomer, fails):
    old = replace(WORKS, source=before)
    after = service(old, replace(SILENT, source=newcomer))
    assert failures(node(service(old)), node(after)) == ["handshakes_fail"] * fails


def test_a_failing_path_names_its_server_and_the_evidence():
    def message(server):
        (problem,) = evaluate_change(node(GOOD), node(service(nat(IDLE), nat(server)))).failures
        return f"{problem}: {problem.remedy}"

    assert "by NAT (10.0.0.2:80: no return path)" in message(SILENT)
    assert "add a route" in message(SILENT)
    assert "2 handshakes with 10.0.0.2:80 are stuck" in message(STUCK)
    assert "10.0.0.2:80 was ejected" in message(replace(IDLE, is_ejected=True))


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (GOOD, LOST, ["quorum_lost"]),
        (GOOD, service(nat(SILENT), is_up=False), ["quorum_lost"]),
        (LOST, LOST, []),
        (LOST, service(WORKS, WORKS, SILENT, is_checked=False), []),
        (GOOD, service(WORKS, WORKS, SILENT, is_checked=False), ["handshakes_fail"]),
        (GOOD, None, []),
        (GOOD, replace(LOST, is_emptied=True), []),
        (GOOD, replace(LOST, is_suspended=True), []),
        (None, service(SILENT, is_up=False), []),
        (None, service(SILENT), ["handshakes_fail"]),
        (None, service(SILENT, is_checked=False), []),
        (None, service(ANSWERS, replace(SILENT, is_in_pool=False)), []),
    ],
)
def test_the_services(before, after, expected):
    assert failures(node(before), node(after)) == expected


def test_a_lost_quorum_names_the_failing_check():
    (problem,) = evaluate_change(node(GOOD), node(service(IDLE, DOWN, is_up=False))).failures
    assert problem.evidence == "10.0.0.2:80: TCP_CHECK refused"


@pytest.mark.parametrize(("denied", "fails"), [(0, False), (2, False), (3, True)])
def test_an_access_list_may_deny_half_of_the_clients(denied, fails):
    reasons = dict.fromkeys(CLIENTS[:denied], "the list has it")
    after = node(replace(GOOD, clients=frozenset(CLIENTS), denied=reasons, has_new_access_list=True))
    evaluation = evaluate_change(node(GOOD), after)
    assert [problem.kind for problem in evaluation.failures] == ["clients_denied"] * fails
    assert len(evaluation.failures + evaluation.unverified) == bool(denied)


def test_a_service_with_clients_does_not_move():
    busy = BUSY
    assert failures(node(busy), node(more={TLS: GOOD})) == ["service_moved"]
    assert failures(node(GOOD), node(more={TLS: GOOD})) == []
    assert failures(node(busy), node(more={ELSEWHERE: service(WORKS, WORKS, WORKS)})) == ["service_moved"]
    assert failures(node(busy), node(more={TLS: service(WORKS)})) == []
    other = service(on_port(443, WORKS), on_port(443, WORKS))
    assert failures(node(busy), node(more={TLS: other})) == ["service_moved"]  # the port of DR has followed
    assert failures(node(busy), node(more={ELSEWHERE: other})) == []
    named = node(replace(busy, name="shop"))
    assert failures(named, node(more={ELSEWHERE: replace(other, name="shop")})) == ["service_moved"]
    assert failures(node(busy), node(GOOD, more={TLS: GOOD})) == []
    assert failures(node(busy, more={TLS: GOOD}), node(more={TLS: GOOD})) == []


@pytest.mark.parametrize(
    ("before", "after", "fails"),
    [
        (ANNOUNCED, ANNOUNCED, False),
        (ANNOUNCED, WITHDRAWN, True),
        (ANNOUNCED, replace(WITHDRAWN, state=AddressState.SERVING), True),  # `withdraw_after` has not passed
        (replace(WITHDRAWN, blocker=""), WITHDRAWN, True),  # it only waited for its hold-down
        (ANNOUNCED, replace(WITHDRAWN, blocker=""), False),
        (WITHDRAWN, WITHDRAWN, False),
        (ANNOUNCED, replace(ANNOUNCED, state=AddressState.DRAINED), False),
        (ANNOUNCED, None, True),
        (MASTER, None, True),
        (MASTER, BACKUP, False),
        (MASTER, replace(MASTER, blocker="it is unfit, and the last node"), False),
        (MASTER, FAULT, True),
        (BACKUP, FAULT, True),
        (FAULT, FAULT, False),
        (None, FAULT, False),
    ],
)
def test_the_addresses(before, after, fails):
    assert failures(node(GOOD, held=before), node(GOOD, held=after)) == ["address_lost"] * fails


def test_an_address_may_go_with_its_services():
    before = node(GOOD, held=ANNOUNCED)
    emptied = replace(LOST, is_emptied=True)
    assert failures(before, node()) == []
    assert failures(before, node(emptied)) == []
    assert failures(before, node(emptied, held=WITHDRAWN)) == []
    assert failures(before, node(emptied, more={TLS: GOOD}, held=WITHDRAWN)) == ["address_lost"]


def test_only_a_new_service_that_is_not_ready_suggests_rule_any():
    def remedy(before, after):
        return (
            evaluate_change(node(GOOD, held=ANNOUNCED, more=before), node(GOOD, held=WITHDRAWN, more=after))
            .failures[-1]
            .remedy
        )

    assert "`rule any`" in remedy({}, {TLS: LOST})
    assert "`rule any`" not in remedy({}, {TLS: GOOD})
    assert "`rule any`" not in remedy({TLS: GOOD}, {TLS: LOST})


def test_the_trial_waits_for_new_checks_and_for_an_instance_that_starts():
    def evaluated(after):
        evaluation = evaluate_change(node(GOOD, held=MASTER), after)
        return bool(evaluation.failures), evaluation.needs_time

    assert evaluated(node(GOOD, held=MASTER, age=0)) == (False, False)
    assert evaluated(node(replace(GOOD, is_checked=False), held=MASTER)) == (False, True)
    assert evaluated(node(GOOD, held=FAULT, age=1.9)) == (False, True)
    assert evaluated(node(GOOD, held=FAULT, age=2)) == (True, False)


def critical(where, evidence="", kind="step_refused"):
    return Problem(kind, "it fails", where, evidence, severity=Severity.CRITICAL)


@pytest.mark.parametrize(
    ("before", "after", "fails"),
    [
        ([], [critical("a")], True),
        ([], [Problem("half_open", "a suspicion")], False),
        ([], [critical("a", kind="server_refuses")], False),
        ([critical("a", "5 times")], [critical("a", "6 times")], False),
        ([critical("a")], [critical("b")], True),
        ([critical("a")], [critical("a", kind="no_route")], True),
        ([Problem("step_refused", "it fails", "a")], [critical("a")], True),
        ([critical("line 7", "no key")], [critical("line 9", "no key")], False),
        ([critical("a", "same")], [critical("a", "same"), critical("b", "same")], True),
        ([critical("a"), critical("b"), critical("c")], [critical("b"), critical("c")], False),
    ],
)
def test_only_a_new_critical_problem_counts(before, after, fails):
    assert bool(failures(node(problems=merged(before)), node(problems=merged(after)))) == fails


def test_an_expected_problem_is_only_reported():
    assert "as expected" in notes(node(GOOD), node(LOST, expected_problems=[("quorum_lost", str(WEB))]))
    assert failures(node(GOOD), node(LOST, expected_problems=[("quorum_lost", str(TLS))])) == ["quorum_lost"]


def test_what_was_not_seen_is_said():
    def changed(*servers, **fields):
        return service(*servers, is_changed=True, **fields)

    before = node(GOOD, held=ANNOUNCED)

    def said(web, held=ANNOUNCED, **fields):
        return notes(before, node(web, held=held, **fields))

    assert said(changed(WORKS, IDLE)) == said(service(IDLE, IDLE)) == said(service(WORKS, DOWN)) == ""
    assert "answer probes" in said(changed(ANSWERS, IDLE))
    assert "no probe could test" in said(changed(IDLE, IDLE))
    assert "it is DPVS" in said(changed(IDLE, IDLE), blind_spot="it is DPVS")
    assert "no recent client" in said(changed(WORKS, has_new_access_list=True))
    assert "down by its new health checks" in said(changed(WORKS, replace(DOWN, checks=("other",))))
    assert "down by its new health checks" in said(changed(WORKS, WORKS, DOWN))
    assert "has no quorum" in said(GOOD, more={TLS: changed(DOWN, is_up=False)})
    assert said(GOOD, more={TLS: LOST}) == ""
    drained = replace(ANNOUNCED, state=AddressState.DRAINED)
    assert "gets no clients on this node" in said(changed(WORKS), held=drained)
    assert said(GOOD, held=drained) == ""
    assert "in no `prefix`" in said(GOOD, more={ELSEWHERE: GOOD})
    assert notes(node(GOOD), node(GOOD, more={ELSEWHERE: GOOD})) == ""


def test_nothing_is_said_about_what_was_so_before_or_is_in_order():
    elsewhere = ELSEWHERE.endpoint.address
    before = node(GOOD, held=ANNOUNCED, more={ELSEWHERE: service(WORKS, DOWN)})
    assert notes(before, before) == ""
    assert notes(before, replace(before, problems=[Problem("half_open", "a suspicion")])) == ""
    checked_anew = service(WORKS, replace(DOWN, checks=("other",)))
    assert notes(before, node(GOOD, held=ANNOUNCED, more={ELSEWHERE: checked_anew})) == ""
    addresses = {VIP: ANNOUNCED, elsewhere: HeldAddress(elsewhere, AddressState.SERVING)}
    assert (
        notes(
            node(GOOD, held=ANNOUNCED),
            replace(before, services={WEB: GOOD, ELSEWHERE: GOOD}, addresses=addresses),
        )
        == ""
    )
    assert notes(node(), node(replace(GOOD, has_new_access_list=True))) == ""


def test_a_new_instance_and_a_firewall_mark_are_evaluated_too():
    by_mark = {ServiceKey(Family.INET, fwmark=7): GOOD}
    assert notes(node(more=by_mark), node(more=by_mark, held=FAULT, age=0)) == ""


def test_a_new_announcer_must_not_withhold_an_address_that_worked():
    assert failures(node(GOOD), node(GOOD, held=WITHDRAWN)) == ["address_lost"]
    assert failures(node(GOOD), node(GOOD, held=ANNOUNCED)) == []


def test_a_service_that_the_edit_cannot_affect_neither_fails_nor_prolongs_the_trial():
    before = node(GOOD, held=ANNOUNCED, more={TLS: GOOD})
    after = node(GOOD, held=WITHDRAWN, more={TLS: replace(LOST, is_checked=False)})
    assert failures(before, after) == ["quorum_lost", "address_lost"]
    assert evaluate_change(before, after).needs_time
    after = replace(after, unaffected={TLS})
    assert notes(before, after).count("the edit does not concern") == 2
    assert not evaluate_change(before, after).needs_time


@pytest.mark.parametrize(("web", "tls"), [(LOST, LOST), (GOOD, GOOD)])
def test_an_address_is_lost_unless_only_an_unaffected_service_explains_it(web, tls):
    before = node(held=ANNOUNCED, more={TLS: GOOD})
    assert failures(before, node(web, held=WITHDRAWN, more={TLS: tls}, unaffected={TLS})) == ["address_lost"]


@pytest.mark.parametrize(("web", "tls"), [(GOOD, replace(GOOD, was_down=True)), (None, GOOD)])
def test_an_address_may_lag_behind_its_unaffected_service(web, tls):
    before = node(web, held=ANNOUNCED, more={TLS: GOOD})
    assert "is held back" in notes(before, node(web, held=WITHDRAWN, more={TLS: tls}, unaffected={TLS}))


def test_a_new_service_without_servers_is_blamed_for_the_address_of_its_neighbour():
    empty = service(is_emptied=True, is_up=False)
    after = node(GOOD, held=WITHDRAWN, more={TLS: empty}, unaffected={WEB})
    assert failures(node(GOOD, held=ANNOUNCED), after) == ["address_lost"]


STANDS_IN = replace(WORKS, is_listed=False)


@pytest.mark.parametrize(
    ("before", "after", "age", "verdict"),
    [
        ((WORKS,), (STANDS_IN,), 9, "open"),
        ((WORKS,), (STANDS_IN,), 10, "fails"),
        ((WORKS,), (STANDS_IN, DOWN), 10, "fails"),
        ((WORKS,), (STANDS_IN, replace(IDLE, is_idle_backup=True)), 10, "fails"),
        ((WORKS,), (STANDS_IN, replace(DOWN, check_failure="")), 10, "open"),
        ((WORKS,), (STANDS_IN, IDLE), 10, "passes"),
        ((STANDS_IN,), (STANDS_IN,), 10, "passes"),
    ],
)
def test_a_changed_pool_needs_a_listed_server(before, after, age, verdict):
    evaluation = evaluate_change(node(service(*before)), node(service(*after), age=age))
    assert bool(evaluation.failures) == (verdict == "fails")
    assert evaluation.needs_time == (verdict != "passes")


def test_a_new_backup_server_may_be_off_while_it_gets_no_clients():
    before = node(service(WORKS))
    assert failures(before, node(service(WORKS, SILENT))) == ["handshakes_fail"]
    assert "new backup server" in notes(before, node(service(WORKS, replace(SILENT, is_idle_backup=True))))


def test_an_idle_backup_server_neither_fails_a_change_nor_lets_it_pass():
    backup = replace(ANSWERS, is_idle_backup=True)
    before = node(service(WORKS, backup))
    broken = on_port(81, replace(SILENT, is_idle_backup=True))
    assert "changed backup server" in notes(before, node(service(WORKS, broken)))
    assert failures(before, node(service(nat(STUCK), nat(backup)))) == ["handshakes_fail"]


def test_a_service_with_clients_may_be_removed_but_not_emptied():
    before = node(replace(BUSY, name="shop", clients=frozenset(CLIENTS[:2])))
    removal = f"{WEB} (shop): is removed while it has clients (recent connections: 4, known clients: 2)"
    assert notes(before, node()) == removal
    assert failures(before, node(replace(LOST, is_emptied=True))) == ["service_emptied"]


def test_a_failure_names_each_service_and_keeps_its_places():
    before = node(replace(GOOD, name="shop"), more={TLS: replace(GOOD, name="api")})
    (problem,) = evaluate_change(before, node(LOST, more={TLS: LOST})).failures
    assert (problem.where, problem.all_places) == (f"{WEB} (shop), {TLS} (api)", {str(WEB), str(TLS)})


def test_what_handshakes_cannot_show_is_named():
    after = service(on_port(81, WORKS), WORKS, is_changed=True, was_down=True, untestable=["est_timeout"])
    removed, added, gap, keyword = notes(node(BUSY), node(after)).splitlines()
    assert removed.startswith(f"10.0.0.1:80 of {WEB}: is removed")
    assert added.startswith(f"10.0.0.1:81 of {WEB}: is new")
    assert "had no quorum" in gap
    assert "`est_timeout`" in keyword


@pytest.mark.parametrize(
    ("counts", "age", "verdict"),
    [
        (Counts(admitted=9, dropped=10), 2, "fails"),
        (Counts(admitted=9, dropped=10), 1, "open"),
        (Counts(admitted=10, dropped=10), 2, "named"),
        (Counts(dropped=4), 2, "named"),
        (Counts(), 2, "named"),
        (Counts(admitted=9, is_full=True), 2, "fails"),
        (Counts(admitted=9), 2, "passes"),
    ],
)
def test_a_lower_limit_may_drop_half_of_the_attempts(counts, age, verdict):
    after = node(replace(GOOD, counts=counts._replace(seconds=age), lowered_limits=["max_connections"]))
    evaluation = evaluate_change(node(GOOD), after)
    assert failures(node(GOOD), after) == ["clients_dropped"] * (verdict == "fails")
    assert evaluation.needs_time == (verdict == "open")
    assert bool(evaluation.unverified) == (verdict in ("named", "open"))


def test_the_clients_of_udp_are_seen_by_their_counts():
    key = ServiceKey(Family.INET, Protocol.UDP, Endpoint(VIP, 53))

    def said(**counts):
        after = service(IDLE, is_changed=True, counts=Counts(**counts))
        return notes(node(more={key: service(IDLE)}), node(more={key: after}))

    assert said(admitted=1, packets_out=1) == ""
    assert "none was seen to get an answer" in said(admitted=1)
    assert "from before the change" in said(packets_in=1)
    assert "no client was seen" in said()


@pytest.mark.parametrize(
    ("election", "age", "kinds", "needs_time"),
    [
        (Election("web"), 10, [], False),  # the master has died
        (Election("web", is_open=True), 10, [], True),
        (Election("web", rivals=("02:00:00:00:00:01",)), 10, ["vrrp_second_master"], False),
        (Election("web", is_asked=False), 10, [], True),
        (Election("web", is_asked=False), 25, [], False),
    ],
)
def test_a_backup_may_become_the_only_master(election, age, kinds, needs_time):
    before = node(GOOD, held=BACKUP)
    after = node(GOOD, held=MASTER, elections={VIP: election}, age=age)
    assert (failures(before, after), evaluate_change(before, after).needs_time) == (kinds, needs_time)


AWAITED = replace(DOWN, check_failure="", awaits_check=True)


@pytest.mark.parametrize(
    ("server", "age", "fails"), [(AWAITED, 9, False), (AWAITED, 10, True), (DOWN, 0, True)]
)
def test_a_pool_under_alpha_gets_time_for_its_first_checks(server, age, fails):
    after = node(service(server, is_up=False, is_checked=False), held=WITHDRAWN, age=age)
    assert failures(node(BUSY, held=ANNOUNCED), after) == ["quorum_lost", "address_lost"] * fails


UNLISTED = service(is_up=False, is_emptied=True, is_checked=False)


@pytest.mark.parametrize(
    ("services", "is_undecided", "fails"),
    [
        ({TLS: UNLISTED}, True, True),
        ({TLS: UNLISTED}, False, False),
        ({WEB: replace(GOOD, is_checked=False)}, True, False),
        ({WEB: replace(GOOD, is_checked=False, is_about_to_fail=True)}, False, True),
        ({WEB: service(STANDS_IN, AWAITED)}, False, True),
    ],
)
def test_an_open_verdict_fails_in_the_end_if_it_heads_for_an_outage(services, is_undecided, fails):
    before = node(GOOD, held=ANNOUNCED)
    after = node(GOOD, more=services, held=replace(ANNOUNCED, is_undecided=is_undecided))
    assert (failures(before, after), evaluate_change(before, after).needs_time) == ([], True)
    assert failures(before, replace(after, is_overdue=True)) == ["verdict_open"] * fails


def test_a_critical_problem_of_an_unaffected_service_is_only_named():
    after = node(GOOD, problems=[critical(f"10.0.0.1:80 of {WEB}")], unaffected={WEB})
    assert "the edit does not concern it" in notes(node(GOOD), after)
