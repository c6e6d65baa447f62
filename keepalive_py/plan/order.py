"""The order of servers in IPVS, on which its hashing schedulers depend. Pure.

IPVS appends each server that is added, so reloads and failures change the order. A server moves to the end
when it is deleted and added again. Its connections survive that, unless `expire_nodest_conn` is on.
"""

from __future__ import annotations

from keepalive_py.plan.diff import add_steps
from keepalive_py.plan.steps import DeleteDestination, Step
from keepalive_py.plan.table import Destination, ServiceEntry


def misplaced(want: ServiceEntry, have: ServiceEntry) -> list[Destination]:
    """Return the servers that have to move to the end, one after the other, to get the wanted order.

    If the wanted order is A B C D and the table has A C B D, then A and B stay, and C and D move. Nothing
    moves while the two entries have different servers.
    """
    if want.destinations.keys() != have.destinations.keys():
        return []
    servers = list(want.destinations.values())
    if sum(server.weight > 0 for server in servers) < 2:
        return []  # the order has no effect, and a move would leave the service without a usable server
    # Count the wanted servers, from the first on, that the table already has in this order.
    in_order = 0
    for endpoint in have.destinations:
        if endpoint == servers[in_order].endpoint:
            in_order += 1
    return servers[in_order:]


def move_steps(entry: ServiceEntry, server: Destination) -> list[Step]:
    key = entry.service.key
    return [DeleteDestination(key, server.endpoint), *add_steps(key, server)]
