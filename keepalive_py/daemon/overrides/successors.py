"""Hands VRRP instances over to another node before their addresses are drained.

A drained instance stays in FAULT even if no other node takes over, and a healthy backup is silent, so a
master cannot tell it from none. So the master first makes *offers*, adverts with priority 0, and goes on
serving. A *successor* is another node whose adverts then show that it is master. Without one the drain is
refused.

Nothing is stored before that, so a request that is refused or cancelled leaves nothing behind. A later
failure of the successor leaves the drain in force, because somebody may be working on this node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.control.http.errors import ApiError
from keepalive_py.daemon.overrides.refusals import abbreviate
from keepalive_py.net import Address
from keepalive_py.node.drains import Drain
from keepalive_py.vrrp.component import InstanceView, VrrpComponent

__all__ = ["Successors"]

POLL_INTERVAL: Final = 0.1  # seconds
# A successor gets this many advert intervals, but within these seconds. Clients of the API wait for 30 s.
INTERVALS: Final = 4
MIN_TIME: Final = 10.0
MAX_TIME: Final = 25.0

Group = Sequence[InstanceView]  # a sync group, or an instance that is in none


class Successors(Component):
    """Knows which other nodes are master. `heard` has the drains for which one has taken over."""

    name: ClassVar[str] = "successors"

    def __init__(self, vrrp: VrrpComponent) -> None:
        self.heard: set[Drain] = set()
        self._vrrp = vrrp

    async def mastered_elsewhere(self) -> list[InstanceView]:
        """Return the instances of which another node is master, or may be."""
        await self._vrrp.refresh()
        others = (view for view in self._vrrp.views() if view.status.get("state") != "MASTER")
        return [view for view in others if view.status.get("other_master") is not False]

    def offering(self, address: Address | None) -> AbstractContextManager[None]:
        """Offer the instances that a drain of this address, or of the node, takes out."""
        return self._vrrp.offering(_names(self._groups(address)))

    async def wait(self, address: Address | None) -> bool:
        """Wait within `offering` until each instance that could serve has a successor. Raises ApiError.

        Return whether any has needed one.
        """
        await self._vrrp.refresh()
        before = {view.name: view for group in self._groups(address) for view in group}
        if not before:
            return False
        interval = max(view.status.get("advert_interval_seconds", 0.0) for view in before.values())
        seconds = min(max(INTERVALS * interval, MIN_TIME), MAX_TIME)
        now = asyncio.get_running_loop().time
        deadline = now() + seconds
        while True:
            # An advert must be new, because its sender may have died. Only with a very long interval does
            # the time run out before the next one, and before the master counts as dead.
            is_late = now() >= deadline
            able = [group for group in self._groups(address) if not any(map(_cannot_serve, group))]
            alone = [
                group
                for group in able
                if not any(_hears_master(view, None if is_late else before.get(view.name)) for view in group)
            ]
            if not alone:
                return bool(able)
            if is_late:
                were_masters = {name for name, view in before.items() if view.status.get("state") == "MASTER"}
                moved = were_masters.intersection(_names(able)).difference(_names(alone))
                raise _no_successor(_names(alone), sorted(moved), seconds)
            await asyncio.sleep(POLL_INTERVAL)
            await self._vrrp.refresh()

    def _groups(self, address: Address | None) -> list[Group]:
        groups: dict[tuple[str, str], list[InstanceView]] = {}
        for view in self._vrrp.views():
            group = view.status.get("group")
            groups.setdefault(("group", group) if group else ("instance", view.name), []).append(view)
        return [
            members
            for members in groups.values()
            if address is None or any(address in view.addresses for view in members)
        ]


def _names(groups: Iterable[Group]) -> list[str]:
    return [view.name for members in groups for view in members]


def _cannot_serve(view: InstanceView) -> bool:
    """The fault "yield" outlasts a drain until the VRRP process has answered, so it proves nothing."""
    return view.is_yielding or bool(view.status.get("faults", {}).keys() - {"yield"})


def _hears_master(view: InstanceView, earlier: InstanceView | None) -> bool:
    """Tell whether another node is master. A backup must have got an advert since the `earlier` view."""
    state = view.status.get("state")
    is_new = earlier is None or state == "INIT" or _adverts(view) > _adverts(earlier)
    return state in ("BACKUP", "INIT") and view.status.get("other_master") is True and is_new


def _adverts(view: InstanceView) -> int:
    """Return the number of received adverts, without offers."""
    counts = view.status.get("statistics", {})
    return int(counts.get("advert_rcvd", 0) - counts.get("pri_zero_rcvd", 0))


def _no_successor(alone: list[str], moved: list[str], seconds: float) -> ApiError:
    text = f"no other node has taken over vrrp_instance {abbreviate(alone)} within {seconds:g} s"
    text += ", so nothing is drained" + (f"; {abbreviate(moved)} has moved to a peer" if moved else "")
    hint = (
        "repair the peer, or first switch over the application that it tracks; `keepalive-ctl vrrp` on the "
        "peer shows why it is not master. On a lone node use --force, which leaves the addresses with nobody"
    )
    return ApiError(409, "no-successor", text, hint, {"instances": alone, "moved": moved})
