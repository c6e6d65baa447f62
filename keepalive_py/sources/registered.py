"""Real servers that registered themselves in the cluster, as values for templates."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

__all__ = ["ALLOW_EMPTY", "INCLUDED", "Pools", "TemplateInputs", "is_empty_used"]

INCLUDED: Final = "registered"  # directory of the files that a virtual server can include
ALLOW_EMPTY: Final = "\nglobal_defs {\n    allow_empty\n}\n"  # ends a text that was made from an empty pool


class Pools(dict[str, list[dict[str, Any]]]):
    """Servers by the name of their pool. A pool without servers is empty, and no error in a template."""

    _is_empty_used = False

    def __missing__(self, pool: str) -> list[dict[str, Any]]:
        self._is_empty_used = True
        return []


def is_empty_used(pools: Pools) -> bool:
    """Not a method, which would hide a pool of the same name from templates."""
    return pools._is_empty_used


class TemplateInputs(NamedTuple):
    """What a template was rendered from: the texts of its files by path, and each pool as JSON."""

    texts: Mapping[str, str]
    pools: Mapping[str, str]
