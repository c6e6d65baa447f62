"""The times and amounts that docs/dying-servers.md promises of the detector, each from both sides."""

import math
import random
from collections import Counter, defaultdict
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from strategies import loaded

from keepalive_py.health.history import History
from keepalive_py.health.lifecycle import start
from keepalive_py.health.service_state import Ejection
from keepalive_py.health.verdict import PASSED, Failed, Reason, Unknown
from keepalive_py.observer.answers import HostAnswers
from keepalive_py.observer.detector import FailureDetector, Step
from keepalive_py.observer.source import Counts
from keepalive_py.observer.targets import Members, Target, names_of

REFUSED = Failed(Reason.REFUSED)
SILENT = Failed(Reason.TIMEOUT)
UNKNOWN = Unknown(Reason.LOCAL_ERROR, "no descriptors")
VIP = ip_address("192.0.2.1")


def service(hosts=(1, 2), *lines, port=80, method="NAT", virtual=VIP, check=""):
    servers = "".join(f"real_server 10.0.0.{host} {port} {{\n{check}\n}}\n" for host in hosts)
    settings = "\n".join(("protocol TCP", "lvs_sched rr", f"lvs_method {method}", "redispatch", *lines))
    return f"virtual_server {virtual} {port} {{\n{settings}\n{servers}}}\n"


class Node:
    """A detector whose clock, counters and results the test sets. Every server has once served a client."""

    def __init__(self, *texts):
        self.now = 1000.0
        self.counters = defaultdict(lambda: Counter(begun=70, completed=1, known=50, refused=30))
        self.served_at = defaultdict(lambda: -math.inf)
        self.services, _ = start(loaded("".join(texts or [service()])).config, 0)
        self.servers = {}
        for pool in self.services:
            for server in pool.servers:
                mode, name = next(names_of(pool, server.rs))
                key = name if mode.sees_answers else name[:4] + VIP.packed + name[4:]
                self.servers.setdefault(Target(mode, key), server)
        self.targets = list(self.servers)
        self.detector = FailureDetector(random.Random(0).sample)
        self.reload()

    def counts(self, target):
        return Counts(**self.counters[target], idle=self.now - self.served_at[target])

    def call(self, method, *arguments, after=0.0, **options):
        self.now += after
        step = Step(self.now, self.counts)
        method(step, *arguments, **options)
        return step

    def reload(self, **options):
        return self.call(self.detector.configure, Members(self.services), **options)

    def poll(self, *waiting, after=0.0, age=0.0):
        return self.call(self.detector.on_poll, dict.fromkeys(waiting, age), after=after)

    def suspect(self, *waiting, after=0.0):
        """Return the probes after two polls in which clients wait for these targets."""
        return self.poll(*waiting, after=after).probes + self.poll(*waiting).probes

    def result(self, target, verdict, took=0.0, after=0.0):
        return self.call(self.detector.on_result, target, verdict, took, after=after)

    def examine(self, target, verdict, witness):
        """Let the target fail twice, and the witness pass in between. Return the last step."""
        self.suspect(target)
        self.result(target, verdict)
        self.result(witness, PASSED)
        return self.result(target, verdict)

    def serve(self, target, ago=0.0):
        self.counters[target]["completed"] += 1
        self.served_at[target] = self.now - ago

    def fail_clients(self, target, after, served=(), ago=0.0, verdict=PASSED, **increases):
        """Let clients fail at a target while the `served` ones work, and give its probe a result."""
        self.now += after
        self.counters[target].update(increases)
        for other in served:
            self.serve(other, ago)
        assert probed(self.suspect(target)) == [target]
        return self.result(target, verdict)

    def ejected(self):
        return [target for target, server in self.servers.items() if server.ejection]


def probed(probes):
    return sorted(probe.target for probe in probes)


# ---------------------------------------------------------------- the examination


@pytest.mark.parametrize(("method", "seconds"), [("NAT", 0.45), ("DR", 0.2)])
@pytest.mark.parametrize(("own", "other", "more"), [(0, 0, 0), (0.125, 0, 0.375), (0.125, 0.25, 0.625)])
def test_the_time_after_which_a_server_counts_as_silent(method, seconds, own, other, more):
    node = Node(service(method=method))
    dead, witness = node.targets
    node.result(dead, PASSED, took=own)
    (first,) = node.suspect(dead)
    node.result(dead, SILENT)
    (second,) = node.result(witness, PASSED, took=other, after=other).probes
    assert first.seconds + first.grace + second.seconds + second.grace == pytest.approx(seconds + more)
    assert first.attempts == second.attempts == 12


@pytest.mark.parametrize(("idle", "is_probed"), [(0.04, False), (0.06, True)])
def test_a_server_that_has_just_served_is_not_examined(idle, is_probed):
    node = Node()
    node.serve(node.targets[0], ago=idle)
    assert bool(node.suspect(node.targets[0])) == is_probed


@pytest.mark.parametrize(("after", "age", "is_probed"), [(0.09, 0, False), (0.11, 0, True), (1, 1.1, False)])
def test_the_next_examination_needs_a_new_client_and_a_tenth_of_a_second(after, age, is_probed):
    node = Node()
    target = node.targets[0]
    node.suspect(target)
    node.result(target, PASSED)
    assert bool(node.poll(target, after=after, age=age).probes) == is_probed
    node.result(target, PASSED)
    node.reload()
    assert probed(node.poll(target).probes) == [target]


@pytest.mark.parametrize(("others", "attempts"), [(1, [13]), (5, [3] * 5), (20, [1] * 20), (30, [1] * 20)])
def test_up_to_twenty_other_servers_share_the_syns_of_a_probe(others, attempts):
    node = Node(service(range(1, others + 2)))
    node.suspect(node.targets[0])
    probes = node.result(node.targets[0], REFUSED).probes
    assert [(probe.attempts, probe.grace) for probe in probes] == [(count, None) for count in attempts]
    assert node.targets[0] not in probed(probes)


@pytest.mark.parametrize(("verdict", "count"), [(REFUSED, 1), (SILENT, 2)])
def test_the_other_ports_of_a_host_are_probed_only_after_silence(verdict, count):
    node = Node(service((1, 2, 3)), service(port=443))
    dead, witness, down, other_port, _ = node.targets
    node.servers[down].change(failed=1)
    node.suspect(dead)
    assert probed(node.result(dead, verdict).probes) == sorted([witness, other_port][:count])


def test_the_other_servers_come_from_the_largest_pool_and_include_ejected_ones():
    node = Node(service((1, 2, 3)), service((1, 4, 5, 6), virtual="192.0.2.2"))
    shared, _, _, *of_second_pool = node.targets
    for dead in of_second_pool[:2]:
        node.servers[dead].set_ejection(Ejection(Reason.REFUSED, 1, 0, 0))
    node.suspect(shared)
    assert probed(node.result(shared, REFUSED).probes) == of_second_pool


def test_an_answer_to_a_syn_from_before_the_failure_is_asked_for_again():
    node = Node()
    dead, witness = node.targets
    node.suspect(dead)
    node.result(dead, SILENT)
    assert probed(node.result(witness, PASSED, took=0.25, after=0.125).probes) == [witness]
    assert probed(node.result(witness, PASSED, took=0.25, after=0.125).probes) == [dead]


@pytest.mark.parametrize(("round_trip", "limit"), [(0, 0.45), (0.3, 1.05)])
@pytest.mark.parametrize("is_in_time", [True, False])
def test_the_time_in_which_another_server_has_to_pass(round_trip, limit, is_in_time):
    node = Node()
    dead, witness = node.targets
    if round_trip:
        node.result(witness, PASSED, took=round_trip)
    node.suspect(dead)
    node.result(dead, SILENT)
    node.poll(after=limit + (-0.01 if is_in_time else 0.01))
    assert bool(node.result(witness, PASSED).probes) == is_in_time
    assert node.detector.stuck == {}


@pytest.mark.parametrize("second", [PASSED, UNKNOWN, "a client"])
def test_one_failed_probe_ejects_no_server(second):
    node = Node()
    target, witness = node.targets
    node.suspect(target)
    node.result(target, REFUSED)
    node.result(witness, PASSED)
    if second == "a client":
        node.serve(target)
    else:
        assert node.result(target, second).recovered == []
    node.result(target, REFUSED)
    assert node.ejected() == []


@pytest.mark.parametrize(
    ("other", "after", "verdict", "is_ejected"),
    [
        (SILENT, 4.9, SILENT, False),
        (SILENT, 5.1, SILENT, True),
        (SILENT, 1, REFUSED, True),
        (REFUSED, 1, SILENT, True),
    ],
)
def test_for_five_seconds_after_all_were_silent_no_silence_ejects(other, after, verdict, is_ejected):
    node = Node()
    target, witness = node.targets
    node.suspect(target)
    node.result(target, SILENT)
    node.result(witness, other, after=0.1)
    node.poll(after=0.5)
    node.now += after
    node.reload()
    node.examine(target, verdict, witness)
    assert bool(node.ejected()) == is_ejected


@pytest.mark.parametrize("resumes", [True, False])
def test_after_a_reload_another_server_has_to_pass_anew(resumes):
    node = Node()
    dead, witness = node.targets
    node.suspect(dead)
    node.result(dead, REFUSED)
    node.result(witness, PASSED)
    assert probed(node.reload(resumes=resumes).probes) == [witness] * resumes
    node.result(dead, REFUSED)
    assert node.ejected() == []
    node.result(witness, PASSED)
    node.result(dead, REFUSED)
    assert node.ejected() == [dead] * resumes


def test_twenty_examinations_begin_at_a_time_and_64_run():
    node = Node(service(range(1, 101)))
    node.poll(*node.targets)
    assert [len(node.poll(*node.targets).probes) for _ in range(5)] == [20, 20, 20, 4, 0]


@pytest.mark.parametrize(("running", "age", "begun"), [(9, 0.05, 0), (10, 0.04, 0), (10, 0.05, 1)])
def test_beside_ten_examinations_an_old_syn_needs_no_second_poll(running, age, begun):
    node = Node(service(range(1, 21)))
    node.suspect(*node.targets[:running])
    assert len(node.poll(node.targets[-1], age=age).probes) == begun


@pytest.mark.parametrize(("running", "begun"), [(11, 1), (12, 0)])
def test_one_host_cannot_take_all_examinations(running, begun):
    node = Node(*(service((1,), port=port) for port in range(1, running + 2)))
    node.suspect(*node.targets[:running])
    assert len(node.suspect(*node.targets)) == begun


# ---------------------------------------------------------------- the ejection


def test_an_ejection_has_its_evidence_and_moves_the_waiting_clients():
    node = Node()
    dead, witness = node.targets
    node.suspect(dead)
    node.counters[dead]["begun"] += 3
    node.result(dead, SILENT, after=0.25)
    node.result(witness, PASSED)
    step = node.result(dead, SILENT, after=0.25)
    assert str(node.servers[dead].ejection) == "timeout; failed handshakes in a row: 4"
    assert (step.moves, step.events[node.services[0]][0].pause) == ({dead: 0.5}, 0)


def test_clients_are_also_moved_if_the_health_check_was_quicker():
    node = Node()
    dead, witness = node.targets
    node.suspect(dead)
    node.result(dead, REFUSED)
    node.result(witness, PASSED)
    node.servers[dead].change(failed=1)
    step = node.result(dead, REFUSED, after=0.25)
    assert (step.moves, step.events, node.detector.stuck) == ({dead: 0.25}, {}, {})


def test_a_server_leaves_each_pool_that_can_spare_it():
    alone = service((1,))
    drained = service((1, 2), virtual="192.0.2.2")
    node = Node(alone, drained, service((1, 2), virtual="192.0.2.3"))
    node.services[1].servers[0].change(weight=0)
    dead, witness = node.targets
    node.examine(dead, REFUSED, witness)
    assert [pool.ejected for pool in node.services] == [0, 0, 1]
    assert node.services[2].servers[0].ejection.failed == 1
    assert list(node.detector.stuck) == [dead]


@pytest.mark.parametrize(("age", "is_brief"), [(2.4, True), (2.5, False)])
def test_a_fault_is_brief_for_two_and_a_half_seconds(age, is_brief):
    node = Node()
    dead, witness = node.targets
    node.examine(dead, REFUSED, witness)
    node.poll(after=age)
    assert node.servers[dead].ejection.is_brief == is_brief


@pytest.mark.parametrize(("age", "interval"), [(1, 0.1), (38, 2), (200, 5)])
def test_an_ejected_server_gets_ten_probes_a_second_at_first_and_one_in_five_later(age, interval):
    node = Node()
    dead, witness = node.targets
    node.examine(dead, REFUSED, witness)
    (probe,) = node.poll(after=age).probes
    assert (probe.target, probe.attempts, probe.grace) == (dead, 1, None)
    assert node.poll(after=0.98 * interval).probes == []
    assert node.poll(after=0.04 * interval).probes == [probe]


def test_only_a_passed_probe_ends_an_ejection():
    node = Node()
    dead, witness = node.targets
    node.examine(dead, REFUSED, witness)
    node.serve(dead)  # a late client from before
    for verdict in (SILENT, UNKNOWN, REFUSED):
        node.result(dead, verdict)
        assert node.ejected() == [dead]
    assert node.result(dead, PASSED).recovered == [node.servers[dead]]
    assert (node.ejected(), node.poll(after=1).probes) == ([], [])


@pytest.mark.parametrize(("has_answered", "count"), [(False, 1), (True, 64)])
def test_a_silent_host_gets_one_probe_for_all_its_ports_and_a_poll_at_most_64(has_answered, count):
    node = Node(*(service(port=port) for port in range(1, 71)))
    node.examine(node.targets[0], SILENT, node.targets[1])
    assert node.ejected() == node.targets[::2]
    if has_answered:
        node.result(node.targets[0], REFUSED, after=0.1)
    assert len(node.poll(after=1).probes) == count


@pytest.mark.parametrize("sign", ["a refusal", "a client"])
def test_a_host_with_a_sign_of_life_keeps_its_other_port(sign):
    node = Node(service(), service(port=443))
    dead, witness, other_port, _ = node.targets
    node.suspect(dead)
    node.result(dead, SILENT, after=0.25)
    if sign == "a refusal":
        node.result(other_port, REFUSED)
    else:
        node.serve(other_port)
    node.result(witness, PASSED)
    node.result(dead, SILENT, after=0.25)
    assert node.ejected() == [dead]


def test_an_ejection_that_no_client_has_shown_lasts_a_minute():
    node = Node(service((1, 2, 3)), service(port=443))
    dead, witness, unused, other_port, _ = node.targets
    node.examine(dead, SILENT, witness)
    node.result(unused, REFUSED)
    node.result(witness, PASSED)
    node.result(unused, REFUSED)
    node.poll(after=59.5)
    assert node.ejected() == [dead, unused, other_port]
    node.poll(after=0.5)
    assert node.ejected() == [dead]


@pytest.mark.parametrize(
    ("verdict", "is_examined"), [(REFUSED, True), (Failed(Reason.UNREACHABLE), True), (SILENT, False)]
)
def test_the_waiting_ports_of_a_host_that_answers_are_examined_at_once(verdict, is_examined):
    node = Node(service(), service((1, 2, 3), port=443))
    dead, witness, other_port, _, other_host = node.targets
    node.suspect(dead)
    node.result(dead, verdict)
    node.result(witness, PASSED)
    node.poll(other_port, other_host)
    assert probed(node.result(dead, verdict).probes) == [other_port] * is_examined


def test_a_backup_server_is_not_examined_before_a_client_meets_it():
    node = Node(service((1, 2, 3), "backup_real_server 10.0.0.9 80 {\n}"))
    dead, witness, unused = (target for target in node.targets if not node.servers[target].rs.is_backup)
    assert probed(node.examine(dead, REFUSED, witness).probes) == [unused]


@pytest.mark.parametrize(
    ("change", "age", "has_clients", "is_probed"),
    [
        ({"failed": 1}, 59.5, False, True),
        ({"failed": 1}, 60, False, False),
        ({"failed": 1}, 60, True, True),
        ({"weight": 0}, 1, False, False),
    ],
)
def test_probes_go_on_for_a_minute_when_the_check_takes_over(change, age, has_clients, is_probed):
    node = Node()
    dead, witness = node.targets
    node.examine(dead, REFUSED, witness)
    node.servers[dead].set_ejection(None)
    node.servers[dead].change(**change)
    assert bool(node.poll(*[dead] * has_clients, after=age, age=100).probes) == is_probed


def test_a_server_that_had_to_stay_is_ejected_with_its_latest_fault_when_the_pool_allows_it():
    node = Node(service((1, 2, 3), "depool_threshold 60%"))
    dead, witness, down = node.targets
    node.servers[down].change(failed=1)
    step = node.examine(dead, SILENT, witness)
    assert (node.ejected(), step.moves, node.detector.stuck[dead].fault) == ([], {}, Reason.TIMEOUT)
    node.result(dead, REFUSED)
    node.result(dead, SILENT)
    node.servers[down].change(failed=0)
    assert node.poll(after=0.25).moves == {dead: 0.25}
    assert (node.servers[dead].ejection.reason, node.detector.stuck) == (Reason.REFUSED, {})


@pytest.mark.parametrize(
    ("after", "serves", "is_stuck"), [(10, False, True), (10.5, False, False), (1, True, False)]
)
def test_the_last_server_is_reported_until_it_serves_or_has_no_clients_for_ten_seconds(
    after, serves, is_stuck
):
    node = Node(service((1,)))
    (last,) = node.targets
    node.suspect(last)
    node.result(last, REFUSED)
    node.poll()
    node.reload()
    if serves:
        node.serve(last)
    node.call(node.detector.review_stuck, after=after)
    assert (bool(node.detector.stuck), node.ejected()) == (is_stuck, [])


def test_a_reload_readmits_the_servers_that_are_no_longer_followed():
    node = Node(service((3, 4)), service(virtual="192.0.2.2"))
    *_, dead, witness = node.targets
    node.examine(dead, REFUSED, witness)
    assert (node.reload().events, node.ejected()) == ({}, [dead])
    node.detector = FailureDetector(random.Random(0).sample)
    assert (list(node.reload().events), node.ejected()) == ([node.services[1]], [])


# ---------------------------------------------------------------- the pause


@pytest.mark.parametrize(("seconds", "is_paused"), [(0.44, False), (0.46, True)])
def test_a_pause_needs_refusals_for_045_seconds(seconds, is_paused):
    node = Node()
    target, other = node.targets
    node.fail_clients(target, 0)
    node.fail_clients(target, seconds, [other], refused=1)
    assert bool(node.ejected()) == is_paused


@pytest.mark.parametrize(
    ("syns", "is_paused"), [((12, 12), True), ((12, 11), False), ((11, 1, 11), False), ((99,), False)]
)
def test_a_pause_needs_24_ignored_syns_in_two_examinations(syns, is_paused):
    node = Node()
    target, other = node.targets
    node.fail_clients(target, 0)
    for count in syns:
        node.fail_clients(target, 1, [other], known=count)
    assert bool(node.ejected()) == is_paused


@pytest.mark.parametrize(
    ("failing", "ago", "is_paused"), [(2, 0.9, True), (2, 1.1, False), (20, 2.4, True), (20, 2.5, False)]
)
def test_ignored_syns_need_another_server_that_has_served_meanwhile(failing, ago, is_paused):
    node = Node()
    target, other = node.targets
    node.fail_clients(target, 0)
    node.fail_clients(target, 1, [other], known=12)
    node.fail_clients(target, failing - 1, [other], ago, known=12)
    assert bool(node.ejected()) == is_paused


@pytest.mark.parametrize(("verdict", "is_paused"), [(PASSED, True), (REFUSED, False)])
def test_an_unused_neighbour_is_enough_only_if_our_probe_is_treated_better_than_clients(verdict, is_paused):
    node = Node()
    target, _ = node.targets
    node.fail_clients(target, 0)
    node.fail_clients(target, 1, verdict=verdict, refused=1)
    node.poll(after=0.5)
    assert (bool(node.ejected()), bool(node.detector.stuck)) == (is_paused, not is_paused)


@pytest.mark.parametrize("others_fail", [False, True])
def test_an_ejected_neighbour_proves_nothing_and_the_next_one_is_asked(others_fail):
    node = Node(service((1, 2, 3, 4)))
    node.detector._draw = lambda targets, count: targets[:count]
    dead, target, *others = node.targets
    node.examine(dead, REFUSED, target)
    node.suspect(target)
    node.result(target, PASSED)
    node.counters[target]["refused"] += 1
    node.suspect(target, *others * others_fail, after=1)
    node.result(target, PASSED)
    assert node.ejected() == ([dead] if others_fail else [dead, target])


@pytest.mark.parametrize(("seconds", "is_paused"), [(59.5, False), (60, True)])
def test_refusals_count_again_a_minute_after_the_server_has_served_other_clients(seconds, is_paused):
    node = Node()
    target, other = node.targets
    node.fail_clients(target, 0)
    node.fail_clients(target, 0.25, refused=1)
    node.serve(target)
    node.fail_clients(target, 0.25)
    node.fail_clients(target, seconds - 0.5, [other], refused=1)
    assert bool(node.ejected()) == is_paused


def test_a_pause_ends_by_its_time_alone_and_a_reload_shortens_it_to_five_seconds():
    node = Node()
    target, other = node.targets
    node.fail_clients(target, 0)
    for reloads in (False, True):
        node.fail_clients(target, 1, [other], refused=1)
        node.result(target, PASSED)
        if reloads:
            node.reload()
        assert (node.poll(after=4.75).probes, node.ejected()) == ([], [target])
        node.poll(after=0.25)
        assert node.ejected() == []


def test_a_pause_outlasts_changes_of_other_pools_and_reloads_of_other_services():
    node = Node()
    target, other = node.targets
    node.fail_clients(target, 0)
    node.fail_clients(target, 1, [other], refused=1)
    node.poll(after=5)
    node.fail_clients(target, 1, [other], refused=1)  # the second pause lasts 10 s
    node.call(node.detector.change_members, Members(node.services))
    node.reload(unchanged=node.services)
    node.poll(after=9.75)
    assert node.ejected() == [target]
    node.poll(after=0.25)
    assert node.ejected() == []


# ---------------------------------------------------------------- round trips


def test_only_the_first_syn_of_a_passed_probe_measures_the_round_trip():
    answers = HostAnswers()
    for verdict, took in ((PASSED, 0.9), (PASSED, 1.0), (PASSED, 1.2), (REFUSED, 0.1)):
        answers.note(b"host", verdict, took, now=5)
    answers.note(b"host", SILENT, 0, now=9)
    assert answers.round_trip(b"host") == 0.9
    assert [answers.has_answered(b"host", since=since) for since in (4, 5, 6)] == [True, False, False]


@pytest.mark.parametrize("is_kept", [True, False])
def test_a_reload_forgets_the_answers_of_removed_hosts(is_kept):
    answers = HostAnswers()
    answers.note(b"host", PASSED, 0.5, now=5)
    answers.retain(SimpleNamespace(hosts=lambda: {b"host" if is_kept else b"other"}))
    assert (answers.has_answered(b"host", since=0), answers.round_trip(b"host") == 0.5) == (is_kept, is_kept)


@pytest.mark.parametrize(
    ("line", "served", "grace"),
    [("", 0, 0.25), ("", 1, 0), ("connect_ip 10.0.0.9", 0, 1), ("connect_ip 9.0.0.9", 0, 1)],
)
def test_before_its_first_client_the_checks_of_a_server_tell_how_slow_it_is(line, served, grace):
    node = Node(service(check=f"TCP_CHECK {{\n{line}\n}}"))
    target = node.targets[0]
    (checker,) = node.servers[target].checkers
    checker.history = History()
    for verdict, took in ((PASSED, 0.5), (PASSED, 0.25), (REFUSED, 0.125), (UNKNOWN, 0)):
        checker.history.add(verdict, 0, took)
    node.counters[target]["completed"] = served
    assert node.suspect(target)[0].grace == grace


@pytest.mark.slow
@pytest.mark.parametrize(("examined", "recovery_probes"), [(0, 64), (1, 52), (10, 8)])
def test_probes_of_ejected_servers_yield_to_those_for_which_clients_wait(examined, recovery_probes):
    node = Node(*(service((2 * pool + 1, 2 * pool + 2), port=100 + pool) for pool in range(80)))
    dead, witnesses = node.targets[::2], node.targets[1::2]
    for target, witness in zip(dead[:70], witnesses, strict=False):
        node.examine(target, SILENT, witness)
    node.suspect(*dead[70 : 70 + examined])
    probes = node.poll(after=0.2).probes
    assert len(probes) == recovery_probes
    assert set(probed(probes)) <= set(node.ejected())


@pytest.mark.parametrize(("busy", "count"), [(0, 8), (60, 4)])
def test_servers_without_a_waiting_client_are_examined_only_while_there_is_room(busy, count):
    node = Node(service(range(1, 11)), service(range(11, 80), port=443))
    for target in node.targets[10 : 10 + busy]:
        node.suspect(target)
    assert len(node.examine(node.targets[0], SILENT, node.targets[1]).probes) == count
