"""The implementation of `watch_checks`.

It runs the daemon's check engine and health logic, but writes no IPVS table and sends no notifications.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.file import FileCheck
from keepalive_py.config.model import Config
from keepalive_py.control.event_log import render
from keepalive_py.daemon.balancer.guard_clock import GuardClock
from keepalive_py.daemon.single_checks import NEEDS_DAEMON, Row, row_of
from keepalive_py.health import events as health
from keepalive_py.health import lifecycle
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.report import report
from keepalive_py.health.verdict import Unknown, Verdict
from keepalive_py.library.events import Event, event_from
from keepalive_py.notify.launcher import ScriptCredentials
from keepalive_py.probing import Engine
from keepalive_py.probing.subscriptions import Probes
from keepalive_py.python_checks.workers import Workers
from keepalive_py.system import clocks
from keepalive_py.track_file.component import FileChecks

__all__ = ["Monitor", "unknown_event"]


class Monitor:
    """Checks the servers of `config`, and passes each event to `emit`.

    `credentials` looks up the account of each script. With None, scripts run as the current user.
    """

    def __init__(
        self, config: Config, credentials: ScriptCredentials | None, emit: Callable[[Event], None]
    ) -> None:
        self._config = config
        self._credentials = credentials
        self._emit = emit
        self._clock = time.monotonic
        # A timer for the changes that time alone causes, such as slow start and the end of damping.
        self._guards = GuardClock(self._clock, lambda _, events: self._publish(events))
        # The checks that the engine does not run, such as FILE_CHECK.
        self._without_probe: list[CheckerState] = []

    async def run(self) -> None:
        """Run until it is cancelled."""
        loop = asyncio.get_running_loop()
        account_of = self._credentials or (lambda script: None)
        async with AsyncExitStack() as stack:
            stack.callback(self._guards.close)
            engine = Engine(registry=REGISTRY, on_error=lambda *_: None, resolve=account_of)
            engine.ssl_files = self._config.ssl
            engine.attach(loop)
            stack.push_async_callback(engine.close)
            workers = Workers(engine)  # the processes for Python checks; this registers them with the engine
            stack.push_async_callback(workers.close)
            await workers.prepare(self._config)
            await workers.configure()
            files = FileChecks(loop, lambda: self._without_probe, self._on_file_result)
            stack.push_async_callback(files.close, keep_table=False)
            await files.prepare(self._config)
            self._start(Probes(engine, REGISTRY, self._on_result), files.known)
            await files.configure(self._config)
            await loop.create_future()  # wait until cancelled

    def _start(self, probes: Probes, known: lifecycle.Known) -> None:
        """Create the health state and start the checks. `known` supplies the first results of FILE_CHECKs."""
        services, events = lifecycle.start(self._config, self._clock(), known=known)
        self._publish(events)
        self._guards.watch(services)
        self._without_probe = probes.configure(services)
        for checker in self._without_probe:
            if not isinstance(checker.config, FileCheck):
                self._report_unknown(checker, NEEDS_DAEMON)

    def _on_result(self, checker: CheckerState, verdict: Verdict, _started: float, _ended: float) -> float:
        """Take a result from the engine, and return the seconds until the next run.

        Only the first of several unknown results in a row gets an event.
        """
        if isinstance(verdict, Unknown) and not isinstance(checker.last, Unknown):
            self._report_unknown(checker, verdict)
        return self._report(checker, verdict)

    def _on_file_result(self, checker: CheckerState, verdict: Verdict) -> None:
        """Take the result of a FILE_CHECK, which has no next run to schedule."""
        self._report(checker, verdict)

    def _report(self, checker: CheckerState, verdict: Verdict) -> float:
        """Update the health state with a verdict, and emit its events.

        Return the seconds until the next run.
        """
        delay, events = report(checker, verdict, self._clock())
        self._publish(events)
        if events and checker.server is not None and checker.server.service is not None:
            self._guards.watch([checker.server.service])  # a slow start or damping may have begun
        return delay

    def _report_unknown(self, checker: CheckerState, verdict: Unknown) -> None:
        server = checker.server
        if server is not None and server.service is not None:
            self._emit(unknown_event(row_of(server.service.vs, server.rs, checker.config, verdict)))

    def _publish(self, events: Iterable[health.Event]) -> None:
        for event in events:
            if not isinstance(event, health.CheckReported):  # it only triggers a mail
                self._emit(event_from(render(event, clocks.now())))


def unknown_event(row: Row) -> Event:
    """Return the event for a check that cannot run here. Its server keeps its state, so no other event would
    show the problem."""
    text = f"{row['kind']} of {row['server']} cannot run: {row['detail']}"
    names = {"service": row["service"], "server": row["server"], "check": row["kind"]}
    return event_from(
        {"at": clocks.now(), "kind": "check_unknown", "reason": row["reason"], "text": text, **names}
    )
