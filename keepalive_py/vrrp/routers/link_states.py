"""Debounce the up and down state of links, as `interface_up_down_delays` configures.

A change of a link with delays takes effect only after it has lasted for its delay, so that a short flap
causes no failover.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from keepalive_py.system import log
from keepalive_py.vrrp.actions import InterfaceEvent, InterfaceState, LinkChanged

TIMER_MARGIN: Final = 0.001  # s, so that the delay has passed when its timer fires


class LinkStates:
    """The debounced state of each link. `on_event` is called when the delay of a change has passed."""

    def __init__(self, interfaces: InterfaceState, on_event: Callable[[InterfaceEvent], None]) -> None:
        self._interfaces = interfaces
        self._on_event = on_event
        self._delays: dict[str, tuple[float, float]] = {}  # seconds for going down and up, by interface
        self._effective: dict[str, bool] = {}  # whether a link with delays counts as up
        self._changed_at: dict[str, float] = {}  # since when its real state differs from that
        self._logged_down: set[str] = set()

    def log_change(self, interface: str) -> None:
        """Log the real state of a link if it is not the one that was logged last."""
        link = self._interfaces.link(interface)
        is_down = link is None or not link.is_up
        if is_down == (interface in self._logged_down):
            return
        if is_down:
            self._logged_down.add(interface)
        else:
            self._logged_down.remove(interface)
        log.info(f"Netlink reports {interface} {'down' if is_down else 'up'}", interface=interface)

    def configure(self, delays: Iterable[tuple[str, float, float]]) -> None:
        self._delays = {interface: (down, up) for interface, down, up in delays}

    def is_up(self, interface: str) -> bool:
        """Return whether the link counts as up.

        This also drives the debouncing. The first call after a change starts the delay, and sets a timer for
        `on_event`. A call after the delay, which that event causes, makes the change effective.
        """
        link = self._interfaces.link(interface)
        is_up = link is not None and link.is_up
        if interface not in self._delays:
            return is_up
        down_delay, up_delay = self._delays[interface]
        delay = up_delay if is_up else down_delay
        loop = asyncio.get_running_loop()
        now = loop.time()
        effective = self._effective.setdefault(interface, is_up)
        if is_up == effective:
            self._changed_at.pop(interface, None)
        elif interface not in self._changed_at:
            self._changed_at[interface] = now
            loop.call_later(delay + TIMER_MARGIN, self._on_event, LinkChanged(interface))
        elif now - self._changed_at[interface] >= delay:
            self._effective[interface] = is_up
            del self._changed_at[interface]
        return self._effective[interface]
