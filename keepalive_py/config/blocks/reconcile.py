"""The extension block `reconcile { }`: react to changes that others make in the kernel. Pure."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.schema.declarations import keyword
from keepalive_py.config.schema.value_types import Choice, Seconds

__all__ = ["DriftPolicy", "ForeignPolicy", "Reconcile", "reconcile_of"]


class DriftPolicy(enum.Enum):
    """What to do when another program has changed one of our services or virtual addresses."""

    REPAIR = "repair"
    REPORT = "report"


class ForeignPolicy(enum.Enum):
    """What to do with services in the IPVS table that are not in the configuration."""

    LEAVE = "leave"
    REMOVE = "remove"


@dataclass(frozen=True, slots=True, kw_only=True)
class Reconcile:
    """React to changes that others make in the kernel."""

    drift: DriftPolicy = keyword(
        "drift",
        Choice({policy.value: policy for policy in DriftPolicy}),
        default=DriftPolicy.REPAIR,
        doc="Whether the daemon repairs or only reports other programs' changes to its services and"
        " virtual addresses.",
    )
    foreign_services: ForeignPolicy = keyword(
        "foreign_services",
        Choice({policy.value: policy for policy in ForeignPolicy}),
        default=ForeignPolicy.LEAVE,
        doc="Services of the IPVS table that are not in the configuration are left alone or removed.",
    )
    interval: float | None = keyword(
        "interval",
        Seconds(0, 86400),
        default=None,
        unit="s",
        doc="Interval between readings of the IPVS table; 0: only after a failed change. "
        "By default `--reconcile-interval`, which is 60.",
    )
    where: Span | None = field(default=None, compare=False)


def reconcile_of(extensions: Mapping[str, tuple[object, ...]]) -> Reconcile:
    """Return the block of a configuration, or one with the defaults."""
    for block in extensions.get("reconcile", ()):
        if isinstance(block, Reconcile):
            return block
    return Reconcile()
