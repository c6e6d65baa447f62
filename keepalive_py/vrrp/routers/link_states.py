"""Which links count as up for VRRP."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from keepalive_py.system import log
from keepalive_py.vrrp.actions import InterfaceEvent, InterfaceState, LinkChanged


class LinkStates:
    """Ignores short changes, as `interface_up_down_delays` says. `on_event` is called after a delay."""

    def __init__(self, interfaces: InterfaceState, on_event: Callable[[InterfaceEvent], None]) -> None:
        self._interfaces = interfaces
        self._on_event = on_event
        self._delays: dict[str, tuple[float, float]] = {}  # down and up, by interface
        self._links: dict[str, tuple[bool, float]] = {}  # the state that counts, and when it began to differ
        self._down: set[str] = set()  # as logged

    def log_change(self, interface: str) -> None:
        link = self._interfaces.link(interface)
        is_down = link is None or not link.is_up
        if is_down != (interface in self._down):
            self._down ^= {interface}
            log.info(f"Netlink reports {interface} {'down' if is_down else 'up'}", interface=interface)

    def configure(self, delays: Iterable[tuple[str, float, float]]) -> None:
        self._delays = {interface: (down, up) for interface, down, up in delays}

    def is_up(self, interface: str) -> bool:
        link = self._interfaces.link(interface)
        is_up = link is not None and link.is_up
        delays = self._delays.get(interface)
        if delays is None:
            return is_up
        counted, changed_at = self._links.setdefault(interface, (is_up, 0.0))
        loop = asyncio.get_running_loop()
        now = loop.time()
        if is_up == counted:
            self._links[interface] = counted, 0.0
        elif not changed_at:
            self._links[interface] = counted, now
            loop.call_later(delays[is_up] + 0.001, self._on_event, LinkChanged(interface))
        elif now - changed_at >= delays[is_up]:
            self._links[interface] = is_up, 0.0
        return self._links[interface][0]
