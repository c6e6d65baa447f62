"""The interface of the features that attract clients to this node's virtual addresses. Pure.

These *address holders* are the BGP announcer, VRRP and `vip_bind_dev`. `Node` collects their states.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from keepalive_py.net import Address

__all__ = ["AddressHolder", "AddressState", "Export", "ExportState", "Fitness", "HeldAddress"]


class AddressState(enum.Enum):
    """From most traffic to least. The values are those of the API."""

    SERVING = "announced"  # by BGP, or as VRRP master
    LAST_RESORT = "last_resort"  # by BGP, with a low preference
    DRAINING = "draining"  # still announced, while a drain moves its clients away
    STANDBY = "standby"  # takes over when the node that serves it leaves
    UNFIT = "not_announced"  # not served, for another reason than a drain
    DRAINED = "withdrawn"  # not served, because the address or the whole node is drained


class ExportState(enum.Enum):
    """What has become of the route to an address that the node has withdrawn. The values are those of the
    API."""

    PENDING = "pending"  # the routing daemon was not asked yet
    EXPORTED = "exported"
    WITHDRAWN = "withdrawn"
    NOT_VERIFIED = "not_verified"


@dataclass(frozen=True, slots=True)
class Export:
    """Whether the routing daemon still exports a withdrawn address, and what shows that."""

    state: ExportState
    evidence: str = ""
    is_unanswered: bool = False  # NOT_VERIFIED, because the configured routing daemon cannot be asked


@dataclass(frozen=True, slots=True)
class HeldAddress:
    """A virtual address of a holder, with its state on this node."""

    address: Address
    state: AddressState
    is_exclusive: bool = False  # one node serves it at a time
    # Why this node could not serve it, regardless of drains and delays; "" if it could or that is unknown.
    blocker: str = ""
    # Whether the routing daemon still exports the address. It is set only while the address should not be
    # exported.
    export: Export | None = None
    # Its services have no check results yet, so its state is provisional.
    is_undecided: bool = False
    # It is announced, but the routing daemon exports it to no peer or does not answer.
    is_unconfirmed: bool = False
    # The addresses whose drain takes this one away too: those of its VRRP instance or sync group.
    moves_with: frozenset[Address] = field(default=frozenset(), compare=False)
    # This node may be about to serve it: its VRRP instance is backup or starting, and hears no master.
    is_next: bool = field(default=False, compare=False)

    @property
    def is_given_up(self) -> bool:
        """Whether the node does not serve it, and its route is gone as far as that can be verified."""
        export = self.export or Export(ExportState.WITHDRAWN)
        may_be_exported = export.state in (ExportState.PENDING, ExportState.EXPORTED) or export.is_unanswered
        return self.state in (AddressState.UNFIT, AddressState.DRAINED) and not may_be_exported


@dataclass(frozen=True, slots=True)
class Fitness:
    """Which virtual addresses this node can serve."""

    # The addresses that certainly serve no client on this node, each with the reason.
    blockers: Mapping[Address, str] = field(default_factory=dict)
    in_use: frozenset[Address] = frozenset()  # those on which a service or a local program may serve clients
    lacks_dataplane: bool = False  # the node forwards nothing at all, as when DPVS is dead
    # Those of `blockers` that lack only a learned default route. All nodes may lack it, and some clients may
    # not need it, so BGP only lowers their routes.
    doubtful: frozenset[Address] = frozenset()


class AddressHolder(Protocol):
    """A feature that attracts the clients of virtual addresses to this node."""

    @property
    def is_active(self) -> bool:
        """Return whether the configuration uses this feature."""

    def addresses(self) -> Iterable[HeldAddress]:
        """Return all its virtual addresses."""

    def wake(self) -> None:
        """Follow the drains and blockers of the node, which have changed."""
