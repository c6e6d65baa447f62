"""Overrides that apply on all nodes: `keepalive-ctl drain SERVER` on one of them.

The key is `overrides/SERVER` or `overrides/SERVER@SERVICE`, as `keepalive-ctl overrides --json` names them.
The value is JSON: `action` (drain, disable, weight), and if needed `weight`, `by`, `by_team`, `reason`,
`created_at` and `expires_at` (Unix time).
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Final, Protocol

from keepalive_py.cluster.etcd import Item
from keepalive_py.cluster.keys import Keys
from keepalive_py.cluster.ledger import DELETED_BY, Change, Ledger
from keepalive_py.health.override import Key, Override, Overrides, from_json
from keepalive_py.system.stored import Format, Json

__all__ = ["OVERRIDES", "ClusterOverrides", "OverrideTable"]

OVERRIDES: Final = "overrides/"  # prefix of the keys
VALUE: Final = Format(OVERRIDES, 1)
UNKNOWN_AUTHOR: Final = "the cluster"


class OverrideTable(Protocol):
    """The overrides of this node, which it saves for a restart."""

    overrides: Overrides

    async def put(self, *overrides: Override) -> bool: ...
    async def delete(self, keys: Iterable[Key], by: str) -> list[Override]: ...


class ClusterOverrides:
    """Applies the keys to the overrides of this node, and writes those of its operators."""

    def __init__(self, table: OverrideTable) -> None:
        self.keys = Keys(VALUE, parse_override)
        self._table = table

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        present = self._table.overrides.by_key
        wanted: dict[Key, Override] = {}
        deleted: dict[str, list[Key]] = {}
        if is_complete:
            self.keys.unreadable.clear()
        for name, item in items.items():
            value = self.keys.read(name, item.value)
            if isinstance(value, Override) and value.is_active(time.time()):
                wanted[value.key] = value
            elif name not in self.keys.unreadable:
                deleted.setdefault(value if isinstance(value, str) else UNKNOWN_AUTHOR, []).append(
                    key_of(name)
                )
        if is_complete:
            known = set(map(key_of, items))
            deleted.setdefault(UNKNOWN_AUTHOR, []).extend(key for key in present if key not in known)
        changed = [override for key, override in wanted.items() if _replaces(override, present.get(key))]
        if changed:
            await self._table.put(*changed)
        for author, keys in deleted.items():
            if shared := [key for key in keys if key in present and present[key].cluster]:
                await self._table.delete(shared, author)

    def remember(self, ledger: Ledger, restored: Mapping[str, Item], seen_at: float) -> None:
        """Tell the ledger what this node knew at `seen_at` without a record. `restored` are all keys."""
        for key, override in self._table.overrides.by_key.items():
            if override.cluster:
                ledger.remember(OVERRIDES + name_of(key), format_override(override))
        for name in restored:
            if name.startswith(OVERRIDES):
                ledger.remember_end(name, restored, seen_at)

    async def put(self, ledger: Ledger, overrides: Iterable[Override]) -> None:
        """Raises EtcdError."""
        for override in overrides:
            await _set(ledger, override.key, Change(format_override(override), override.created_at))

    async def delete(self, ledger: Ledger, keys: Iterable[Key], by: str) -> None:
        """Raises EtcdError."""
        for key in keys:
            await _set(ledger, key, Change(None, round(time.time(), 3), by))


def _replaces(shared: Override, present: Override | None) -> bool:
    """The node that has accepted a team's override does not know what an operator has set on this one."""
    if present is not None and not present.cluster and shared.by_team:
        return not present.is_locked_for_team(shared.by)
    return present != shared


async def _set(ledger: Ledger, key: Key, change: Change) -> None:
    await ledger.change(OVERRIDES + name_of(key), lambda _: change)


def name_of(key: Key) -> str:
    service, server = key
    return f"{server}@{service}" if service else server


def key_of(name: str) -> Key:
    server, _, service = name.partition("@")
    return service, server


def format_override(override: Override) -> str:
    value = override.as_json()
    return VALUE.encode({name: value[name] for name in value if name not in ("service", "server", "cluster")})


def parse_override(name: str, value: Json) -> Override | str:
    """Return the override, or the operator who deletes it. Raises ValueError."""
    if DELETED_BY in value:
        return str(value[DELETED_BY])
    service, server = key_of(name)
    override = from_json({**value, "service": service, "server": server, "cluster": True})
    if override is None:
        raise ValueError("not an override")
    return override
