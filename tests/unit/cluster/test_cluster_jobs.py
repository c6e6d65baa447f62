"""Several people's jobs on a cluster with faults. `python -m lab.cluster_jobs` plays many histories."""

import pytest
from lab.cluster_jobs import KNOWN, SERVERS, Step, generate, play, report

pytestmark = pytest.mark.slow

A, B, C = SERVERS
# A short history for each expected failure. When the daemon passes one, remove its entry from KNOWN.
HISTORIES = {
    ("effect", "its end has overtaken an order"): [Step(1, "lb3", "deploy", B, "ann", hang_up=0.02)],
    ("last server", "given on another node"): [
        Step(0.1, "lb1", "lose", server=A),
        Step(4, "lb2", "disable", server=B, person="ann"),
        Step(4, "lb2", "drain", server=C, person="bob"),
    ],
    ("wait", "the node is missing"): [
        Step(0.1, "lb2", "cut"),
        Step(8, "lb1", "deploy", server=A, person="ann"),
    ],
    ("effect", "its caller has hung up"): [
        Step(0.1, "lb1", "slow", value=1),
        Step(4, "lb1", "disable", server=A, person="ann", hang_up=0.5),
    ],
    ("effect", "a local order lies over a shared one"): [
        Step(0.1, "lb1", "weight", server=A, person="ann"),
        Step(4, "lb1", "weight", server=A, person="ann", value=1, seconds=3, local=True),
    ],
    ("effect", "a local order was ended on another node"): [
        Step(0.1, "lb2", "disable", server=A, person="ann", local=True),
        Step(4, "lb1", "enable", server=A, person="ann"),
    ],
}


@pytest.mark.parametrize("seed", range(3))
async def test_a_history_breaks_no_promise_in_a_new_way(seed):
    history = generate(seed)
    for violation in await play(history):
        assert violation.known_as, await report(history, violation)


@pytest.mark.parametrize("fault", sorted(KNOWN | HISTORIES.keys()), ids=": ".join)
async def test_exactly_the_expected_failures_occur(fault):
    violations = await play(HISTORIES[fault])
    assert bool(violations) == (fault in KNOWN), "the daemon has this fault no longer: remove it from KNOWN"
    assert [each for each in violations if fault not in each.known_as] == []
