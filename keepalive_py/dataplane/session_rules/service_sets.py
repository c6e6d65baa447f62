"""Sets of services in a table. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from keepalive_py.kernel.codecs.nft_frame import KINDS, Kind, kind_of
from keepalive_py.kernel.codecs.nft_objects import MEMBER, Objects, Set
from keepalive_py.plan.table import ServiceKey


def add_service_sets(table: Objects, word: str, keys: Iterable[ServiceKey]) -> list[tuple[Kind, str]]:
    """Add a set for each kind of these services, and return the kinds with the names of their sets."""
    for key in keys:
        kind = kind_of(key)
        table.elements.setdefault(f"{word}_{kind.name}", {})[kind.encode(key)] = MEMBER
    named = [(kind, name) for kind in KINDS.values() if (name := f"{word}_{kind.name}") in table.elements]
    table.sets.update((name, Set(kind.in_packet)) for kind, name in named)
    return named
