"""Checks that do not use the network: the test sets their results."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from keepalive_py.checkers.operations import Checker, Probe
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.messages.names import rs_name
from keepalive_py.health.messages.spellings import service_name
from keepalive_py.health.verdict import PASSED, Failed, Passed, Reason, Unknown, Verdict
from keepalive_py.probing import Engine, Subscription
from keepalive_py.probing.subscriptions import OnVerdict, Probes
from keepalive_py.testing.spellings import choose

__all__ = ["ScriptedProbes", "Verdicts", "as_verdict"]

# The reasons that are faults of this host. They say nothing about the server, so they give Unknown.
LOCAL_REASONS: Final = (Reason.NO_DESCRIPTORS, Reason.LOCAL_ADDRESS, Reason.LOCAL_ERROR, Reason.BUG)

# Virtual server, real server and index of the check. It stays the same over a reload.
CheckName = tuple[str, str, int]


def as_verdict(result: Verdict | Reason | str) -> Verdict:
    """Return the verdict for "passed", a Reason or its value: Failed, or Unknown for an error of this host.

    Raises ValueError for another string.
    """
    if isinstance(result, (Passed, Failed, Unknown)):
        return result
    name = choose("result", result, ("passed", *(known.value for known in Reason)))
    if name == "passed":
        return PASSED
    reason = Reason(name)
    return Unknown(reason) if reason in LOCAL_REASONS else Failed(reason)


def name_of(checker: CheckerState) -> CheckName:
    server = checker.server
    service = None if server is None else server.service
    if server is None or service is None:
        return ("", "", 0)  # the check has been removed
    return service_name(service.vs), rs_name(service.vs, server.rs.endpoint), server.checkers.index(checker)


@dataclass
class Verdicts:
    """The results that the test has set, by check.

    Each run takes the next result from `queued`. Once that is empty, the last one (`lasting`) repeats. A
    check without results passes.
    """

    lasting: dict[CheckName, Verdict] = field(default_factory=dict)
    queued: dict[CheckName, deque[Verdict]] = field(default_factory=dict)

    def set_results(self, checkers: Iterable[CheckerState], *results: Verdict | Reason | str) -> None:
        """Replace the queued results of these checks."""
        verdicts = [as_verdict(result) for result in results]
        if not verdicts:
            raise ValueError("no result")
        for checker in checkers:
            self.queued[name_of(checker)] = deque(verdicts)

    def next_verdict(self, checker: CheckerState) -> Verdict:
        name = name_of(checker)
        queue = self.queued.get(name)
        if queue:
            self.lasting[name] = queue.popleft()
        return self.lasting.get(name, PASSED)

    def probe(self, checker: CheckerState) -> Callable[..., Probe]:
        def scripted_probe(*_: Any) -> Probe:
            return self.next_verdict(checker)
            yield  # never reached; it makes this function a generator, as the engine requires

        return scripted_probe


class ScriptedProbes(Probes):
    """Subscriptions whose probes return the verdicts of the test."""

    def __init__(
        self, engine: Engine, registry: Mapping[str, Checker], on_verdict: OnVerdict, verdicts: Verdicts
    ) -> None:
        super().__init__(engine, registry, on_verdict)
        self.verdicts = verdicts

    def subscribe(self, checker: CheckerState, first_in: float) -> Subscription:
        subscription = super().subscribe(checker, first_in)
        job = subscription.job
        assert job is not None
        # Replace the real probe. `child=False` says that it starts no process, even for a MISC_CHECK.
        job.checker = dataclasses.replace(job.checker, probe=self.verdicts.probe(checker), child=False)
        return subscription
