"""The daemon's D-Bus component: it publishes the VRRP instances and their states on the bus."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.reasons import Reason, ReasonKind, reasons_of
from keepalive_py.net import Family
from keepalive_py.problem import Problem
from keepalive_py.system import late_imports, log
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.component import VrrpComponent

if TYPE_CHECKING:
    from keepalive_py.dbus.service import BusService


class DbusComponent(Component):
    """The component that starts, updates and stops `dbus.service.BusService`.

    `actions` are the methods of the daemon's object on the bus, by name.
    """

    name: ClassVar[str] = "dbus"

    def __init__(self, vrrp: VrrpComponent, actions: Mapping[str, Callable[[], None]]) -> None:
        self._vrrp = vrrp
        self._actions = actions
        self._service: BusService | None = None
        # True if `prepare` has kept the existing connection to the bus. `configure` then reports a reload on
        # the bus.
        self._is_reloading = False
        # The problem to report if the optional D-Bus library is not installed.
        self._missing: Problem | None = None
        vrrp.observers.append(self._on_vrrp)

    async def review_reload(self, config: Config) -> list[Reason]:
        """Require a restart if the reload enables D-Bus, but no further code can be imported.

        The library is optional, so it is imported only when D-Bus is enabled. That fails once the program's
        files have been replaced (`system.late_imports`).
        """
        if not config.global_defs.enable_dbus or self._service is not None:
            return []
        return reasons_of(ReasonKind.NEEDS_RESTART, late_imports.find_blocker())

    async def prepare(self, config: Config) -> None:
        defs = config.global_defs
        name = defs.dbus_service_name if defs.enable_dbus and config.vrrp_instances else None
        self._is_reloading = self._service is not None and self._service.name == name
        if not self._is_reloading:
            await self.close(keep_table=True)  # leaves the bus; the argument has no effect here
            self._missing = None
            self._service = self._start(name) if name else None
        if self._service is not None:
            self._service.use_instances(
                (
                    instance.name,
                    instance.interface or defs.dbus_no_interface_name,
                    instance.virtual_router_id,
                    6 if instance.family is Family.INET6 else 4,
                )
                for instance in config.vrrp_instances.values()
            )
            if not self._is_reloading:
                self._on_instances(self._vrrp.status().get("instances", ()))

    def _start(self, name: str) -> BusService | None:
        try:
            from keepalive_py.dbus.service import BusService
        except ImportError as error:
            remedy = f"run `{shlex.quote(sys.executable)} -m pip install 'dbus-fast>=5.2'`, and reload"
            self._missing = Problem("dbus_unavailable", "D-Bus needs dbus-fast", name, str(error), remedy)
            log.condition("dbus_unavailable", str(self._missing))
            return None
        return BusService(name, self._actions, self._vrrp.send_gratuitous)

    async def configure(self, config: Config) -> None:
        if self._service is not None and self._is_reloading:
            self._service.vrrp.reloaded()

    def problems(self) -> Iterator[Problem]:
        if self._missing is not None:
            yield self._missing

    async def close(self, *, keep_table: bool) -> None:
        service = self._service
        self._service = None
        if service is not None:
            await service.close()

    def _on_vrrp(self, message: object) -> None:
        if isinstance(message, messages.StateChanged) and self._service is not None:
            self._service.on_state(message.instance, message.state)
        # An instance that keeps its state reports no change, so its state is taken from the full status.
        elif isinstance(message, messages.Status):
            self._on_instances(message.instances.values())

    def _on_instances(self, instances: Iterable[Mapping[str, Any]]) -> None:
        if self._service is not None:
            for status in instances:
                self._service.on_state(status["instance"], status["state"])
