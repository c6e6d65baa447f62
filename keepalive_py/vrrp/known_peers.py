"""Remembers which instances have ever heard another node, also across a restart.

A backup sends no adverts, so a master cannot tell a silent peer from none. What it has heard earlier tells
whether a drain of the node may expect a successor.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from keepalive_py.system import disk
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["KnownPeers"]

FILE: Final = Format("vrrp-peers.json", 1)


class KnownPeers:
    """`instances` has the names of the instances that have heard a peer."""

    def __init__(self, state: StateDirectory) -> None:
        self.instances: frozenset[str] = frozenset()
        self._state = state

    async def load(self) -> None:
        """Read the saved names. If the disk does not answer in time, go on without them."""
        loading = self._state.start_load(FILE, _parse)
        if await loading.wait_async():
            self.instances = loading.result() or frozenset()

    def update(self, statuses: Mapping[str, Mapping[str, Any]]) -> None:
        """Take the status of all instances, and forget those that are no longer configured."""
        instances = frozenset(
            name
            for name, status in statuses.items()
            if name in self.instances or status.get("has_heard_peer")
        )
        if instances != self.instances and self._state:
            disk.start(
                self._state.path, partial(self._state.save, FILE, {"instances": sorted(instances)}), key=self
            )
        self.instances = instances


def _parse(saved: Json) -> frozenset[str]:
    return frozenset(typed(name, str) for name in typed(saved["instances"], list))
