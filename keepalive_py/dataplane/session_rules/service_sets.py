"""Builds the nf_tables sets in which a rule looks up the service of a packet. Pure.

All keys of a set have one layout. So each `Kind` of service (by family, protocol, and whether it has a port
or a firewall mark) needs a set of its own.
"""

from __future__ import annotations

from collections.abc import Iterable

from keepalive_py.kernel.codecs.nft_frame import KINDS, Kind, kind_of
from keepalive_py.kernel.codecs.nft_objects import MEMBER, Objects, Set
from keepalive_py.plan.table import ServiceKey


def add_service_sets(table: Objects, word: str, keys: Iterable[ServiceKey]) -> list[tuple[Kind, str]]:
    """Add a set `{word}_{kind}` for each kind of these services. Return the kinds with their sets' names."""
    for key in keys:
        kind = kind_of(key)
        table.elements.setdefault(f"{word}_{kind.name}", {})[kind.encode(key)] = MEMBER
    named = []
    for kind in KINDS.values():
        name = f"{word}_{kind.name}"
        if name in table.elements:
            table.sets[name] = Set(kind.in_packet)
            named.append((kind, name))
    return named
