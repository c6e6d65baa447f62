"""A start by `keepalive-ctl takeover`: the table says which servers are up.

While the command runs, it listens on an abstract Unix socket, and the starting daemon looks for that socket.
An option could not carry this signal, because systemd may start the daemon with options of its own. Like the
table, the socket belongs to the network namespace.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from typing import Final

from keepalive_py.config.model import Config, RealServer
from keepalive_py.health.lifecycle import Recall
from keepalive_py.health.service_state import ServiceState
from keepalive_py.health.takeover import continue_from_table
from keepalive_py.plan.desired import place_in, slots
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.plan.table import Table
from keepalive_py.system.listeners import find_listener

__all__ = ["announced_takeover", "is_takeover", "recall_from"]

NAME: Final = "\0keepalive_py takeover"


@contextlib.contextmanager
def announced_takeover() -> Iterator[None]:
    """Make `is_takeover` true during the body. Raises OSError if another takeover is under way."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(NAME)
        listener.listen()
        yield


def is_takeover() -> bool:
    return find_listener(NAME) is not None


def recall_from(table: Table, config: Config, marks: FwmarkAllocation) -> Recall:
    """Return the callback that gives a new service its health, from the weights in the kernel's table.

    A service that is not in the table starts as usual.
    """

    def recall(service: ServiceState, now: float) -> None:
        # A virtual server with a group has several services (slots). The first that is in the table decides.
        own_slots = slots(service.vs, config, marks)
        slot = next((candidate for candidate in own_slots if candidate.service.key in table), None)
        if slot is None:
            return
        destinations = table[slot.service.key].destinations

        def weight_of(rs: RealServer) -> int | None:
            # With DR and TUN, the table can have the server under the port of the service.
            endpoint = place_in(slot, rs.endpoint, rs.forwarding) or rs.endpoint
            return destinations[endpoint].weight if endpoint in destinations else None

        continue_from_table(service, weight_of)

    return recall
