"""The orders in which a deployment can start and stop a server, while DNS lists and drops it."""

from itertools import combinations

# "closed": its port is closed, and it finishes its connections. "reuse": another application has the address.
LIFE = ("start", "ready", "closed", "exit", "reuse")


def all_orders():
    """Return each way to put "listed" and then "unlisted" between the steps of a life."""
    orders = []
    for listed, unlisted in combinations(range(len(LIFE) + 2), 2):
        order = list(LIFE)
        order.insert(listed, "listed")
        order.insert(unlisted, "unlisted")
        orders.append(tuple(order))
    return orders
