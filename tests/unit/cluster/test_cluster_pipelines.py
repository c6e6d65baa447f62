"""Pipelines, fixes and undos on a cluster with faults. `python -m lab.cluster_pipelines` plays many more."""

from unittest import mock

import pytest
from lab.cluster_jobs import Step
from lab.cluster_pipelines import generate, generate_incidents, play

from keepalive_py.cluster.objections import Objections
from keepalive_py.cluster.own_text import OwnText
from keepalive_py.cluster.trials import Trials

pytestmark = pytest.mark.slow

COMMIT = Step(4, "lb1", "commit", person="shop")
OTHER_COMMIT = Step(4, "lb2", "commit", person="blog")
# For each check of `put`, a history that needs it, and the promise that is broken without it.
SAFEGUARDS = {
    "of_commit": ("order", [COMMIT, Step(8, "lb2", "retry", value=1)]),
    "of_node_changes": ("fix", [Step(1, "lb2", "fix", person="blog"), COMMIT]),
    "of_pause": ("undone", [COMMIT, Step(1, "lb2", "undo"), OTHER_COMMIT]),
}
ROLLBACK = Step(0, "lb2", "rollback", value=1)
# The same for what a node guards itself: the owner of a method, what it returns in vain, and the incidents.
GUARDS = {
    "keeps_out": (OwnText, False, [COMMIT, ROLLBACK, Step(0, "lb2", "stop"), OTHER_COMMIT]),
    "return_to_own_text": (Trials, True, [COMMIT, ROLLBACK, Step(0, "lb1", "late", person="blog")]),
}


@pytest.mark.release(but=["0"])  # CI has other cases
@pytest.mark.parametrize("seed", range(2))
async def test_a_history_breaks_no_promise(seed):
    assert (await play(generate(seed), generate_incidents(seed))).violations == []


@pytest.mark.parametrize("safeguard", SAFEGUARDS)
async def test_a_missing_safeguard_is_found(safeguard):
    promise, history = SAFEGUARDS[safeguard]
    with mock.patch.object(Objections, safeguard, return_value=[]):
        assert {text.partition(":")[0] for text in (await play(history)).violations} == {promise}


@pytest.mark.release  # too long for CI
@pytest.mark.parametrize("guard", GUARDS)
async def test_a_missing_guard_of_a_node_is_found(guard):
    owner, result, incidents = GUARDS[guard]
    with mock.patch.object(owner, guard, return_value=result):
        assert {text.partition(":")[0] for text in (await play([], incidents)).violations} == {"back"}
