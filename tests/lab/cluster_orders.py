"""What people may expect of their overrides, from the answers of their commands alone. Pure.

Each person has one shared order for a server, and one local order on each node. A local end hides the shared
one there. A command without a clear answer may or may not have worked, so each of these is a set of
possibilities.
"""

from collections import defaultdict
from itertools import product
from typing import NamedTuple

OUT = 0  # an effect is a weight, or:
IN_FILE = -1
MARGIN = 3.0  # s after an expiry in which a node may still have the order
REFUSALS = ("no server would be left", "would have no effect", "only servers that have not passed")


class Order(NamedTuple):
    effect: int
    ends_between: tuple[float, float] | None = None


def possible(orders, now):
    """Return the effects that these orders can have now. None stands for no order."""
    effects = set()
    for order in orders:
        first, last = order and order.ends_between or (float("inf"), float("inf"))
        if order is None or now >= first:
            effects.add(None)
        if order is not None and now < last + MARGIN:
            effects.add(order.effect)
    return effects


class Orders:
    """`circumstances` has, by node and server, what has happened to them that may explain a violation."""

    def __init__(self, nodes, servers, people):
        self.nodes = nodes
        self.people = people
        self.shared = {key: {None} for key in product(people, servers)}
        self.local = {key: {None} for key in product(nodes, people, servers)}
        self.is_hidden = {key: {False} for key in self.local}
        self.is_local_newer = dict.fromkeys(self.local, False)  # for certain
        self.circumstances = defaultdict(set)
        self.full_disks = set()
        self.last_expiry = 0.0

    def end(self, step, order, result, has_shared):
        """Note the answer to a command. `result` is None if there was none. `has_shared`: the node had
        certainly got all shared orders."""
        if result is None:
            self.circumstances[step.node, step.server].add("its caller has hung up")
        elif result.status == 1 and any(text in result.stderr for text in REFUSALS):
            return
        is_sure = result is not None and result.status == 0
        key = step.person, step.server
        if order.ends_between:
            self.last_expiry = max(self.last_expiry, order.ends_between[1] + MARGIN)
        is_end = order.effect == IN_FILE
        if step.local:
            own = (step.node, *key)
            self._set(self.local, own, None if is_end else order, is_sure)
            self.is_local_newer[own] = is_sure and has_shared
            if is_end:
                self.is_hidden[own] = {True} if is_sure and has_shared else {True, *self.is_hidden[own]}
            if step.node in self.full_disks:
                self.circumstances[step.node, step.server].add("a local order was not saved")
            return
        self._set(self.shared, key, None if is_end else order, is_sure)
        for own in ((node, *key) for node in self.nodes):
            self.is_hidden[own] = {False} if is_sure else {False, *self.is_hidden[own]}
            self.is_local_newer[own] = False
            if is_end:
                self._set(self.local, own, None, is_sure)

    @staticmethod
    def _set(orders, key, order, is_sure):
        # An order for a time may keep the later end of the one that it replaces.
        if is_sure and order and order.ends_between:
            orders[key] = {order, *(old for old in orders[key] if old and old.effect == order.effect)}
        else:
            orders[key] = {order} if is_sure else {order, *orders[key]}

    def may_be_local(self, node, server, now):
        keys = [(node, person, server) for person in self.people]
        return any(possible(self.local[key], now) != {None} or True in self.is_hidden[key] for key in keys)

    def effects(self, node, server, now):
        """Return the effects of which a server must have one: OUT, a weight, or IN_FILE."""
        by_person = []
        for person in self.people:
            own = node, person, server
            effects = set()
            for local, shared, is_hidden in product(
                possible(self.local[own], now),
                possible(self.shared[person, server], now),
                self.is_hidden[own],
            ):
                both = {local, None if is_hidden else shared} - {None}
                is_local_weight = local is not None and self.is_local_newer[own]
                effects |= {OUT} if OUT in both else {local} if is_local_weight else both or {IN_FILE}
            by_person.append(effects)
        effects = set()
        for combination in product(*by_person):
            effects |= {OUT} if OUT in combination else set(combination) - {IN_FILE} or {IN_FILE}
        return effects
