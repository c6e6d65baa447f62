from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.announcer.policy import Timing, VipObservation, VipPolicy, VipState
from keepalive_py.health.eligibility import Tristate
from keepalive_py.health.guards.damping import MAX_PENALTY, REUSE

YES, NO, UNKNOWN = Tristate.YES, Tristate.NO, Tristate.UNKNOWN
NOT_ANNOUNCED, ANNOUNCED, DRAINING, WITHDRAWN, LAST_RESORT = VipState
TIMING = Timing(announce_after=2, withdraw_after=1, hold_down=10, half_life=0, drain_time=20)
FIT, UNFIT, UNTOLD = VipObservation(YES), VipObservation(NO), VipObservation(UNKNOWN)
DRAINED = VipObservation(YES, drained=True)
QUIET = VipObservation(YES, drained=True, quiet=True)


def played(policy: VipPolicy, *script: tuple[float, VipObservation]) -> list[VipState]:
    states = []
    for now, sight in script:
        policy.evaluate(sight, now)
        states.append(policy.state)
    return states


def new(state: VipState = NOT_ANNOUNCED, timing: Timing = TIMING) -> VipPolicy:
    return VipPolicy(timing, 0.0, state)


@pytest.mark.parametrize(
    ("start", "script", "states"),
    [
        (NOT_ANNOUNCED, [(0, FIT), (1.9, FIT), (2, FIT)], [NOT_ANNOUNCED, NOT_ANNOUNCED, ANNOUNCED]),
        (
            NOT_ANNOUNCED,
            [(0, FIT), (1, UNFIT), (2, FIT), (3.9, FIT), (4, FIT)],
            [NOT_ANNOUNCED] * 4 + [ANNOUNCED],
        ),
        (NOT_ANNOUNCED, [(0, UNTOLD), (100, UNTOLD)], [NOT_ANNOUNCED, NOT_ANNOUNCED]),
        (NOT_ANNOUNCED, [(0, DRAINED)], [WITHDRAWN]),
        (ANNOUNCED, [(0, UNTOLD), (100, UNTOLD)], [ANNOUNCED, ANNOUNCED]),
        (ANNOUNCED, [(0, UNFIT), (0.9, UNFIT), (1, UNFIT)], [ANNOUNCED, ANNOUNCED, NOT_ANNOUNCED]),
        (ANNOUNCED, [(0, UNFIT), (0.9, UNTOLD), (1, UNFIT)], [ANNOUNCED] * 3),
        (ANNOUNCED, [(0, DRAINED), (19, DRAINED), (20, DRAINED)], [DRAINING, DRAINING, WITHDRAWN]),
        (ANNOUNCED, [(0, DRAINED), (3, QUIET)], [DRAINING, WITHDRAWN]),
        (ANNOUNCED, [(0, DRAINED), (3, FIT)], [DRAINING, ANNOUNCED]),
        (ANNOUNCED, [(0, DRAINED), (3, UNFIT), (4, UNFIT)], [DRAINING, ANNOUNCED, NOT_ANNOUNCED]),
        (
            DRAINING,
            [(0, VipObservation(NO, drained=True)), (1, VipObservation(NO, drained=True))],
            [DRAINING, WITHDRAWN],
        ),
        (
            WITHDRAWN,
            [(0, DRAINED), (1, FIT), (1.1, FIT), (2, FIT)],
            [WITHDRAWN, NOT_ANNOUNCED, NOT_ANNOUNCED, ANNOUNCED],
        ),
    ],
)
def test_moves(start: VipState, script: list[tuple[float, VipObservation]], states: list[VipState]) -> None:
    if start is WITHDRAWN:
        states = [WITHDRAWN, NOT_ANNOUNCED, NOT_ANNOUNCED, ANNOUNCED]  # it was fit all along
    assert played(new(start), *script) == states


def test_after_a_withdrawal_it_is_held_down() -> None:
    policy = new(ANNOUNCED)
    assert played(policy, (0, UNFIT), (1, UNFIT), (2, FIT), (10.9, FIT), (11, FIT)) == [
        ANNOUNCED, NOT_ANNOUNCED, NOT_ANNOUNCED, NOT_ANNOUNCED, ANNOUNCED,
    ]  # fmt: skip


def test_a_drain_taken_back_is_not_held_down() -> None:
    policy = new(ANNOUNCED, Timing(announce_after=0, hold_down=100, half_life=0))
    assert played(policy, (0, QUIET), (1, QUIET), (2, FIT), (2, FIT)) == [
        DRAINING,
        WITHDRAWN,
        NOT_ANNOUNCED,
        ANNOUNCED,
    ]


def flap(policy: VipPolicy, now: float) -> None:
    assert policy.evaluate(FIT, now)
    assert policy.evaluate(UNFIT, now)


def test_flaps_are_damped_until_their_count_has_decayed() -> None:
    policy = new(NOT_ANNOUNCED, Timing(announce_after=0, hold_down=0, half_life=60))
    for now in (0.0, 1.0, 2.0):
        flap(policy, now)
    assert not policy.is_damped(2.0)  # 2.97, below three
    flap(policy, 3.0)
    assert policy.is_damped(3.0)
    assert not policy.evaluate(FIT, 3.0)
    free = policy.next_deadline(3.0)
    assert free == pytest.approx(3.0 + 60 * math.log2(3.93 / REUSE), abs=1)
    assert not policy.evaluate(FIT, free - 0.1)
    assert policy.evaluate(FIT, free + 0.001)
    assert policy.state is ANNOUNCED


def test_flaps_far_apart_are_not() -> None:
    policy = new(NOT_ANNOUNCED, Timing(announce_after=0, hold_down=0, half_life=60))
    for count in range(20):
        flap(policy, count * 600.0)
    assert not policy.is_damped(20 * 600.0)


def test_damping_never_outlasts_two_half_lives() -> None:
    policy = new(NOT_ANNOUNCED, Timing(announce_after=0, hold_down=0, half_life=60))
    for _ in range(4):
        flap(policy, 0.0) if not policy.is_damped(0.0) else None
    assert policy.is_damped(0.0)
    assert 60 * math.log2(MAX_PENALTY / REUSE) == 120
    policy.evaluate(FIT, 0.0)
    assert policy.next_deadline(0.0) <= 120


SIGHTS = st.builds(VipObservation, st.sampled_from(Tristate), st.booleans(), st.booleans())
TIMES = st.floats(0, 30, allow_nan=False)


@pytest.mark.sampled
@given(st.sampled_from(VipState), st.lists(st.tuples(TIMES, SIGHTS), max_size=30))
def test_properties(start: VipState, script: list[tuple[float, VipObservation]]) -> None:
    policy, now = new(start, Timing(half_life=30)), 0.0
    for pause, sight in script:
        now += pause
        before = policy.state
        moved = policy.evaluate(sight, now)
        assert moved == (policy.state is not before)
        if policy.state is ANNOUNCED and before is NOT_ANNOUNCED:
            assert sight.eligible is YES
            assert not sight.drained
        if moved and before is ANNOUNCED and policy.state is NOT_ANNOUNCED:
            assert sight.eligible is NO
        if sight.eligible is UNKNOWN and not sight.drained:
            assert policy.state is before or before in (DRAINING, WITHDRAWN)
        if sight.drained:
            assert policy.state is not ANNOUNCED


@pytest.mark.sampled
@given(st.lists(st.tuples(TIMES, SIGHTS), max_size=30))
def test_nothing_moves_before_the_deadline(script: list[tuple[float, VipObservation]]) -> None:
    """With the same sight again, so that a daemon may sleep until then."""
    policy, now = new(NOT_ANNOUNCED, Timing(half_life=30)), 0.0
    for pause, sight in script:
        now += pause
        while policy.evaluate(sight, now):
            pass
        deadline = policy.next_deadline(now)
        if now < deadline < math.inf:
            assert not policy.evaluate(sight, now + (deadline - now) * 0.9)
            now += (deadline - now) * 0.9


def test_withdrawals_by_a_configuration_that_is_undone_cost_no_delay():
    policy = VipPolicy(Timing(announce_after=0), 0, VipState.ANNOUNCED)
    for now in range(1, 10):  # often enough for damping
        policy.evaluate(VipObservation(Tristate.NO), now)
        policy.forget_withdrawal(since=now)
        policy.evaluate(VipObservation(Tristate.YES), now + 0.5)
        assert policy.state is VipState.ANNOUNCED
    policy.evaluate(VipObservation(Tristate.NO), 10)
    policy.forget_withdrawal(since=10.1)  # it had another cause
    policy.evaluate(VipObservation(Tristate.YES), 11)
    assert policy.state is VipState.NOT_ANNOUNCED


@pytest.mark.parametrize("lacks_servers", [False, True])
def test_a_forgotten_withdrawal_leaves_the_earlier_penalty(lacks_servers):
    policy = new(NOT_ANNOUNCED, Timing(announce_after=0, hold_down=0, half_life=60))
    flap(policy, 0.0)
    failing = VipObservation(NO, lacks_servers=lacks_servers)
    assert played(policy, (1, FIT), (60, failing)) == [ANNOUNCED, NOT_ANNOUNCED]

    policy.forget_withdrawal(since=60)

    assert policy._current_penalty(60) == pytest.approx(0.5)
