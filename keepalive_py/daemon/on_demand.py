"""Features whose code is imported when a configuration first asks for them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.daemon.components import Components
from keepalive_py.daemon.options import Options
from keepalive_py.problem import Problem
from keepalive_py.vrrp.component import VrrpComponent

if TYPE_CHECKING:
    from keepalive_py.daemon.status.context import SnapshotContext
    from keepalive_py.health.events import Event


class OnDemand(Component):
    """Stands for the component that `create` returns."""

    feature: Component | None = None

    def create(self, config: Config) -> Component | None:
        """Return None if `config` does not use the feature."""
        raise NotImplementedError

    async def prepare(self, config: Config) -> None:
        self.feature = self.feature or self.create(config)
        if self.feature is not None:
            await self.feature.prepare(config)

    async def configure(self, config: Config) -> None:
        if self.feature is not None:
            await self.feature.configure(config)

    def problems(self) -> Iterable[Problem]:
        return () if self.feature is None else self.feature.problems()

    async def close(self, *, keep_table: bool) -> None:
        if self.feature is not None:
            await self.feature.close(keep_table=keep_table)


class Snmp(OnDemand):
    name: ClassVar[str] = "snmp"

    def __init__(self, context: Callable[[], SnapshotContext], options: Options) -> None:
        self._context, self._options = context, options

    def create(self, config: Config) -> Component | None:
        if not (self._options.snmp or config.global_defs.snmp_parts()):
            return None
        from keepalive_py.daemon.mibs.component import SnmpComponent

        return SnmpComponent(self._context(), self._options)

    def on_events(self, events: Sequence[Event]) -> None:
        if self.feature is not None:
            self.feature.on_events(events)


class Dbus(OnDemand):
    """`actions` are the methods of the daemon's object, by name."""

    name: ClassVar[str] = "dbus"

    def __init__(self, components: Components, actions: Mapping[str, Callable[[], None]]) -> None:
        self._components, self._actions = components, actions

    def create(self, config: Config) -> Component | None:
        if not config.global_defs.enable_dbus:
            return None
        from keepalive_py.daemon.dbus_component import DbusComponent

        return DbusComponent(self._components.get(VrrpComponent), self._actions)
