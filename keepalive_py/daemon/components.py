"""The components of the daemon as an ordered list. Those that not every node needs are in
`balancer.assembly` and `features`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.control.event_log import EventLog
from keepalive_py.daemon.auto_priority import AutoPriority
from keepalive_py.daemon.reload.reload_time import ReloadTimeFile
from keepalive_py.node.component import Node
from keepalive_py.notify.notifier import Notifier
from keepalive_py.probing.children import Launcher
from keepalive_py.problem import Problem, Severity
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.vrrp.component import VrrpComponent, VrrpOptions

if TYPE_CHECKING:
    from keepalive_py.health.events import Event

__all__ = ["Components", "create_components"]

C = TypeVar("C", bound=Component)


class Components:
    """Calls each component in turn. An exception of one is logged and does not reach the others."""

    def __init__(self) -> None:
        self._components: list[Component] = []
        self._add_late: Callable[[], None] | None = None
        self._is_needed: Callable[[Config], bool] = lambda config: False
        self._config: Config | None = None  # that the components run with
        self._completing = asyncio.Lock()

    def add(self, *components: Component) -> None:
        self._components += components

    def insert(self, *components: Component, before: Component) -> None:
        """A round of calls that has begun does not include them."""
        place = self._components.index(before)
        self._components = [*self._components[:place], *components, *self._components[place:]]

    def add_late(self, add: Callable[[], None], is_needed: Callable[[Config], bool]) -> None:
        """Call `add`, which inserts more components, for the first configuration that needs them or the first
        reader of the status."""
        self._add_late, self._is_needed = add, is_needed

    async def complete(self) -> None:
        """Add the late components, and bring them to the state of the others. Raises ImportError."""
        async with self._completing:
            if self._add_late is None:
                return
            known = list(self)
            self._add_late()
            self._add_late = None
            if self._config is not None:
                late = self.without(known)
                await late.prepare(self._config)
                await late.configure(self._config)

    def without(self, known: Sequence[Component]) -> Components:
        others = Components()
        others.add(*(each for each in self if each not in known))
        return others

    async def refresh(self) -> None:
        """Get ready for `status` and `problems`."""
        await self.complete()
        for component in self:
            with log.guard(component.name):
                await component.refresh()

    def __iter__(self) -> Iterator[Component]:
        return iter(self._components)

    def get(self, kind: type[C]) -> C:
        """Return the component of this class. Raises StopIteration."""
        return next(component for component in self if isinstance(component, kind))

    async def prepare(self, config: Config) -> None:
        if self._completing.locked() or (self._add_late is not None and self._is_needed(config)):
            await self.complete()
        for component in self:
            with log.guard(component.name):
                await component.prepare(config)

    async def configure(self, config: Config) -> None:
        self._config = config
        for component in self:
            with log.guard(component.name):
                await component.configure(config)

    def on_events(self, events: Sequence[Event]) -> None:
        """Pass the events one by one: an exception must not lose the notifications for the others.

        Without events the table alone has changed."""
        listeners = [each for each in self if type(each).on_events is not Component.on_events]
        batches: list[tuple[Event, ...]] = [(event,) for event in events]
        for batch in batches or [()]:
            for component in listeners:
                with log.guard(component.name):
                    component.on_events(batch)

    def status(self) -> dict[str, Mapping[str, Any]]:
        """Return the status of each component by its name; {} if it failed."""
        status: dict[str, Mapping[str, Any]] = {}
        for component in self:
            status[component.name] = {}
            with log.guard(component.name):
                status[component.name] = component.status()
        return status

    def problems(self) -> list[Problem]:
        """Return the problems of all components, the critical ones first."""
        problems: list[Problem] = []
        for component in self:
            own = [Problem("internal_error", "its state is unknown", component.name, remedy="see the log")]
            with log.guard(component.name):
                own = list(component.problems())
            problems += own
        return sorted(problems, key=lambda problem: problem.severity is not Severity.CRITICAL)

    async def release(self, *, keep_table: bool) -> None:
        """Release in reverse order: the control API goes first, so that no request arrives during the
        stop."""
        for component in reversed(self._components):
            with log.guard(component.name):
                await component.release(keep_table=keep_table)

    async def close(self, *, keep_table: bool) -> None:
        """Close in order: notifications and webhooks go last, because the others still cause some."""
        for component in self:
            with log.guard(component.name):
                await component.close(keep_table=keep_table)


def create_components(
    event_log: EventLog,
    launcher: Launcher,
    notifier: Notifier,
    state: StateDirectory,
    request_reload: Callable[[], None],
    vrrp_options: VrrpOptions,
) -> list[Component]:
    """Return the components that every node has, in the order in which they start."""
    node = Node(state)
    vrrp = VrrpComponent(event_log, notifier, launcher, vrrp_options, node)
    node.holders.append(vrrp)
    return [
        node,
        vrrp,
        ReloadTimeFile(request_reload),
        AutoPriority(),
        # After all that cause events: its scripts and mails are the last to end.
        notifier,
    ]
