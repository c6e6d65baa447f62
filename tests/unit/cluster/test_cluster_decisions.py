"""The pure decisions of a node."""

from dataclasses import replace

import pytest

from keepalive_py.cluster.decisions import lock, pacing, turns
from keepalive_py.cluster.decisions.mutations import RETENTION, Action, Mutation, Stored, decide, successor
from keepalive_py.cluster.decisions.pacing import is_rate_worth_a_write
from keepalive_py.cluster.decisions.turns import Identity, Progress, Step, Version
from keepalive_py.cluster.gateway import EtcdFull, refusal
from keepalive_py.cluster.registrant import usable_endpoints
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.pools.expiries import FAILING_TIME, ExpiredServers, Health, Limit, settle

NOW = 2 * RETENTION
OLD, NEW, ENDED = Mutation(1, 0, "old", NOW), Mutation(2, 0, "new", NOW), Mutation(3, 0, None, NOW)


@pytest.mark.parametrize(
    ("known", "stored", "value", "action"),
    [
        (None, Stored(), None, Action.NONE),
        (OLD, Stored("new", NEW), "new", Action.NONE),
        (NEW, Stored("old", OLD), "new", Action.RESTORE),
        (NEW, Stored(), "new", Action.RESTORE),
        (ENDED, Stored("old", OLD), None, Action.RESTORE),
        (OLD, Stored(None, ENDED), None, Action.NONE),
        # Changes of other programs.
        (NEW, Stored(None, NEW), None, Action.RECORD),
        (NEW, Stored("other", NEW, True, 0.5), "other", Action.RECORD),
        (ENDED, Stored("other", None, True), "other", Action.RECORD),
        (ENDED, Stored("old", None, True, 1), None, Action.RESTORE),
        (NEW, Stored(None, OLD), "new", Action.RESTORE),  # the lease of a mutation in the backup has ended
        (None, Stored(None, Mutation(1, 0, None, 1)), None, Action.COLLECT),
    ],
)
def test_the_newer_mutation_applies(known, stored, value, action):
    decision = decide(known, stored, 0, NOW)
    assert (decision.mutation and decision.mutation.value, decision.action) == (value, action)


def test_a_node_that_was_away_for_long_brings_no_mutation_back():
    ancient = Mutation(1, 0, "old", 1)
    assert decide(ancient, Stored(), 5, NOW).mutation is None
    assert decide(NEW, Stored(), 9 * NOW, NOW).mutation == NEW  # a wrong clock has set the horizon


def test_a_command_is_newer_than_what_it_replaces_also_with_a_slow_clock():
    assert successor(NEW, "a", 1.5, NOW).rank > NEW.rank


def test_only_the_holder_takes_the_lock_again_and_frees_it():
    holders = (None, "a", "b")
    assert [lock.may_acquire("a", holder) for holder in holders] == [True, True, False]
    assert [lock.must_release("a", holder, is_out=False) for holder in holders] == [False, True, False]
    assert not lock.must_release("a", "a", is_out=True)
    assert [lock.must_take(holder, is_out=True) for holder in holders] == [True, False, False]
    assert not lock.must_take(None, is_out=False)


FIRST = Version(1, created_at=1.0, node="a", is_complete=True, digest="one")
SECOND = turns.next_version(FIRST, [1], Version(0, created_at=2.0, node="b", digest="two"))
ONE, TWO = Progress(FIRST.identity), Progress(SECOND.identity)
GAVE_UP = Progress(FIRST.identity, SECOND.identity)
W, T = Step.WAIT, Step.APPLY


@pytest.mark.parametrize(
    ("changes", "nodes", "steps"),
    [
        ({}, {"a": ONE, "b": ONE, "c": ONE}, [W, T, W]),
        ({}, {"a": ONE, "b": TWO, "c": ONE}, [T, W, W]),
        ({}, {"a": TWO, "b": TWO, "c": TWO}, [W, W, Step.MARK_COMPLETE]),
        ({}, {"a": ONE, "c": ONE}, [W, W]),
        ({}, {"a": GAVE_UP, "b": TWO, "c": ONE}, [Step.MARK_FAILED, W, W]),
        ({}, {"b": Progress(Identity(2, 1.5))}, [T]),  # the same number from before a restore
        ({}, {"b": Progress(Identity(7, 1.5))}, [T]),
        ({"at_once": True}, {"a": ONE, "c": ONE}, [T, T]),
        ({"is_complete": True}, {"a": GAVE_UP, "c": ONE}, [W, T]),
        ({"failure": "b: x"}, {"a": Progress(), "b": GAVE_UP}, [T, W]),  # it takes the last good one
        ({"failure": "c: x"}, {"a": TWO, "b": TWO, "c": GAVE_UP}, [W, W, Step.ROLL_BACK]),
        ({"failure": "c: x"}, {"a": TWO, "b": TWO}, [Step.ROLL_BACK, W]),
    ],
)
def test_the_nodes_take_turns(changes, nodes, steps):
    assert [turns.next_step(name, replace(SECOND, **changes), nodes) for name in nodes] == steps


def test_a_number_is_higher_than_any_that_runs():
    assert turns.next_version(FIRST, [3, 1], Version(0)).number == 4


def test_an_edit_must_be_based_on_the_version_that_the_nodes_run():
    assert turns.is_based_on(None, None)
    assert turns.is_based_on(SECOND, SECOND)
    assert turns.is_based_on(replace(SECOND, failure="b: x"), FIRST)
    assert not turns.is_based_on(SECOND, FIRST)
    assert not turns.is_based_on(SECOND, None)


LIMIT = Limit(20, 600)


def expire(state, size, now, **health):
    return settle(state, {**dict.fromkeys(state.kept, Health.PASSING), **health}, size, LIMIT, now)


def test_removals_are_counted_over_time_and_the_count_lasts_while_servers_are_kept():
    state, size = ExpiredServers(), 10
    for number in range(10):
        state, leaving = expire(state, size, 1 + number * 200, **{f"s{number}": Health.PASSING})
        size -= len(leaving)
    assert (size, len(state.kept)) == (8, 8)


def test_the_count_starts_anew_after_the_window():
    state, _ = expire(ExpiredServers(), 6, 1, a=Health.PASSING)
    assert expire(state, 5, 600, b=Health.PASSING)[1] == []
    assert expire(state, 5, 602, b=Health.PASSING)[1] == ["b"]


def test_a_server_whose_checks_fail_leaves_and_does_not_count():
    assert expire(ExpiredServers(), 2, 1, a=Health.FAILING, b=Health.PASSING) == (
        ExpiredServers({"b": None}),
        ["a"],
    )
    state, leaving = expire(ExpiredServers({"b": None}), 1, 5, b=Health.FAILING)
    assert leaving == []
    assert expire(state, 1, 6)[0] == ExpiredServers({"b": None})
    assert expire(state, 1, 5 + FAILING_TIME, b=Health.FAILING)[1] == ["b"]


def test_one_server_without_checks_can_leave_a_small_pool():
    assert expire(ExpiredServers(), 2, 1, a=Health.UNCHECKED, b=Health.UNCHECKED)[1] == ["a"]


def test_only_what_others_decide_from_is_urgent():
    state = {"addresses": ["a"], "down": []}
    assert not pacing.is_urgent(state, {**state, "down": ["b"]})
    assert pacing.is_urgent(state, {**state, "addresses": []})


def test_a_connection_that_fails_after_each_reading_is_tried_ever_more_rarely():
    pause = 0.0
    for _ in range(10):
        pause = pacing.next_pause(pause, 0.5)
    assert (pause, pacing.next_pause(pause, None), pacing.next_pause(pause, 60)) == (30, 3, 0.2)


@pytest.mark.parametrize("form", [{"error": "%s"}, {"code": 8, "message": "%s"}])
def test_the_reason_of_a_refusal_is_found(form):
    text = "etcdserver: mvcc: database space exceeded"
    error = refusal("url", 429, {name: text if value == "%s" else value for name, value in form.items()})
    assert (type(error), str(error)) == (EtcdFull, f"url: {text}")


def test_a_member_is_not_used_by_a_weaker_way_or_the_name_of_this_host():
    urls = ["https://10.0.0.2:2379", "http://10.0.0.3:2379", "https://localhost:2379"]
    assert usable_endpoints(Cluster(endpoints=("https://10.0.0.1:2379",)), urls) == urls[:1]
    assert usable_endpoints(Cluster(endpoints=("http://10.0.0.1:2379",)), urls) == urls[:2]
    assert urls[1] not in usable_endpoints(Cluster(endpoints=("http://127.0.0.1:2379",), user="a"), urls)


def test_a_time_from_the_future_does_not_win_over_later_commands():
    decision = decide(None, Stored("other", None, True, 9 * NOW), 0, NOW)
    assert decision.mutation.rank < Mutation(NOW + 1, 0, "later").rank


@pytest.mark.parametrize(
    ("published", "rate", "age", "is_written"),
    [
        (None, 0, 0, True),
        (7, None, 0, True),
        (None, None, 99, False),
        (0, 5, 0, True),
        (0, 4, 29, False),
        (0, 4, 30, True),
        (200, 100, 0, True),
        (199, 100, 29, False),
        (100, 109, 99, False),
        (0, 0, 99, False),
    ],
)
def test_a_rate_is_written_at_once_only_after_a_large_change(published, rate, age, is_written):
    assert is_rate_worth_a_write(published, rate, age) is is_written


def test_a_failure_names_its_node_as_all_releases_store_it():
    version = Version(2).with_failure("lb1", "VIP 192.0.2.10: is withdrawn")

    assert version.as_json()["failure"] == "lb1: VIP 192.0.2.10: is withdrawn"
    assert version.failed_on == "lb1"
    assert Version(2).failed_on == ""
