"""The interface of the features that lead clients to this node. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Protocol

from keepalive_py.dataclasses import dataclass
from keepalive_py.net import Address

__all__ = ["AddressHolder", "AddressState", "HeldAddress"]


class AddressState(enum.Enum):
    """From most traffic to least. The values are those of the API."""

    SERVING = "announced"  # by BGP, or as VRRP master
    DRAINING = "draining"
    STANDBY = "standby"  # takes over when the node that serves it leaves
    UNFIT = "not_announced"
    DRAINED = "withdrawn"


@dataclass(frozen=True, slots=True)
class HeldAddress:
    """`is_exclusive`: one node serves it at a time."""

    address: Address
    state: AddressState
    is_exclusive: bool = False


class AddressHolder(Protocol):
    @property
    def is_active(self) -> bool:
        """Return whether the configuration uses this feature."""

    def addresses(self) -> Iterable[HeldAddress]:
        """Return all its virtual addresses."""

    def wake(self) -> None:
        """Follow the drains and obstacles of the node, which have changed."""
