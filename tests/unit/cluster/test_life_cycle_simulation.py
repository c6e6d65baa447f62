"""Some histories of the life cycle, and that the simulation notices when a safeguard is missing."""

from unittest.mock import AsyncMock

import pytest
from lab.life_cycle_simulation import simulate

from keepalive_py.cluster.rollout import Rollout
from keepalive_py.cluster.trials import Trials
from keepalive_py.control.reloads import VersionOrigin
from keepalive_py.daemon.reload import reload_checks
from keepalive_py.daemon.reload.holds import Holds
from keepalive_py.daemon.reload.life_cycle import LifeCycle
from keepalive_py.daemon.reload.shared_text import SharedText


@pytest.mark.release(only=["??"])  # CI has the seeds below 10, and the last two
# With the last two seeds, a version replaces an edit whose `put` still waits.
@pytest.mark.sampled
@pytest.mark.parametrize("seed", [*range(41), 2590, 4768])
def test_no_history_has_a_violation(seed):
    assert not simulate(seed).violations


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("owner", "safeguard", "without", "invariant"),
    [
        (Holds, "load", lambda _: None, "held:"),
        (LifeCycle, "_reasons_of_holds", AsyncMock(return_value=[]), "held:"),
        (reload_checks, "harmful_losses", lambda *_: (), "held:"),
        (SharedText, "load", lambda _, files, **__: files, "held:"),
        (Trials, "_back_up_unpublished_edit", AsyncMock(), "lost:"),
        (Rollout, "_origin_of", lambda *_: VersionOrigin.NEW, "undo:"),
    ],
)
def test_a_missing_safeguard_is_found(owner, safeguard, without, invariant, monkeypatch):
    monkeypatch.setattr(owner, safeguard, without)
    assert any(text.startswith(invariant) for seed in range(100) for text in simulate(seed).violations)
