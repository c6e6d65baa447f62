"""Save, in the state directory, which registered servers have lost their lease.

For each pool the file lists the servers that are kept nevertheless, and when others were removed.
`pools.expiries` has the rules.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from keepalive_py.pools.expiries import ExpiredServers
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["read_expiries", "write_expiries"]

EXPIRIES: Final = Format("registered_lapses.json", 1)


def read_expiries(state: StateDirectory) -> dict[str, ExpiredServers]:
    return state.load(EXPIRIES, _parse_expiries) or {}


def write_expiries(state: StateDirectory, pools: Mapping[str, ExpiredServers]) -> bool:
    value = {
        pool: {"kept": list(expiries.kept), "removed": expiries.removed} for pool, expiries in pools.items()
    }
    return state.save(EXPIRIES, {"pools": value})


def _parse_expiries(saved: Json) -> dict[str, ExpiredServers]:
    pools = {}
    for pool, value in saved["pools"].items():
        kept = {typed(name, str): None for name in value["kept"]}
        removed = {name: float(at) for name, at in value["removed"].items()}
        pools[pool] = ExpiredServers(kept, removed)
    return pools
