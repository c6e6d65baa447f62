"""Log the events of the announcer, and keep them for its status."""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from collections.abc import Iterator
from typing import Any, Final

from keepalive_py.control.event_log import EventLog
from keepalive_py.errors import KeepaliveError
from keepalive_py.problem import Problem
from keepalive_py.system import clocks, log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.log import LogOnce

MAX_STATUS_EVENTS: Final = 100


class Reporter:
    """Logs events and problems. Events are also recorded in `event_log`, and counted in `event_counts`."""

    def __init__(self, event_log: EventLog, event_counts: Counter[str]) -> None:
        self.latest: deque[dict[str, Any]] = deque(maxlen=MAX_STATUS_EVENTS)
        self._event_log = event_log
        self._event_counts = event_counts
        self.condition = Condition()
        self._logged = LogOnce()

    def log_event(self, kind: str, text: str, *, problem: str = "", **fields: object) -> None:
        """Log, count and record an event.

        If the event begins a problem, `problem` is that problem's kind, and the event is logged as a warning.
        """
        words = {name: str(value) for name, value in fields.items()}
        address = {"address": words["vip"]} if "vip" in words else {}
        if problem:
            log.condition(problem, text, kind=kind, **words, **address)
        else:
            log.info(text, kind=kind, **words, **address)
        self._event_counts[kind] += 1
        self._event_log.record(kind, text, **words)
        self.latest.append({"at": round(clocks.now(), 3), "kind": kind, "text": text})

    def warn_once(self, problem: str, text: str, **fields: object) -> None:
        """Log a warning about a problem of the kind `problem`, unless the same text was logged before."""
        if self._logged.is_new(text):
            log.condition(problem, text, **fields)

    @contextlib.contextmanager
    def report_errors(self, action: str, reaction: str = "retrying") -> Iterator[None]:
        """Suppress KeepaliveError and OSError in the `with` block, and report them as a problem.

        The problem lasts until a block with the same `action` succeeds. `reaction` tells the operator what
        the announcer does about it.
        """
        where = f"the announcer cannot {action}"
        try:
            yield
        except (KeepaliveError, OSError) as error:
            problem = Problem("announcer_failing", reaction, where, str(error), "fix the cause")
            self.condition.report(problem, f"Announcer cannot {action}: {error}; {reaction}")
        else:
            self.condition.clear(where)
