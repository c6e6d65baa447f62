"""Run the scripts and checks of `vrrp_script` at their intervals.

`all_trackers` configures `ScriptTrackers`, which reports the value of each script, GOOD or BAD, through
`on_value`. The probing engine's `Launcher` starts a script, and reports one of three kinds of `Outcome`:

| outcome | meaning | counts as |
|---|---|---|
| `Exit` | the script has ended, or timed out | a success with status 0, otherwise a failure |
| `ProbeFailed` | it cannot be executed, or its last run is stuck | see `describe` |
| `LocalProbeError` | an error of this host hides the result | nothing: the value stays |

A pause of this host, such as a frozen virtual machine, can make a script fail. The engine's reactor watches
for pauses while its `timed_runs` is above zero. These scripts are not jobs of the engine, so `start` raises
that count itself, `_forget_child` lowers it, and `_is_due_to_pause` asks whether a pause has hit the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Mapping

from keepalive_py.checkers.operations import Exit, ProbeFailed
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.health.verdict import Failed, Reason, Unknown, Verdict
from keepalive_py.notify.script_needs import is_restricted, restricted_failure
from keepalive_py.probing.children import Launcher, Outcome, Started
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.probing.jobs import Report
from keepalive_py.probing.pauses import MAX_REPETITIONS, PAUSED
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition

__all__ = ["BAD", "ScriptTrackers"]

GOOD = 1
BAD = 0
# What a shell means by these exit statuses. The script's output, which would say more, is discarded.
STATUS_MEANINGS = {
    126: ", as a shell does if it may not execute a command",
    127: ", as a shell does if a command is not installed, or not in the daemon's PATH",
}
OnValue = Callable[[str, int], None]
RunCheck = Callable[[TrackScript, Report], Callable[[], None]]  # returns the function that ends it


class ScriptRun:
    """The repeated runs of one `vrrp_script`, which is a script or a built-in check.

    `value` is the result that VRRP uses. The first run sets it; after that it changes with `rise` successes
    or `fall` failures in a row. Before the first run it is None, or BAD with `init_fail`.
    """

    def __init__(
        self, script: TrackScript, launcher: Launcher, on_value: OnValue, run_check: RunCheck
    ) -> None:
        self.script = script
        self._run_check = run_check
        self._end_check: Callable[[], None] = lambda: None
        self.launcher = launcher
        self.on_value = on_value
        self.value: int | None = BAD if script.init_fail else None
        self.has_run = False
        self.failure = ""  # why its last failed run has failed; shown while `value` is BAD
        self._uses_rise_and_fall = False  # until then, a single result decides `value`
        self._contrary_results = 0  # the results in a row that contradict `value`
        self._last_exit_status = 0  # the last exit status, to log its changes
        self._started_at = 0.0
        self._paused_failures = 0  # the failures in a row that coincided with a pause of this host
        self._condition = Condition()
        self._child: Started | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_running(self) -> bool:
        return self._child is not None

    def continue_with(self, value: int | None, *, has_result: bool) -> None:
        """Continue with the value from before a reload or upgrade. `init_fail` is only for a first start."""
        self.value = value
        self._uses_rise_and_fall = has_result and value is not None

    def start(self) -> None:
        """Start a run now, and schedule the next. A run is skipped if the previous one has not ended.

        A built-in check is handed to the probing engine instead, which repeats it.
        """
        if self.script.checks:
            self._end_check = self._run_check(self.script, self._on_verdict)
            return
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self.script.interval, self.start)
        if self._child is not None:
            log.logger.debug(
                f"Track script {self.script.name} is already running, expect idle - skipping run"
            )
            return
        assert self.script.script is not None
        timeout = self.script.timeout or self.script.interval
        reactor = self.launcher.reactor
        self._started_at = reactor.clock()
        reactor.pauses.heartbeat(self._started_at)  # so that earlier idle time is no pause within this run
        try:
            self._child = self.launcher.launch(self.script.script, timeout, self._on_exit)
        except (ProbeFailed, LocalProbeError) as error:
            self._on_exit(error)
        else:
            reactor.timed_runs += 1
            reactor.set_timer(at_once=False)  # schedules the next heartbeat

    def stop(self) -> None:
        self._condition.forget()
        self._end_check()
        if self._timer is not None:
            self._timer.cancel()
        if self._child is not None:
            self._child.cancel()
            self._forget_child()

    def _forget_child(self) -> None:
        if self._child is not None:
            self.launcher.reactor.timed_runs -= 1
            self._child = None

    def _is_due_to_pause(self, outcome: Outcome) -> bool:
        """Tell whether a failure is explained by a pause of this host, and so must not count.

        A pause excuses up to MAX_REPETITIONS failures in a row. A further one is excused only if pauses took
        more than half of its run. Otherwise a host that is often late would never notice a real failure.
        """
        reactor = self.launcher.reactor
        failed_during_pause = False
        if isinstance(outcome, Exit):
            is_good, _ = describe(outcome)
            if not is_good:
                failed_during_pause = reactor.was_paused(self._started_at, is_timeout=outcome.timed_out)
        if not failed_during_pause:
            self._paused_failures = 0
            return False
        self._paused_failures += 1
        if self._paused_failures <= MAX_REPETITIONS:
            return True
        return reactor.pauses.cover_most_of(self._started_at, reactor.clock())

    def _on_verdict(self, verdict: Verdict, started: float, ended: float) -> float:
        """Count the result of the check, and return the seconds until its next run."""
        (check,) = self.script.checks
        target = f"{check.KIND} of {check.target if check.target.port else check.target.address}"
        if isinstance(verdict, Unknown):  # the check could not run, so the value stays as it is
            what = "the check cannot run"
            where = f"vrrp_script {self.script.name}"
            evidence = f"{target}: {verdict.detail or verdict.reason.value}"
            remedy = "correct the check, or fix this node"
            self._condition.report(Problem("tracker_unknown", what, where, evidence, remedy))
            return self.script.interval
        self._condition.clear()
        if isinstance(verdict, Failed):
            self.failure = ": ".join(filter(None, (target, verdict.reason.value, verdict.detail)))
            self._count_result(False, f"failed ({target}: {verdict.reason.value})")
        elif verdict.partial:  # HTTP_GET has more URLs to fetch, at once; all of them make one result
            return 0.0
        else:
            self._count_result(True, "succeeded")
        return max(self.script.interval - (ended - started), 0.0)

    def _on_exit(self, outcome: Outcome) -> None:
        """Handle the end of a run, or the failure to start it: update the problem, and count the result."""
        self._forget_child()
        if self._is_due_to_pause(outcome):
            outcome = LocalProbeError(Reason.LOCAL_ERROR, PAUSED)

        # Show in the status whether the script can run at all.
        # Our systemd unit restricts scripts, which may be the reason for a failure (see `script_needs`).
        if isinstance(outcome, Exit) and outcome.status and is_restricted():
            self._condition.set([restricted_failure(f"vrrp_script {self.script.name}", outcome.status)])
        elif isinstance(outcome, Exit):
            self._condition.clear()
        else:
            name = self.script.name
            command = self.script.script and self.script.script.program
            evidence = f"{command}: {outcome}"
            remedy = "fix the script, or this node"
            self._condition.report(
                Problem("tracker_unknown", "the script cannot run", f"vrrp_script {name}", evidence, remedy),
                f"VRRP_Script({name}) did not run: {outcome}",
            )
        if isinstance(outcome, LocalProbeError):
            return  # the script did not run: this says nothing about what it tests

        # Log and count the result.
        exit_status = outcome.status if isinstance(outcome, Exit) and not outcome.timed_out else None
        if exit_status is not None and exit_status != self._last_exit_status:
            self._last_exit_status = exit_status
            log.info(f"Script `{self.script.name}` now returning {exit_status}")
        is_good, text = describe(outcome)
        if not is_good:  # "failed (due to signal 9)" becomes "due to signal 9"
            self.failure = text.removeprefix("failed (").removesuffix(")").replace("timed_out", "timed out")
            if exit_status is not None:
                self.failure += f"{STATUS_MEANINGS.get(exit_status, '')} ({self._how_to_see_output()})"
        self._count_result(is_good, text)

    def _how_to_see_output(self) -> str:
        assert self.script.script is not None
        user = os.geteuid()
        with contextlib.suppress(LocalProbeError):  # a reload has just removed the account
            if credentials := self.launcher.credentials_of(self.script.script):
                user = credentials.uid
        return f"to see its output, run it as {f'uid {user}' if user else 'root'}"

    def _count_result(self, is_good: bool, text: str) -> None:
        """Count a result. The first one after the start decides alone."""
        value = GOOD if is_good else BAD
        is_first = not self._uses_rise_and_fall
        self._uses_rise_and_fall = True
        self.has_run = True
        self._contrary_results = 0 if value == self.value else self._contrary_results + 1
        needed_in_a_row = self.script.rise if is_good else self.script.fall
        # Alert rules look for this line, and keepalived writes it only when the value is decided.
        if is_first or self._contrary_results >= needed_in_a_row:
            log.info(f"VRRP_Script({self.script.name}) {text}")
            self._contrary_results = 0
            if value != self.value:
                self.value = value
                self.on_value(self.script.name, value)


def describe(outcome: Exit | ProbeFailed) -> tuple[bool, str]:
    """Return whether a script succeeded, and keepalived's words for it."""
    if isinstance(outcome, ProbeFailed):
        # FAULT: the script cannot be executed. That is probably so on every node of the pair, and a failure
        # would leave no master. keepalived counts it as a success too.
        if outcome.reason is Reason.FAULT:
            return True, f"counts as succeeded ({outcome})"
        return False, f"failed ({outcome})"
    if outcome.timed_out:
        return False, "timed_out"
    if outcome.signal is not None:
        return False, f"failed (due to signal {outcome.signal})"
    if outcome.status == 0:
        return True, "succeeded"
    return False, f"failed (exited with status {outcome.status})"


class ScriptTrackers:
    """All scripts that instances or groups track."""

    def __init__(self, launcher: Launcher, on_value: OnValue, run_check: RunCheck) -> None:
        self._launcher = launcher
        self._run_check = run_check
        self._on_value = on_value
        self.runs: dict[str, ScriptRun] = {}

    def configure(
        self, scripts: Mapping[str, TrackScript], inherited: Mapping[str, int | None] | None = None
    ) -> None:
        """Run these scripts and no others.

        A script whose settings have changed is restarted, but keeps its value. `inherited` has the values of
        the daemon that this one has replaced, None for an unknown one.
        """
        stopped = {name: run for name, run in self.runs.items() if scripts.get(name) != run.script}
        for name in stopped:
            self.runs.pop(name).stop()
        for name, script in scripts.items():
            if name in self.runs:
                continue
            run = self.runs[name] = ScriptRun(script, self._launcher, self._on_value, self._run_check)
            if name in stopped:
                run.continue_with(stopped[name].value, has_result=stopped[name].has_run)
                run.has_run = stopped[name].has_run
                run.failure = stopped[name].failure
            elif inherited and name in inherited:
                run.continue_with(inherited[name], has_result=True)
            if run.value is not None:
                self._on_value(name, run.value)
            run.start()
