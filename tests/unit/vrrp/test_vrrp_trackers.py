"""Scripts and processes that virtual routers depend on."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from keepalive_py.checkers.operations import Exit
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.config.blocks.vrrp.tracking import ProcessTracker
from keepalive_py.config.schema.value_types import Script
from keepalive_py.health.verdict import Reason
from keepalive_py.lab.waiting import eventually
from keepalive_py.probing import Credentials
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.probing.exec_errors import cannot_execute
from keepalive_py.probing.reactor import Reactor
from keepalive_py.vrrp.trackers.processes import count_processes, read_command_lines
from keepalive_py.vrrp.trackers.scripts import ScriptTrackers

GOOD, BAD = Exit(status=0), Exit(status=1)
PROCESSES = [
    ("nginx", ["/usr/sbin/nginx", "-g", "daemon off;"]),
    ("nginx", ["nginx: worker"]),
    ("sh", ["sh"]),
]


class Launcher:
    """Keeps the function to call at the end of the running script."""

    def __init__(self) -> None:
        self.end: Callable[[Any], None] = lambda outcome: None
        self.now = 1000.0
        self.reactor = Reactor(lambda: self.now, None)
        self.reactor.attach(asyncio.get_running_loop(), lambda: None)

    def launch(self, script: Script, timeout: float, on_exit: Callable[[Any], None]) -> Any:
        self.end = on_exit
        return self

    def credentials_of(self, script: Script) -> Credentials:
        return Credentials(65534, 65534)

    def cancel(self) -> None:
        self.end = lambda outcome: None


def track(**settings: Any) -> tuple[ScriptTrackers, Launcher, list[int]]:
    values: list[int] = []
    launcher = Launcher()
    trackers = ScriptTrackers(launcher, lambda name, value: values.append(value), None)  # type: ignore[arg-type]
    script = TrackScript(name="s", script=Script(("/s",), "/s"), interval=1000.0, **settings)
    trackers.configure({"s": script})
    return trackers, launcher, values


def results(trackers: ScriptTrackers, launcher: Launcher, *outcomes: Any) -> None:
    for outcome in outcomes:
        launcher.end(outcome)
        trackers.runs["s"].stop()
        trackers.runs["s"].start()
    trackers.runs["s"].stop()


async def test_the_first_result_decides_alone() -> None:
    trackers, launcher, values = track(rise=3, fall=3)
    results(trackers, launcher, GOOD)
    assert values == [1]


@pytest.mark.parametrize("failure", [BAD, Exit(signal=15, timed_out=True)])
async def test_a_failure_during_a_pause_of_the_host_does_not_count(failure: Exit) -> None:
    trackers, launcher, values = track()
    launcher.now += 8.0
    results(trackers, launcher, failure, GOOD, failure)
    assert values == [1, 0]
    assert launcher.reactor.timed_runs == 0


async def test_a_script_that_keeps_failing_counts_on_a_host_that_is_often_late() -> None:
    trackers, launcher, values = track()
    for _ in range(3):
        assert values == []
        for step in [0.25] * 14 + [1.5]:
            launcher.now += step
            launcher.reactor.pauses.heartbeat(launcher.now)
        results(trackers, launcher, Exit(signal=15, timed_out=True))
        trackers.runs["s"].start()
    trackers.runs["s"].stop()
    assert values == [0]


async def test_a_script_that_cannot_be_executed_has_not_failed() -> None:
    trackers, launcher, values = track()
    results(trackers, launcher, cannot_execute("/s", errno.ENOENT))
    assert values == [1]


async def test_later_changes_need_results_in_a_row() -> None:
    trackers, launcher, values = track(rise=2, fall=3)
    results(trackers, launcher, GOOD, BAD, BAD, GOOD, BAD, BAD, BAD, GOOD, GOOD)
    assert values == [1, 0, 1]


async def test_a_script_that_could_not_start_says_nothing() -> None:
    trackers, launcher, values = track()
    results(trackers, launcher, GOOD, LocalProbeError(Reason.LOCAL_ERROR, "no memory"), GOOD)
    assert values == [1]


async def test_a_failure_is_logged_only_when_it_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    monkeypatch.setattr("keepalive_py.system.log.info", said.append)
    trackers, launcher, _ = track(fall=2)
    results(trackers, launcher, GOOD, BAD, GOOD, BAD)
    assert [line for line in said if "VRRP_Script" in line] == ["VRRP_Script(s) succeeded"]

    results(trackers, launcher, BAD, BAD, BAD)
    assert said.count("VRRP_Script(s) failed (exited with status 1)") == 1


async def test_a_failure_says_what_its_status_means_and_how_to_see_more() -> None:
    trackers, launcher, _ = track()
    results(trackers, launcher, Exit(status=127))

    assert trackers.runs["s"].failure == (
        "exited with status 127, as a shell does if a command is not installed, or not in the daemon's PATH"
        " (to see its output, run it as uid 65534)"
    )


async def test_init_fail_is_a_failure_until_the_first_success() -> None:
    trackers, launcher, values = track(init_fail=True)
    results(trackers, launcher, BAD, GOOD)
    assert values == [0, 1]


def test_processes_match_by_name_or_by_command_line() -> None:
    def count(process: str, **settings: Any) -> int:
        return count_processes(ProcessTracker(process=process, **settings), PROCESSES)

    assert count("/usr/sbin/nginx") == 2
    assert count("/usr/sbin/nginx", full_command=True) == 1
    assert count("nginx: worker", full_command=True) == 1
    assert count("/usr/sbin/nginx", param_match="") == 0
    assert count("/usr/sbin/nginx", arguments=("-g",)) == 0
    assert count("/usr/sbin/nginx", arguments=("-g", "daemon off;")) == 1
    assert count("/usr/sbin/nginx", arguments=("-g",), param_match="partial") == 1
    assert count("/usr/sbin/nginx", arguments=("-g", "daem"), param_match="partial") == 0
    assert count("/usr/sbin/nginx", arguments=("-g", "daem"), param_match="initial") == 1
    assert count("sh") == 1


def test_a_zombie_does_not_count(tmp_path: Path) -> None:
    program = tmp_path / f"t){os.getpid()}"
    program.symlink_to(str(shutil.which("sleep")))
    tracker = ProcessTracker(process=program.name)
    with subprocess.Popen([program, "60"]) as child:
        eventually(lambda: count_processes(tracker, read_command_lines()), within=30, what="the process")
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert count_processes(tracker, read_command_lines()) == 0


def test_processes_are_not_missing_for_lack_of_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("keepalive_py.vrrp.trackers.processes.open", refuse, raising=False)
    with pytest.raises(OSError, match="Too many"):
        read_command_lines()
