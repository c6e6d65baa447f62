"""Real servers that registered themselves in the cluster, as values for templates."""

from __future__ import annotations

from typing import Any

__all__ = ["Pools"]


class Pools(dict[str, list[dict[str, Any]]]):
    """Servers by the name of their pool. A pool without servers is empty, and no error in a template."""

    def __missing__(self, pool: str) -> list[dict[str, Any]]:
        return []
