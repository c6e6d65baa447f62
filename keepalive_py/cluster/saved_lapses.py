"""Save, in the state directory, which registered servers have lost their lease.

For each pool the file lists the servers that are kept nevertheless, and when others were removed.
`pools.lapses` has the rules.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from keepalive_py.pools.lapses import Lapses
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["read_lapses", "write_lapses"]

LAPSES: Final = Format("registered_lapses.json", 1)


def read_lapses(state: StateDirectory) -> dict[str, Lapses]:
    return state.load(LAPSES, _parse_lapses) or {}


def write_lapses(state: StateDirectory, pools: Mapping[str, Lapses]) -> bool:
    value = {pool: {"kept": list(lapses.kept), "removed": lapses.removed} for pool, lapses in pools.items()}
    return state.save(LAPSES, {"pools": value})


def _parse_lapses(saved: Json) -> dict[str, Lapses]:
    pools = {}
    for pool, value in saved["pools"].items():
        kept = {typed(name, str): None for name in value["kept"]}
        removed = {name: float(at) for name, at in value["removed"].items()}
        pools[pool] = Lapses(kept, removed)
    return pools
