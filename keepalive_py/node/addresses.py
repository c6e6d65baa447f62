"""The interface of the features that lead clients to this node. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Protocol

from keepalive_py.dataclasses import dataclass, field
from keepalive_py.net import Address

__all__ = ["AddressHolder", "AddressState", "Export", "ExportState", "Fitness", "HeldAddress"]


class AddressState(enum.Enum):
    """From most traffic to least. The values are those of the API."""

    SERVING = "announced"  # by BGP, or as VRRP master
    LAST_RESORT = "last_resort"  # by BGP, with a low preference
    DRAINING = "draining"
    STANDBY = "standby"  # takes over when the node that serves it leaves
    UNFIT = "not_announced"
    DRAINED = "withdrawn"


class ExportState(enum.Enum):
    """What has become of the route to an address that the node has withdrawn. The values are those of the
    API."""

    PENDING = "pending"  # the routing daemon was not asked yet
    EXPORTED = "exported"
    WITHDRAWN = "withdrawn"
    NOT_VERIFIED = "not_verified"


@dataclass(frozen=True, slots=True)
class Export:
    state: ExportState
    evidence: str = ""


@dataclass(frozen=True, slots=True)
class HeldAddress:
    """`is_exclusive`: one node serves it at a time. `obstacle` is why this node could not serve it, whatever
    drains and delays make of its state; "" if it could, or if that is not known yet. `export` is set
    while a routing daemon should not export it. `is_undecided`: it keeps its state only until the first
    verdicts on its services. `is_unconfirmed`: it is announced, but the routing daemon exports it to no peer
    or does not answer."""

    address: Address
    state: AddressState
    is_exclusive: bool = False
    obstacle: str = ""
    export: Export | None = None
    is_undecided: bool = False
    is_unconfirmed: bool = False


@dataclass(frozen=True, slots=True)
class Fitness:
    """`obstacles` are the addresses that certainly serve no client on this node, each with the reason.
    `in_use` are those on which a service or a local program may."""

    obstacles: Mapping[Address, str] = field(default_factory=dict)
    in_use: frozenset[Address] = frozenset()
    lacks_dataplane: bool = False


class AddressHolder(Protocol):
    @property
    def is_active(self) -> bool:
        """Return whether the configuration uses this feature."""

    def addresses(self) -> Iterable[HeldAddress]:
        """Return all its virtual addresses."""

    def wake(self) -> None:
        """Follow the drains and obstacles of the node, which have changed."""
