"""The registered real servers in the state directory: a file for each pool to include, and one for templates.

They hold only what the configuration has accepted, so a start without etcd can rely on them.
"""

from __future__ import annotations

import json
from typing import Final

from keepalive_py.net import parse_address
from keepalive_py.sources.registered import INCLUDED, Pools, PoolTexts
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, parse_each, typed

__all__ = ["read_pools", "read_registered", "write_pools"]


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


def read_registered(state: StateDirectory) -> Pools:
    pools = Pools()
    for pool, server in state.load(FILE, _parse) or ():
        pools.setdefault(pool, []).append(server)
    return pools


def read_pools(state: StateDirectory) -> PoolTexts:
    files = {name.removesuffix(".conf"): state.read(f"{INCLUDED}/{name}") for name in state.names(INCLUDED)}
    return PoolTexts(
        {pool: text for pool, text in files.items() if text is not None},
        {pool: json.dumps(servers) for pool, servers in read_registered(state).items()},
    )


def write_pools(state: StateDirectory, pools: PoolTexts) -> None:
    """The state directory repeats a write that fails."""
    for pool, text in pools.files.items():
        state.update(f"{INCLUDED}/{pool}.conf", text)
    marked = {f"{FILE.marker} {FILE.version}": "[]", **pools.values}
    parts = [f"{json.dumps(pool)}: {text}" for pool, text in marked.items()]
    state.update(FILE.name, f"{{{', '.join(parts)}}}\n".encode())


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
