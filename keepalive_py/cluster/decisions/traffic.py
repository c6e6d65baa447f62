"""Decide which nodes get the clients of some addresses, from what the nodes have published. Pure.

A live node lists the addresses that it serves, and those for which it is `standby`. A *missing* node does not
follow etcd. It may be off, or it may forward with outdated overrides, so it counts unless its `LastWord` or
the live nodes show that no client can reach it.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

__all__ = ["LastWord", "Routes", "may_forward", "receivers"]

STOP_TIME: Final = 20.0  # seconds after a stop by which the node has lowered or withdrawn its routes

Nodes = Mapping[str, Mapping[str, Any]]


class Routes(enum.StrEnum):
    """What becomes of the routes of a node that has stopped in order."""

    KEPT = "kept"  # or they are unknown
    LOWERED = "lowered"
    WITHDRAWN = "withdrawn"


@dataclass(frozen=True, slots=True)
class LastWord:
    """What a node leaves in etcd for the time when it is missing. Times are Unix times."""

    is_drained: bool = False  # its drain of the whole node is complete
    drained_until: float = 0.0  # 0: for ever
    stopped_at: float = 0.0
    routes: str = Routes.KEPT.value
    digest: str = ""  # of the version of the shared files that it has taken


def receivers(nodes: Nodes, addresses: Collection[str], managed: Collection[str]) -> set[str]:
    """Return the live nodes that get the clients of a service.

    `addresses` is empty for a firewall mark, which can match any. `managed` are the addresses of this node's
    announcer and VRRP. Nothing tells where the clients of other addresses arrive, so all nodes count then.
    """
    serving = {name: set(node.get("addresses", ())) for name, node in nodes.items()}
    standby = {name: set(node.get("standby", ())) for name, node in nodes.items()}
    known = set(managed).union(*serving.values(), *standby.values())
    if not known or not known.issuperset(addresses):
        return set(nodes)
    found: set[str] = set()
    for address in addresses or known:
        holders = [name for name in nodes if address in serving[name]]
        found.update(holders or (name for name in nodes if address in standby[name]))
    return found


def may_forward(
    word: LastWord,
    others: Nodes,
    addresses: Collection[str],
    by_vrrp: Collection[str],
    now: float,
    *,
    is_removal: bool,
) -> bool:
    """Tell whether clients of these addresses may reach a missing node. `others` are the live nodes.

    With `is_removal` the live nodes are about to withdraw the addresses, so a lowered route attracts clients.
    """
    if word.is_drained and (not word.drained_until or now < word.drained_until):
        return False
    announced = {
        address
        for node in others.values()
        for address in set(node.get("addresses", ())).difference(node.get("unconfirmed", ()))
    }
    harmless = (Routes.WITHDRAWN,) if is_removal else (Routes.WITHDRAWN, Routes.LOWERED)
    has_given_way = word.routes in harmless and now > word.stopped_at + STOP_TIME
    taken_over = announced if has_given_way else announced.intersection(by_vrrp)
    return not addresses or not taken_over.issuperset(addresses)
