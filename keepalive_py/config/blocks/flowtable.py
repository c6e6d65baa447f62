"""The extension block `flowtable { }`: the fast path of the nftables dataplane. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.schema.declarations import keyword
from keepalive_py.config.schema.value_types import Interface

__all__ = ["Flowtable", "flowtable_of"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Flowtable:
    """Forward established connections past the firewall and the counters, for `--dataplane nftables`."""

    interfaces: tuple[str, ...] = keyword(
        "interface",
        Interface(),
        repeated=True,
        default=(),
        doc="Interface whose packets take the fast path; by default all interfaces.",
    )
    where: Span | None = field(default=None, compare=False)


def flowtable_of(extensions: Mapping[str, tuple[object, ...]]) -> Flowtable | None:
    return next((block for block in extensions.get("flowtable", ()) if isinstance(block, Flowtable)), None)
