"""The registered real servers in the state directory, for templates and for a start without etcd."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from keepalive_py.cluster.decisions.lapses import Lapses
from keepalive_py.net import parse_address
from keepalive_py.sources.registered import Pools
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, parse_each, typed

__all__ = ["read_lapses", "read_registered", "write_lapses", "write_registered"]


class PoolsFormat(Format):
    """Each field is a pool, and earlier releases fail on any other. So the version is the name of an empty
    pool, `format_version N`, which no real one can have."""

    def pop_version(self, value: Json) -> int:
        if not isinstance(value.get(self.marker, []), list):
            return super().pop_version(value)
        name = next((name for name in value if name.startswith(f"{self.marker} ")), f"{self.marker} 1")
        value.pop(name, None)
        return super().pop_version({self.marker: int(name.partition(" ")[2])})


FILE: Final = PoolsFormat("registered.json", 2)
LAPSES: Final = Format("registered_lapses.json", 1)


def read_registered(state: StateDirectory) -> Pools:
    pools = Pools()
    for pool, server in state.load(FILE, _parse) or ():
        pools.setdefault(pool, []).append(server)
    return pools


def write_registered(state: StateDirectory, pools: Mapping[str, Sequence[str]]) -> bool:
    """Write servers that are JSON texts already: to join them is faster than to encode them again."""
    marked, separator = {f"{FILE.marker} {FILE.version}": (), **pools}, ",\n"
    parts = [f"{json.dumps(pool)}: [{separator.join(texts)}]" for pool, texts in marked.items()]
    return state.write(FILE.name, f"{{{', '.join(parts)}}}\n".encode())


def read_lapses(state: StateDirectory) -> dict[str, Lapses]:
    return state.load(LAPSES, _parse_lapses) or {}


def write_lapses(state: StateDirectory, pools: Mapping[str, Lapses]) -> bool:
    value = {pool: {"kept": list(each.kept), "removed": each.removed} for pool, each in pools.items()}
    return state.save(LAPSES, {"pools": value})


def _parse_lapses(saved: Json) -> dict[str, Lapses]:
    return {
        pool: Lapses(
            {typed(name, str): None for name in value["kept"]},
            {name: float(at) for name, at in value["removed"].items()},
        )
        for pool, value in saved["pools"].items()
    }


def _parse(saved: Json) -> list[tuple[str, Json]]:
    return parse_each(
        ((pool, server) for pool, servers in saved.items() for server in typed(servers, list)), _checked
    )


def _checked(entry: tuple[str, Json]) -> tuple[str, Json]:
    server = entry[1]
    parse_address(typed(server["address"], str))
    typed(server["port"], int)
    typed(server["weight"], int)
    return entry
