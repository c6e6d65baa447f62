"""Decide whether this node may leave service: do enough other nodes serve its addresses? Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from keepalive_py.node.addresses import AddressState, HeldAddress

__all__ = ["Peer", "departure_blocker"]


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node of the cluster.

    `serving` are the addresses that it serves, and `standby` those that it can take over or serves as the
    last resort. `unconfirmed` are those for which its routing daemon shows no exported route.
    """

    name: str
    serving: frozenset[str] = frozenset()
    standby: frozenset[str] = frozenset()
    unconfirmed: frozenset[str] = frozenset()


def departure_blocker(addresses: Iterable[HeldAddress], peers: Sequence[Peer], minimum: int) -> str:
    """Return why this node must stay in service, or "".

    Each address that this node serves, or is about to serve as after a restart, needs `minimum` other nodes
    that are at least as good:

    - A peer that serves the address counts.
    - A peer in standby counts only if the address is exclusive (one node serves it at a time, as with VRRP),
      or if this node is itself only the last resort.
    - A peer whose route is unconfirmed counts only if this node's route is unconfirmed too. That is so on all
      nodes if the routing daemons do not use BGP.
    """
    for held in addresses:
        if held.state not in (AddressState.SERVING, AddressState.LAST_RESORT) and not held.is_next:
            continue
        address = str(held.address)
        counts_standby = held.is_exclusive or held.state is AddressState.LAST_RESORT
        others = []
        for peer in peers:
            can_serve = address in peer.serving or (counts_standby and address in peer.standby)
            is_as_good = held.is_unconfirmed or address not in peer.unconfirmed
            if can_serve and is_as_good:
                others.append(peer.name)
        if len(others) < minimum:
            verb = "can be taken over" if held.is_exclusive else "is announced"
            by = f"only by {', '.join(others)}" if others else "by no other node"
            return f"{address} {verb} {by}, but {minimum} must remain"
    return ""
