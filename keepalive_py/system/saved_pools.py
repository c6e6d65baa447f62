"""Save and load the real servers that have registered themselves in etcd, grouped by pool.

The state directory has them in two forms: a text file for each pool, which a configuration includes, and one
JSON file, for templates. The JSON file is authoritative. The texts are made from it, and are read only if it
is damaged.

In memory, `Pools` is a dictionary with the list of servers of each pool. `PoolTexts` has two texts for each
pool: the text file in `files`, and the list as JSON in `values`. The text files are in the subdirectory
`INCLUDED`.

The files hold only what the configuration has accepted, so a start without etcd can rely on them.
"""

from __future__ import annotations

import fnmatch
import json
import os
import re
from collections.abc import Iterable
from functools import cached_property
from typing import Final, cast

from keepalive_py.config.language.source import Source, SourceProblem
from keepalive_py.net import parse_address
from keepalive_py.sources.registered import EMPTY_POOL, INCLUDED, Pools, PoolTexts, is_pool_file
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, parse_each, typed

__all__ = ["WithSavedPools", "format_pool", "read_pools", "read_registered", "write_pools", "write_texts"]

Entries = Iterable[tuple[str, Json]]  # servers with their pools


class PoolsFormat(Format):
    """The format of the JSON file, which stores its version in an unusual way.

    Each field of the file is a pool, and 0.10.0 fails on a field that is not a list. So the version
    is stored as the name of an empty pool, `format_version N`, which no real pool can have:

        {"format_version 2": [], "web": [{"address": "10.0.0.7", "port": 80, "weight": 1}]}
    """

    def pop_version(self, value: Json) -> int:
        """Remove the version from the file's object, and return it. `marker` is "format_version"."""
        has_ordinary_field = not isinstance(value.get(self.marker, []), list)  # a list would be a pool
        if has_ordinary_field:
            return super().pop_version(value)
        version = 1
        version_pool = next((name for name in value if name.startswith(f"{self.marker} ")), None)
        if version_pool is not None:
            del value[version_pool]
            version = int(version_pool.partition(" ")[2])
        return super().pop_version({self.marker: version})  # validates the number


FILE: Final = PoolsFormat("registered.json", 2)
BLOCK: Final = """\
real_server {address} {port} {{
    weight {weight}
    TCP_CHECK {{
    }}
}}
"""
INTACT_TEXT: Final = re.compile(rb"(real_server [\w.:]+ \d+ \{\s+weight \d+\s+TCP_CHECK \{\s+\}\s+\}\n)+")


def read_registered(state: StateDirectory) -> Pools:
    return _by_pool(state.load(FILE, _parse) or ())


def read_pools(state: StateDirectory) -> PoolTexts:
    """Return the texts of all pools.

    They are normally made from the JSON file, and a text file whose pool is not in it becomes empty. If the
    JSON file is damaged or missing, each intact text file takes precedence over what could be read of it.
    The text of an empty pool, EMPTY_POOL, is the line `allow_empty`.
    """
    registered, is_intact = _load_json(state)
    files = {pool: format_pool(servers) for pool, servers in registered.items()}
    for name in fnmatch.filter(state.names(INCLUDED), "*.conf"):
        pool = name.removesuffix(".conf")
        if is_intact:
            files.setdefault(pool, EMPTY_POOL)
            continue
        text = state.read(f"{INCLUDED}/{name}")
        if text is None:
            continue
        if INTACT_TEXT.fullmatch(text):
            files[pool] = text
        else:
            files.setdefault(pool, EMPTY_POOL)
    return PoolTexts(files, {pool: json.dumps(servers) for pool, servers in registered.items()})


def _load_json(state: StateDirectory) -> tuple[Pools, bool]:
    """Return the valid servers of the JSON file, and whether the file is intact."""
    saved = state.load(FILE, lambda value: _by_pool(_parse(value)))
    if isinstance(saved, Pools):
        return saved, True
    # `_by_pool` was not reached. `load` then returns the valid entries from the error of `_parse`, or None.
    return _by_pool(cast(Entries, saved or ())), False


def _by_pool(entries: Entries) -> Pools:
    pools = Pools()
    for pool, server in entries:
        pools.setdefault(pool, []).append(server)
    return pools


def format_pool(servers: Iterable[Json]) -> bytes:
    """Return the file that a virtual server includes."""
    return "".join(map(BLOCK.format_map, servers)).encode()


class WithSavedPools:
    """A `Source` that serves the text files of the pools from `read_pools`, and not from the disk."""

    def __init__(self, source: Source, state_directory: str) -> None:
        self._source = source
        self._state = StateDirectory(state_directory, warn=lambda text: None, read_only=True)

    @cached_property
    def _files(self) -> dict[str, bytes]:
        return {f"{pool}.conf": text for pool, text in read_pools(self._state).files.items()}

    def read(self, path: str) -> bytes | SourceProblem:
        if is_pool_file(path, self._state.path) and os.path.basename(path) in self._files:
            return self._files[os.path.basename(path)]
        return self._source.read(path)

    def glob(self, pattern: str) -> list[str]:
        paths = self._source.glob(pattern)
        if not is_pool_file(pattern, self._state.path):
            return paths
        directory, name = os.path.split(pattern)
        return sorted(
            {*paths, *(f"{directory}/{file_name}" for file_name in fnmatch.filter(self._files, name))}
        )


def write_texts(state: StateDirectory, pools: PoolTexts) -> None:
    for pool, text in pools.files.items():
        state.update(f"{INCLUDED}/{pool}.conf", text)


def write_pools(state: StateDirectory, pools: PoolTexts) -> None:
    """Write the text files and the JSON file. The state directory retries a write that fails."""
    write_texts(state, pools)
    # `pools.values` are JSON texts already, so the object is assembled by hand.
    marked = {f"{FILE.marker} {FILE.version}": "[]", **pools.values}
    parts = [f"{json.dumps(pool)}: {text}" for pool, text in marked.items()]
    state.update(FILE.name, f"{{{', '.join(parts)}}}\n".encode())


def _parse(saved: Json) -> list[tuple[str, Json]]:
    """Return each server with its pool. If one is invalid, `parse_each` raises an error with the others."""
    entries: list[tuple[str, Json]] = []
    for pool, servers in saved.items():
        entries += [(pool, server) for server in typed(servers, list)]
    return parse_each(entries, _checked)


def _checked(entry: tuple[str, Json]) -> tuple[str, Json]:
    """Return the entry, or raise if a field of its server is missing or invalid."""
    _, server = entry
    parse_address(typed(server["address"], str))
    typed(server["port"], int)
    typed(server["weight"], int)
    return entry
