"""Real servers that registered themselves in the cluster, as values for templates."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from functools import cache
from typing import Any, Final, NamedTuple

__all__ = [
    "ALLOW_EMPTY", "EMPTY_POOL", "INCLUDED", "PoolTexts", "Pools", "TemplateInputs", "is_empty_used",
    "is_pool_file", "is_unwritten_pool",
]  # fmt: skip

INCLUDED: Final = "registered"  # directory of the files that a virtual server can include
EMPTY_POOL: Final = b"allow_empty\n"  # such a file without servers
ALLOW_EMPTY: Final = "\nglobal_defs {\n    allow_empty\n}\n"  # ends a text that was made from an empty pool


class Pools(dict[str, list[dict[str, Any]]]):
    """Servers by the name of their pool. A pool without servers is empty, and no error in a template."""

    _is_empty_used = False

    def __missing__(self, pool: str) -> list[dict[str, Any]]:
        self._is_empty_used = True
        return []


def is_empty_used(pools: Pools) -> bool:
    """Return whether a template has used an empty pool. A method would hide a pool of its name from
    templates."""
    return pools._is_empty_used


class PoolTexts(NamedTuple):
    """By pool: the file to include, and the servers as JSON for templates. An empty one has only the file."""

    files: Mapping[str, bytes]
    values: Mapping[str, str]


def is_pool_file(path: str, state_directory: str) -> bool:
    """Tell whether a path or pattern is in the directory of the pools."""
    if not state_directory:
        return False
    directory = os.path.dirname(path)
    pools = f"{state_directory}/{INCLUDED}"
    return directory == pools or os.path.realpath(directory) == _resolve_once(pools)


@cache
def _resolve_once(directory: str) -> str:
    """Resolve the path only once: pools must be able to change while the state directory's disk stalls."""
    return os.path.realpath(directory)


def is_unwritten_pool(path: str) -> bool:
    """Tell whether this is a pool in the unit's state directory that no server has joined yet, or that a new
    node has not fetched yet. It reads as empty."""
    is_pool = re.fullmatch(rf"/var/lib/keepalive_py/{INCLUDED}/[\w.-]+\.conf", path)
    return bool(is_pool) and not os.path.lexists(path)


class TemplateInputs(NamedTuple):
    """What a template was rendered from: the texts of its files by path, and each pool as JSON."""

    texts: Mapping[str, str]
    pools: Mapping[str, str]
