"""Run startup_script and shutdown_script, and wait for them until their timeout."""

from __future__ import annotations

import asyncio

from keepalive_py.checkers.operations import Exit, ProbeFailed
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.script_failures import ScriptFailures
from keepalive_py.probing import Engine
from keepalive_py.probing.children import Outcome
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.system import log


async def run_boundary_script(
    engine: Engine, title: str, script: Script | None, timeout: float, failures: ScriptFailures
) -> None:
    """Run a script and report its result, which has no other effect. `title` is startup or shutdown."""
    if script is None:
        return
    log.info(f"Running {title} script {script.program}")
    result: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
    try:
        engine.launcher.launch(script, timeout, result.set_result)
    except (ProbeFailed, LocalProbeError) as error:
        log.event(f"Call of {title} script {script.program} failed: {error}")
        failures.note(script, str(error))
        return
    outcome = await result
    text = describe(title, outcome)
    log.info(text)
    if not isinstance(outcome, Exit) or outcome.timed_out or outcome.status != 0:
        failures.note(script, text)


def describe(title: str, result: Outcome) -> str:
    if isinstance(result, ProbeFailed | LocalProbeError):
        return f"{title} script: {result}"
    if result.timed_out:
        return f"{title} script timed out"
    if result.status == 0:
        return f"{title} script succeeded"
    how = f"status {result.status}" if result.signal is None else f"signal {result.signal}"
    return f"{title} script failed, {how}"
