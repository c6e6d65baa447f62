"""What people may expect of their overrides, from the answers of their commands alone. Pure.

Each person has one shared order for a server, and one local order on each node. A command without a clear
answer may or may not have worked, so each of these is a set of possible orders.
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
    """`circumstances` has, by node and server, what has happened to them that a known fault needs."""

    def __init__(self, nodes, servers, people):
        self.nodes = nodes
        self.people = people
        self.shared = {key: {None} for key in product(people, servers)}
        self.local = {key: {None} for key in product(nodes, people, servers)}
        self.circumstances = defaultdict(set)
        self.full_disks = set()
        self.last_expiry = 0.0

    def begin(self, step):
        key = step.person, step.server
        if step.local and self.shared[key] != {None}:
            self.circumstances[step.node, step.server].add("a local order lies over a shared one")
        if step.action == "enable" and not step.local:
            for node in self.nodes:
                if node != step.node and self.local[node, *key] != {None}:
                    self.circumstances[node, step.server].add("a local order was ended on another node")

    def end(self, step, order, result):
        """Note the answer to a command. `result` is None if there was none."""
        if result is None:
            self.circumstances[step.node, step.server].add("its caller has hung up")
        elif result.status == 1 and any(text in result.stderr for text in REFUSALS):
            return
        is_sure = result is not None and result.status == 0
        key = step.person, step.server
        if order.ends_between:
            self.last_expiry = max(self.last_expiry, order.ends_between[1] + MARGIN)
        if step.local:
            self._set(self.local, (step.node, *key), order, is_sure)
            if step.node in self.full_disks:
                self.circumstances[step.node, step.server].add("a local order was not saved")
            return
        self._set(self.shared, key, None if order.effect == IN_FILE else order, is_sure)
        for node in self.nodes:
            if self.local[node, *key] != {None}:
                self._set(self.local, (node, *key), None, is_sure and order.effect == IN_FILE)

    @staticmethod
    def _set(orders, key, order, is_sure):
        # An order for a time may keep the later end of the one that it replaces.
        if is_sure and order and order.ends_between:
            orders[key] = {order, *(old for old in orders[key] if old and old.effect == order.effect)}
        else:
            orders[key] = {order} if is_sure else {order, *orders[key]}

    def may_be_local(self, node, server, now):
        return any(possible(self.local[node, person, server], now) != {None} for person in self.people)

    def effects(self, node, server, now):
        """Return the effects of which a server must have one: OUT, a weight, or IN_FILE."""
        by_person = []
        for person in self.people:
            effects = possible(self.local[node, person, server], now)
            if None in effects:
                effects |= possible(self.shared[person, server], now)
                if None not in possible(self.shared[person, server], now):
                    effects.remove(None)
            by_person.append({IN_FILE if each is None else each for each in effects})
        effects = set()
        for combination in product(*by_person):
            effects |= {OUT} if OUT in combination else set(combination) - {IN_FILE} or {IN_FILE}
        return effects
