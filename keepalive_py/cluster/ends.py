"""The ends of overrides, as commands that every node repeats for the overrides that only it has.

Each `undrain` or `enable` without `--local` leaves a key `ends/ID`. It stays until no node is missing, so a
node that returns still finds it. An end also asks the nodes to check its servers, if its caller waits.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Final

from keepalive_py.cluster.etcd import EtcdClient, EtcdFull, Item, Write
from keepalive_py.cluster.keys import Keys
from keepalive_py.health.override import Action, as_time
from keepalive_py.printable import printable
from keepalive_py.system import clocks
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["ENDS", "End", "Ends"]

ENDS: Final = "ends/"  # prefix of the keys
VALUE: Final = Format(ENDS, 1)
# Seconds between two sweeps. A node that is live for so long has followed etcd, because its lease is shorter.
SWEEP_INTERVAL: Final = 60.0
MAX_KEPT: Final = 10_000  # for missing nodes, which keep the overrides of older ends
MAX_WRITES: Final = 100  # in one transaction


@dataclass(frozen=True, slots=True, kw_only=True)
class End:
    """A request to end overrides of real servers. Most fields are those of the API; times are Unix times."""

    id: str
    at: float  # later overrides stay
    servers: tuple[str, ...]
    service: str = ""
    reason: str = ""
    prefer: str = Action.DISABLE.value
    created_at: float | None = None
    by: str = ""
    by_token: bool = False
    team_services: tuple[str, ...] | None = None
    # The servers whose drain or disable it has ended in etcd, so that a plain `enable` leaves their weights.
    keeps_weights: tuple[str, ...] = ()
    wait_until: float = 0.0

    @property
    def is_plain(self) -> bool:
        """Whether it names neither a reason nor a single override."""
        return not self.reason and self.created_at is None


def _parse(name: str, value: Json) -> End:
    def texts(field: str) -> tuple[str, ...]:
        return tuple(typed(text, str) for text in typed(value[field], list))

    end = End(
        id=name,
        at=as_time(value["at"]),
        servers=texts("servers"),
        service=typed(value["service"], str),
        reason=typed(value["reason"], str),
        prefer=Action(value["prefer"]).value,
        created_at=None if value["created_at"] is None else as_time(value["created_at"]),
        by=printable(typed(value["by"], str)),
        by_token=typed(value["by_token"], bool),
        keeps_weights=texts("keeps_weights"),
        wait_until=as_time(value["wait_until"]),
    )
    return end if value["team_services"] is None else replace(end, team_services=texts("team_services"))


class Ends:
    """The ends that etcd has. `on_change` gets those that have just arrived."""

    def __init__(
        self,
        client: EtcdClient,
        has_missing_nodes: Callable[[], bool],
        on_change: Callable[[list[End]], None],
    ) -> None:
        self.by_id: dict[str, End] = {}
        self.keys = Keys(VALUE, _parse)
        self._client = client
        self._has_missing_nodes = has_missing_nodes
        self._on_change = on_change

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        if is_complete:
            self.by_id.clear()
            self.keys.clear()
        for name, item in items.items():
            self.by_id.pop(name, None)
            if end := self.keys.read(name, item.value):
                self.by_id[name] = end
        self._on_change([self.by_id[name] for name in items if name in self.by_id])

    async def put(self, end: End) -> None:
        """Raises EtcdError. A full etcd must still end the cluster's overrides, so that is no error."""
        self.by_id[end.id] = end  # so that a sweep before the watch shows it cannot make it look deleted
        with contextlib.suppress(EtcdFull):
            await self._client.put(ENDS + end.id, VALUE.encode(asdict(end)))

    async def run(self) -> None:
        """Delete the ends that all nodes have seen. Raises EtcdError."""
        while True:
            seen = set() if self._has_missing_nodes() else set(self.by_id)
            await asyncio.sleep(SWEEP_INTERVAL)
            if self._has_missing_nodes():
                seen.clear()
            ends = sorted(self.by_id.values(), key=lambda end: end.at)
            old = [end for end in ends[-MAX_KEPT:] if end.id in seen and end.wait_until < clocks.now()]
            writes = [Write(ENDS + end.id, None) for end in (*ends[:-MAX_KEPT], *old)]
            for first in range(0, len(writes), MAX_WRITES):
                await self._client.commit({}, writes[first : first + MAX_WRITES])
