"""Keeps one subscription of the engine for each check of the configuration.

The daemon calls `Probes.configure` with its services. The *phase* of a check is the offset of its runs within
the interval, which spreads the checks over time. A server is *joining* from when it enters a pool, or returns
to it, until its check passes.

A *pool* is a source of discovered servers, such as a `dns_pool`. A `checker` is a `CheckerState`: one check
of one server. A `Checker` in the `registry` describes a kind of check, such as TCP_CHECK.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b
from types import MethodType
from typing import Final

from keepalive_py.checkers.operations import Checker
from keepalive_py.config.blocks.real_server import Departure
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.messages.names import rs_name, vs_label, vs_name
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.health.verdict import Passed, Verdict
from keepalive_py.probing.engine import Engine
from keepalive_py.probing.jobs import Subscription
from keepalive_py.text import encode_text

__all__ = ["OnVerdict", "Probes", "phase"]

START_DELAY: Final = 1.0  # seconds from a start or reload to the warmup (as in keepalived)
JOIN_WARMUP: Final = 0.2  # seconds; the longest warmup of a joining server, or of an edited failing check
MIN_JOIN_INTERVAL: Final = 1.0  # seconds; the shortest interval between failing checks of a joining server

# (check, verdict, started, ended) -> seconds until the next run.
OnVerdict = Callable[[CheckerState, Verdict, float, float], float]


class Probes:
    """The engine's subscriptions, one for each scheduled health check.

    `configure` adds and changes subscriptions, and `forget_removed` ends them. At a start, the daemon sets
    `remembered` to the due times of the previous process, so that each check keeps its phase.
    """

    def __init__(self, engine: Engine, registry: Mapping[str, Checker], on_verdict: OnVerdict) -> None:
        self.engine = engine
        self.registry = registry
        self.on_verdict = on_verdict
        self.subscriptions: dict[CheckerState, Subscription] = {}
        self.remembered: dict[CheckerState, float] = {}
        self._departing: set[CheckerState] = set()  # the checks of servers that have left their pool
        self._joined_at: dict[CheckerState, float] = {}  # for the checks of joining servers: since when

    def configure(self, services: Iterable[ServiceState]) -> list[CheckerState]:
        """Subscribe to the checks of `services`; unchanged ones continue. Returns the checks without a
        probe, which are driven by events."""
        driven_by_events: list[CheckerState] = []
        for service in services:
            for server in service.servers:
                for index, checker in enumerate(server.checkers):
                    if self.registry[checker.config.KIND].probe is None:
                        driven_by_events.append(checker)
                    else:
                        self._configure_check(service, checker, server, index)
        return driven_by_events

    def _configure_check(
        self, service: ServiceState, checker: CheckerState, server: ServerState, index: int
    ) -> None:
        subscription = self.subscriptions.get(checker)
        has_returned = self._note_departure(checker, server)
        is_new_in_pool = subscription is None and server.rs.source  # only servers of pools have a source
        if has_returned or (is_new_in_pool and not checker.up):
            self._joined_at[checker] = self.engine.clock()
        if subscription is not None and has_returned:
            # Subscribe anew, so that the server is checked soon. Its last verdict may be about the server's
            # process before a restart, or about another pod that had this address.
            self.engine.remove(subscription)
            subscription = None
        if subscription is None:
            subscription = self.subscribe(checker, self._first_delay(checker, server, index))
        elif subscription.check != checker.config:
            # A changed check keeps its phase, or runs earlier if its interval is shorter now.
            seconds_left = max(0.0, subscription.due - self.engine.clock())
            self.engine.remove(subscription)
            subscription = self.subscribe(checker, min(seconds_left, checker.config.delay_loop))
        elif subscription.suspended:  # it is suspended again below if `ha_suspend` still applies
            self.engine.resume(subscription, first_in=START_DELAY)
        self.subscriptions[checker] = subscription
        if service.suspended and not subscription.suspended:
            self.engine.suspend(subscription)

    def _note_departure(self, checker: CheckerState, server: ServerState) -> bool:
        """Remember whether the server is leaving its pool, and return whether it has just returned."""
        if server.rs.departure is not Departure.NONE:
            self._departing.add(checker)
            return False
        has_returned = checker in self._departing
        self._departing.discard(checker)
        return has_returned

    def subscribe(self, checker: CheckerState, first_in: float) -> Subscription:
        on_verdict = self._on_verdict_of_joining if checker in self._joined_at else self.on_verdict
        report = MethodType(on_verdict, checker)  # works like `partial`, in a third of the memory
        # A check that runs a child process counts against its virtual server's limit of such processes.
        owner = ""
        if self.registry[checker.config.KIND].child and checker.server and checker.server.service:
            owner = vs_label(checker.server.service.vs)
        return self.engine.add(checker.config, report, first_in=first_in, owner=owner)

    def _on_verdict_of_joining(
        self, checker: CheckerState, verdict: Verdict, started: float, ended: float
    ) -> float:
        """Report a verdict, and shorten the interval while a joining server is not up yet.

        A server often registers a moment before it listens, and would then be unused for a whole interval.
        The delay is the time since it joined, so the intervals double (1, 1, 2, 4 s) until they reach
        `delay_loop`.
        """
        delay = self.on_verdict(checker, verdict, started, ended)
        if checker.up and isinstance(verdict, Passed):
            self._joined_at.pop(checker, None)
        joined_at = self._joined_at.get(checker)
        if joined_at is None or checker.up:
            return delay
        return min(delay, max(MIN_JOIN_INTERVAL, ended - joined_at))

    def _first_delay(self, checker: CheckerState, server: ServerState, index: int) -> float:
        """Return the seconds until the first run of a new check."""
        config = checker.config
        due = self.remembered.pop(checker, None)
        if checker in server.awaited:  # the server gets no clients until then
            return 0.0
        if due is not None:
            return (due - self.engine.clock()) % config.delay_loop
        sharing_key = self.registry[config.KIND].sharing_key  # checks with equal keys share one probe
        if sharing_key is not None:
            identity = repr(sharing_key(config))
        else:
            assert server.service is not None
            vs = server.service.vs
            identity = f"{vs_name(vs)} {rs_name(vs, server.rs.endpoint)} {index}"
        # `replaces_failing`: the check replaces a failing one, and the server stays down until it has run.
        if checker in self._joined_at or checker.replaces_failing:
            return phase(identity, min(config.warmup, JOIN_WARMUP))
        return START_DELAY + phase(identity, config.warmup)

    def check_now(self, server: ServerState) -> None:
        """Run the checks of a server at once, because it is about to get clients."""
        for checker in server.checkers:
            if subscription := self.subscriptions.get(checker):
                self.engine.run_now(subscription)

    def next_run(self, checker: CheckerState) -> float | None:
        """Return when the check is due on the engine's clock, None if it is not probed."""
        subscription = self.subscriptions.get(checker)
        return None if subscription is None or subscription.suspended else subscription.due

    def find_overdue(self) -> list[CheckerState]:
        """Return the checks that have had no verdict for three intervals, because their run does not end."""
        now = self.engine.clock()
        return [
            checker for checker, subscription in self.subscriptions.items() if subscription.is_overdue(now)
        ]

    def forget_removed(self, among: Iterable[CheckerState] | None = None) -> None:
        """End the subscriptions of checks that a reload or a pool has removed.

        `among` limits the search to these checks. With None, all subscriptions are examined.
        """
        candidates = list(self.subscriptions) if among is None else among
        for checker in candidates:
            if checker.is_removed and checker in self.subscriptions:
                self.engine.remove(self.subscriptions.pop(checker))
                self._departing.discard(checker)
                self._joined_at.pop(checker, None)

    def suspend(self, service: ServiceState) -> None:
        """Suspend or resume the checks of a service, as its ha_suspend state says."""
        for checker in service.checkers():
            subscription = self.subscriptions.get(checker)
            if subscription is None:
                continue
            if service.suspended:
                self.engine.suspend(subscription)
            else:
                self.engine.resume(subscription)


def phase(identity: str, warmup: float) -> float:
    """Return seconds in [0, warmup), always the same for one identity.

    keepalived draws a random number. A hash spreads as well, and a check keeps its phase over reloads and
    restarts. Checks that share a probe have one identity, so that they are due together.
    """
    digest = blake2b(encode_text(identity), digest_size=6).digest()
    return warmup * int.from_bytes(digest, "big") / (1 << 48)
