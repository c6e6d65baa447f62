"""Decide whether this node may leave service: do enough other nodes serve its addresses? Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from keepalive_py.dataclasses import dataclass
from keepalive_py.node.addresses import AddressState, HeldAddress

__all__ = ["Peer", "departure_obstacle"]


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node, with the addresses that it serves and those that it can take over. For
    the `unconfirmed` ones among them, its routing daemon shows no route."""

    name: str
    serving: frozenset[str] = frozenset()
    standby: frozenset[str] = frozenset()
    unconfirmed: frozenset[str] = frozenset()


def departure_obstacle(addresses: Iterable[HeldAddress], peers: Sequence[Peer], minimum: int) -> str:
    """Return why this node must stay, or "". Each address that it serves needs `minimum` other nodes. A
    node that is only the last resort can replace another such node, but not a better one. The same holds
    for a node whose route is unconfirmed, as all are where the routing daemons do not use BGP."""
    for held in addresses:
        if held.state not in (AddressState.SERVING, AddressState.LAST_RESORT):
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
