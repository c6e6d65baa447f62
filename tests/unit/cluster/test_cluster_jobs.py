"""Several people's jobs on a cluster with faults. `python -m lab.cluster_jobs` plays many histories."""

import pytest
from lab.cluster_jobs import SERVERS, Step, generate, play, report

pytestmark = pytest.mark.slow

A, B, C = SERVERS
# Short histories that endanger a promise, by that promise and the circumstance.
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


@pytest.mark.release(but=["0"])  # CI has other cases
@pytest.mark.parametrize("seed", range(3))
async def test_a_generated_history_breaks_no_promise(seed):
    history = generate(seed)
    violations = await play(history)
    assert not violations, await report(history, violations[0])


@pytest.mark.parametrize("danger", HISTORIES, ids=": ".join)
async def test_a_short_history_breaks_no_promise(danger):
    assert await play(HISTORIES[danger]) == []
