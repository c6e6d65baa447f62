from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.health.eligibility import EligibilityReason, ServiceStatus, Tristate, VipStatus, eligibility

YES, NO, UNKNOWN = Tristate.YES, Tristate.NO, Tristate.UNKNOWN
UP = ServiceStatus("up", quorum=True)
DOWN = ServiceStatus("down", quorum=False)
NEW = ServiceStatus("new", quorum=True, all_checked=False)
WRITING = ServiceStatus("writing", quorum=True, in_table=None)
LOST = ServiceStatus("lost", quorum=True, in_table=False)
ALL, ANY = 0, 1


@pytest.mark.parametrize(
    ("services", "at_least", "answer", "why"),
    [
        ([], ALL, NO, EligibilityReason.NO_SERVICE),
        ([UP, UP], ALL, YES, EligibilityReason.FIT),
        ([UP, DOWN], ALL, NO, EligibilityReason.QUORUM),
        ([UP, DOWN], ANY, YES, EligibilityReason.FIT),
        ([DOWN, DOWN], ANY, NO, EligibilityReason.QUORUM),
        ([UP, UP, DOWN], 2, YES, EligibilityReason.FIT),
        ([UP, DOWN, DOWN], 2, NO, EligibilityReason.QUORUM),
        ([UP], 2, NO, EligibilityReason.NO_SERVICE),
        ([UP, NEW], ALL, UNKNOWN, EligibilityReason.INITIAL_CHECKS),
        ([UP, NEW], ANY, YES, EligibilityReason.FIT),
        ([DOWN, NEW], ALL, NO, EligibilityReason.QUORUM),
        ([DOWN, NEW], ANY, UNKNOWN, EligibilityReason.INITIAL_CHECKS),
        ([WRITING], ALL, UNKNOWN, EligibilityReason.TABLE),
        ([LOST], ALL, NO, EligibilityReason.TABLE),
    ],
)
def test_how_many_services_must_be_up(
    services: list[ServiceStatus], at_least: int, answer: Tristate, why: EligibilityReason
) -> None:
    found = eligibility(VipStatus(services, at_least))
    assert (found.answer, found.why) == (answer, why)


@pytest.mark.parametrize(
    ("uplinks", "answer"),
    [
        ({}, YES),
        ({"a": YES, "b": NO}, YES),
        ({"a": UNKNOWN, "b": NO}, YES),
        ({"a": NO, "b": NO}, NO),
    ],
)
def test_one_uplink_that_is_not_surely_down_is_enough(uplinks: dict[str, Tristate], answer: Tristate) -> None:
    assert eligibility(VipStatus([UP], uplinks=uplinks)).answer is answer


@pytest.mark.parametrize(
    ("modules", "answer"),
    [({"toa": YES}, YES), ({"toa": NO}, NO), ({"toa": UNKNOWN}, UNKNOWN), ({"a": UNKNOWN, "b": NO}, NO)],
)
def test_required_modules(modules: dict[str, Tristate], answer: Tristate) -> None:
    assert eligibility(VipStatus([UP], modules=modules)).answer is answer


def test_what_is_surely_wrong_is_said_before_what_is_not_known() -> None:
    found = eligibility(VipStatus([NEW], modules={"toa": NO}))
    assert str(found) == "module: toa"


SERVICES = st.lists(st.sampled_from([UP, DOWN, NEW, WRITING, LOST]), min_size=1, max_size=6)


@pytest.mark.sampled
@given(SERVICES, st.integers(0, 6))
def test_learning_what_was_unknown_never_contradicts_a_decision(
    services: list[ServiceStatus], at_least: int
) -> None:
    """A yes or no stays what it is whichever way the unknown ones turn out."""
    before = eligibility(VipStatus(services, at_least)).answer
    for outcome in (UP, DOWN):
        known = [outcome if each.answer()[0] is UNKNOWN else each for each in services]
        after = eligibility(VipStatus(known, at_least)).answer
        assert after is not UNKNOWN
        assert before in (UNKNOWN, after)


@pytest.mark.sampled
@given(SERVICES, st.integers(1, 6))
def test_one_more_service_never_hurts_a_count(services: list[ServiceStatus], at_least: int) -> None:
    order = [NO, UNKNOWN, YES]
    before = eligibility(VipStatus(services, at_least)).answer
    after = eligibility(VipStatus([*services, UP], at_least)).answer
    assert order.index(after) >= order.index(before)
