"""Count what the failure and return of one port's servers costs the other port of the same address."""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import compress

from lab.announcements.histories import World
from lab.announcements.properties import wait_for_verdicts
from lab.announcements.site import PORTS, answers

FAILING, HEALTHY = PORTS
OPEN_CONNECTIONS = 60
ROUNDS = 5  # of traffic after each change
ROUND_TIME = 0.1  # s


@dataclass
class Losses:
    new: int = 0
    attempts: int = 0
    open: int = 0


def still_working(connections):
    with ThreadPoolExecutor(OPEN_CONNECTIONS) as clients:
        return list(compress(connections, clients.map(answers, connections)))


def neighbour_losses(site, *, are_busy=True):
    """The nodes notice each change one after the other. Busy connections send meanwhile, and the others only
    at the end."""
    losses = Losses()
    with contextlib.ExitStack() as stack:
        lasting = [stack.enter_context(site.connect(HEALTHY)) for _ in range(OPEN_CONNECTIONS)]
        dead = frozenset()
        for number in (*site.numbers, *site.numbers):
            dead ^= {(number, FAILING)}
            site.set_dead_pools(dead)
            wait_for_verdicts(site, World(dead))
            for _ in range(ROUNDS):
                time.sleep(ROUND_TIME)
                losses.attempts += 1
                losses.new += not site.is_served(HEALTHY)
                if are_busy:
                    lasting = still_working(lasting)
        site.wait_next_hops(*site.numbers)
        losses.open = OPEN_CONNECTIONS - len(still_working(lasting))
    return losses
