"""Follows the real servers whose override has ended, until their checks have passed.

The other nodes need that for two things. The guard of the last server waits for a server that is `returning`.
And `undrain --wait` begins a `Wait` on each node, which counts only the runs of checks that begin after it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, ClassVar, Final

from keepalive_py.cluster.ends import End
from keepalive_py.cluster.membership import Membership
from keepalive_py.cluster.nodes import MAX_LISTED
from keepalive_py.cluster.peers import listed_name
from keepalive_py.component import Component
from keepalive_py.control.http.errors import ApiError
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.overrides.targets import Targets
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.history import SIZE
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.health.verdict import Passed
from keepalive_py.system import clocks
from keepalive_py.system.tasks import cancel_and_wait, start_loop

__all__ = ["RETURN_TIME", "Returns"]

RETURN_TIME: Final = 30.0  # seconds for which an override has "just" ended
POLL_INTERVAL: Final = 0.2  # seconds
WAIT_SLACK: Final = 30.0  # seconds for which a wait outlasts its caller's deadline
MAX_WAITS: Final = 256
MAX_NAMED: Final = 5  # servers of one service, and services with notes for other nodes
OTHER_SERVICES: Final = ""  # stands for those beyond MAX_LISTED

Json = dict[str, Any]
Lines = dict[str, list[str]]  # by service


@dataclass(slots=True)
class Wait:
    """The servers of one end on this node. `since` is on the clock of the checks."""

    since: float
    ends_at: float
    is_shared: bool
    services: dict[str, ServiceState]
    pending: list[tuple[ServiceState, ServerState]]
    awaited: Lines = field(default_factory=dict)
    notes: Lines = field(default_factory=dict)

    def as_json(self) -> Json:
        awaited = dict(islice(self.awaited.items(), MAX_LISTED))
        if len(self.awaited) > MAX_LISTED:
            awaited[OTHER_SERVICES] = ["servers of further services have not passed their checks"]
        return {"awaited": awaited, "notes": dict(islice(self.notes.items(), MAX_NAMED))}


class Returns(Component):
    """`on_change` has this node's state published again."""

    name: ClassVar[str] = "returning servers"

    def __init__(self, balancer: LoadBalancer, on_change: Callable[[], None]) -> None:
        self._balancer = balancer
        self._on_change = on_change
        self._returning: dict[ServerState, ServiceState] = {}
        self._waits: dict[str, Wait] = {}
        self._task: asyncio.Task[None] | None = None
        balancer.on_return = self._follow

    def describe(self) -> Json:
        """Return the fields for this node's state in etcd."""
        self._forget_old_waits()
        returning = islice(self._returning.items(), MAX_LISTED)
        return {
            "returning": [listed_name(service, server) for server, service in returning],
            "waits": {name: wait.as_json() for name, wait in self._waits.items() if wait.is_shared},
        }

    def begin(self, end: End, *, is_shared: bool) -> None:
        """Check the servers of an end, if its caller waits for that."""
        if end.id in self._waits or clocks.now() >= end.wait_until + WAIT_SLACK:
            return
        self._forget_old_waits()
        if len(self._waits) >= MAX_WAITS:
            del self._waits[min(self._waits, key=lambda name: bool(self._waits[name].pending))]
        targets = Targets.of(self._balancer, end)
        found = {name: targets.servers(end.service, name) for name in end.servers}
        pending = list(dict.fromkeys(pair for pairs in found.values() for pair in pairs))
        services = {vs_name(service.vs): service for service, _ in pending}
        wait = Wait(self._balancer.engine.clock(), end.wait_until + WAIT_SLACK, is_shared, services, pending)
        for name in (name for name, pairs in found.items() if not pairs):
            _add_line(wait.notes, OTHER_SERVICES, f"{name} is in no pool")
        self._waits[end.id] = wait
        self._look_at(wait)
        self._start()

    def progress(self, name: str, membership: Membership | None) -> Json:
        """Return what a wait still awaits on the nodes that get clients, and notes about the rest."""
        wait = self._waits.get(name)
        if wait is None:
            hint = "the daemon has restarted, or the time is over: repeat the command"
            raise ApiError(404, "not-found", "the daemon does not know this wait", hint)
        if membership is None or not wait.is_shared:
            return {"awaited": _lines(wait.awaited), "notes": _lines(wait.notes)}
        if membership.etcd_error:
            return {"awaited": ["etcd does not tell about the other nodes"], "notes": []}
        peers = membership.peers()
        everybody = {membership.node, *(peer.name for peer in peers)}
        # While no node has a server for a service, none may announce it. Then the clients can come to any.
        receivers = {label: membership.receivers(each) or everybody for label, each in wait.services.items()}

        def services_of(node: str) -> set[str]:
            return {label for label, names in receivers.items() if node in names}

        awaited = _lines(wait.awaited, services_of(membership.node), membership.node)
        notes = own_notes = _lines(wait.notes)
        for peer in peers:
            labels = services_of(peer.name)
            published = peer.state.get("waits", {}).get(name)
            if labels and published is None:
                awaited.append(f"not confirmed by {peer.name}")
            elif labels:
                awaited += _lines(published["awaited"], {*labels, OTHER_SERVICES}, peer.name)
                others = (line for line in _lines(published["notes"], labels) if line not in own_notes)
                notes = [*notes, *(f"on {peer.name}, {line}" for line in others)]
        missing = membership.missing_receivers(wait.services.values()) if wait.services else ()
        notes = [*(f"not verified on {name}, which is missing" for name in missing), *notes]
        return {"awaited": awaited, "notes": notes}

    def _follow(self, service: ServiceState, server: ServerState) -> None:
        if server.awaited or not server.alive:
            self._returning[server] = service
            self._start()

    def _start(self) -> None:
        self._on_change()
        if self._task is None or self._task.done():
            self._task = start_loop(self._watch, self.name)

    async def _watch(self) -> None:
        while self._returning or any(wait.pending for wait in self._waits.values()):
            await asyncio.sleep(POLL_INTERVAL)
            before = self.describe()
            oldest = self._balancer.engine.clock() - RETURN_TIME
            self._returning = {
                server: service
                for server, service in self._returning.items()
                if server.returned_at > oldest and (server.awaited or not server.alive)
            }
            for server in self._returning:
                for checker in filter(_is_within_round, server.checkers):
                    self._run_now(checker)
            for wait in self._waits.values():
                self._look_at(wait)
            if self.describe() != before:
                self._on_change()

    def _forget_old_waits(self) -> None:
        now = clocks.now()
        self._waits = {name: wait for name, wait in self._waits.items() if now < wait.ends_at}

    def _look_at(self, wait: Wait) -> None:
        servers, wait.pending, wait.awaited = wait.pending, [], {}
        for service, server in servers:
            label = vs_name(service.vs)
            name = f"{server.rs.endpoint} of {label}"
            if why := _why_not_awaited(service, server):
                _add_line(wait.notes, label, f"{name} {why}")
            elif why := self._why_awaited(server, wait.since):
                _add_line(wait.awaited, label, f"{name}: {why}")
                wait.pending.append((service, server))
            elif not server.is_usable:
                _add_line(wait.notes, label, f"{name} has passed its checks, but gets no clients")

    def _why_awaited(self, server: ServerState, since: float) -> str:
        reasons = [self._why_not_passed(checker, since) for checker in server.checkers]
        if server.rs.checks_left_out or server.rs.unproven:
            return "a check cannot run"
        return next(filter(None, reasons), "a check is repeated" if server.awaited else "")

    def _why_not_passed(self, checker: CheckerState, since: float) -> str:
        """Also start the check, until it has failed or has passed for each of its parts, such as a `url`.
        Further runs, for retries and `rise`, keep their intervals."""
        kind = checker.config.KIND
        if checker.is_probed:
            runs = checker.history.runs() if checker.history else ()
            results = [run.passed for run in runs if run.ended - (run.took or 0.0) >= since]
            parts = min(len(getattr(checker.config, "urls", ())) or 1, SIZE)
            if not all(results[-parts:]):
                return f"{kind} fails"
            if len(results) < parts or _is_within_round(checker):
                self._run_now(checker)
                return f"{kind} has not passed yet"
        return "" if checker.up else f"{kind} is still down"

    def _run_now(self, checker: CheckerState) -> None:
        if subscription := self._balancer.probes.subscriptions.get(checker):
            self._balancer.engine.run_now(subscription)

    async def release(self, *, keep_table: bool) -> None:
        if self._task is not None:
            await cancel_and_wait([self._task])


def _is_within_round(checker: CheckerState) -> bool:
    """Tell whether a check that is down has passed a part, and needs further runs for its verdict."""
    return not checker.up and isinstance(checker.last, Passed) and checker.last.partial


def _why_not_awaited(service: ServiceState, server: ServerState) -> str:
    if server.service is None or server.rs.is_leaving:
        return "is removed"
    if server.override is not None and server.override.strictness:
        return f"is kept out by another override ({server.override.action_text()} by {server.override.by})"
    if not server.rs.weight and server.override is None:
        return "has weight 0 in the file"
    if service.suspended:
        return "is not checked, because of ha_suspend"
    return "" if server.checkers or server.rs.checks_left_out else "has no check"


def _add_line(lines: Lines, service: str, line: str) -> None:
    present = lines.setdefault(service, [])
    if len(present) <= MAX_NAMED:
        present.append(line if len(present) < MAX_NAMED else f"further servers of {service or 'the command'}")


def _lines(
    lines: Mapping[str, list[str]], services: Collection[str] | None = None, node: str = ""
) -> list[str]:
    selected = (
        line for label, each in lines.items() if services is None or label in services for line in each
    )
    return [f"on {node}, {line}" if node else line for line in selected]
