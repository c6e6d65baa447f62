"""Notify scripts as real processes on a real engine."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import structlog
from slow_scripts import slow_to_start
from until import until

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.boundary_scripts import run_boundary_script
from keepalive_py.notify.launcher import NotifyLauncher, ScriptCredentials
from keepalive_py.notify.script_failures import ScriptFailures
from keepalive_py.notify.scripts import LaunchFailed, NotifyScripts
from keepalive_py.notify.security import ScriptPolicy, daemon_account
from keepalive_py.probing import Engine
from keepalive_py.system import disk, log

OURS = ScriptPolicy(daemon_account())


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    engine = Engine(registry=REGISTRY, on_error=log.checker_error, resolve=ScriptCredentials(OURS))
    engine.attach(asyncio.get_running_loop())
    yield engine
    await engine.close()


def shell(text: str) -> Script:
    return Script(argv=("/bin/sh", "-c", text), command="script")


@pytest.fixture
def _preload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LD_PRELOAD", "")


@pytest.mark.usefixtures("_preload", "engine")
async def test_a_script_runs_in_its_own_group_with_nothing_of_ours(
    tmp_path: Path, engine: Engine, said
) -> None:
    runner = NotifyScripts(NotifyLauncher(engine, ScriptCredentials(OURS)).launch)
    trace = tmp_path / "trace"
    group = "$(cut -d ' ' -f 5 /proc/$$/stat)"
    runner.run(shell(f'echo "$$ {group} $(readlink /proc/$$/fd/0) ${{LD_PRELOAD-unset}}" > {trace}'))
    await runner.finish(30.0)
    pid, pgid, stdin, preload = trace.read_text().split()
    assert pid == pgid
    assert (stdin, preload) == ("/dev/null", "unset")
    assert said == []


async def test_a_script_that_does_not_end_is_ended(engine: Engine, tmp_path: Path) -> None:
    runner = NotifyScripts(NotifyLauncher(engine, ScriptCredentials(OURS)).launch)
    runner.run(shell("exec sleep 1000"))
    await runner.finish(0.0)
    assert runner.running == {}


@pytest.mark.slow
@pytest.mark.parametrize("stalls", [False, True])
async def test_scripts_start_once_and_in_order_on_a_slow_disk(engine, tmp_path, monkeypatch, stalls):
    slow = slow_to_start(tmp_path, monkeypatch)
    runner = NotifyScripts(NotifyLauncher(engine, ScriptCredentials(OURS)).launch)
    answers = threading.Event()
    disk.start(slow.argv[0], lambda: answers.wait(30))
    runner.run(slow)
    runner.run(shell(f"echo next >> {tmp_path}/runs"))
    if stalls:
        await until(lambda: 1 not in runner.running)
    assert not (tmp_path / "runs").exists()
    answers.set()
    (tmp_path / "go").touch()
    await runner.finish(30.0)
    assert sorted((tmp_path / "runs").read_text().split()) == ["next", "slow"]


async def test_a_script_that_cannot_start_says_why(engine: Engine, monkeypatch) -> None:
    monkeypatch.setattr(disk, "BRIEF_WAIT", 30.0)  # a later answer would come as the end of the run
    launcher = NotifyLauncher(engine, ScriptCredentials(OURS))
    with pytest.raises(LaunchFailed, match="No such file"):
        launcher.launch(Script(argv=("/nonexistent/x",), command="x"), lambda: None)
    nobody = NotifyLauncher(engine, ScriptCredentials(ScriptPolicy(None)))
    with pytest.raises(LaunchFailed, match="no user"):
        nobody.launch(shell("true"), lambda: None)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("exit 0", "startup script succeeded"),
        ("exit 3", "startup script failed, status 3"),
        ("kill -9 $$", "startup script failed, signal 9"),
        ("exec sleep 1000", "startup script timed out"),
    ],
)
async def test_the_result_of_a_boundary_script_is_logged(engine: Engine, text: str, said: str) -> None:
    """Its time runs although nothing else makes the engine turn."""
    with structlog.testing.capture_logs() as logged:
        await run_boundary_script(
            engine, "startup", shell(text), 0.2 if "sleep" in text else 30.0, ScriptFailures()
        )
    assert [entry["event"] for entry in logged[:2]] == ["Running startup script script", said]


async def test_a_boundary_script_that_is_not_configured_is_nothing(engine: Engine) -> None:
    await run_boundary_script(engine, "startup", None, 1.0, ScriptFailures())
