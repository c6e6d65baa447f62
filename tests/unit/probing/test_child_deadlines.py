"""The timeout of a child fires in an engine that has nothing else to do."""

import asyncio

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.operations import ProbeFailed
from keepalive_py.config.schema.value_types import Script
from keepalive_py.probing import Engine

SLEEP = Script(("/bin/sleep", "100"), "/bin/sleep 100")


@pytest.mark.slow
@pytest.mark.parametrize("can_be_killed", [True, False])
async def test_a_child_that_hangs_times_out(can_be_killed, monkeypatch):
    engine, outcomes = Engine(registry=REGISTRY, on_error=pytest.fail), asyncio.Queue()
    engine.attach(asyncio.get_running_loop())
    if not can_be_killed:
        engine.launcher.kill_sequence = (0.01,)
        monkeypatch.setattr(engine.launcher, "send_signal", lambda pid, number: None)
    engine.launcher.launch(SLEEP, 0.05, outcomes.put_nowait)
    assert (await asyncio.wait_for(outcomes.get(), 30)).timed_out
    if not can_be_killed:
        with pytest.raises(ProbeFailed, match="cannot be killed"):
            engine.launcher.launch(SLEEP, 0.05, outcomes.put_nowait)
    monkeypatch.undo()
    await engine.close()
    assert outcomes.empty()
