"""Every virtual server in one short row, for a page that refreshes thousands of them often.

A row has about a tenth of the data that `/v1/services` has. To save space, each real server is an array:

1. ADDRESS:PORT
2. its state, as in `health.decision`
3. its weight in the pool; null if it is not in the pool
4. its active connections; null if they are unknown
5. why it is down
6. only if it is down: each check that is down, with its reason and detail
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keepalive_py.daemon.status.snapshot import (
    Json,
    SnapshotContext,
    location,
    pool_of,
    server_counters,
    service_counters,
    slots_of,
    sorry_server,
)
from keepalive_py.health.decision import shown
from keepalive_py.health.messages.names import vs_label
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.health.verdict import Failed, Passed, Unknown, Verdict
from keepalive_py.plan.desired import Slot
from keepalive_py.plan.selection import Selector
from keepalive_py.printable import printable

MAX_DETAIL: Final = 80  # characters


def overview_rows(context: SnapshotContext, selector: Selector) -> Iterator[Json]:
    return (row(service, context) for service in selector.services(context.balancer.services))


def row(service: ServiceState, context: SnapshotContext) -> Json:
    vs = service.vs
    vs_slots = slots_of(service.vs, context)  # its services in the dataplane; a group has several
    counters = service_counters(vs_slots, context) or {}
    return {
        "service": vs_label(vs),
        "service_name": vs.name,
        **location(vs, context.config),
        "protocol": vs.protocol.name,
        "scheduler": vs.scheduler,
        "forwarding": vs.forwarding.value,
        **pool_of(service),
        "suspended": service.suspended,
        "sorry_server": sorry_server(service),
        "changed_at": context.unix_time(service.since),
        "connections": counters.get("connections"),
        "servers": [server_columns(service, server, context, vs_slots) for server in service.servers],
    }


def server_columns(
    service: ServiceState, server: ServerState, context: SnapshotContext, vs_slots: tuple[Slot, ...]
) -> list[object]:
    counters = server_counters(server.rs, vs_slots, context) or {}
    state, weight = shown(service, server)
    return [
        str(server.rs.endpoint),
        state.value,
        weight,
        counters.get("active_connections"),
        why_down(server),
        *([] if server.alive else [describe_checks(server)]),
    ]


def describe_checks(server: ServerState) -> str:
    texts = []
    for checker in (checker for checker in server.checkers if not checker.up):
        detail = printable(checker.last.detail, MAX_DETAIL) if checker.last else ""
        texts.append(f"{checker.config.KIND} {why(checker.last)}" + (f": {detail}" if detail else ""))
    return "; ".join(texts) or "a check cannot run"


def why_down(server: ServerState) -> str:
    """Return the reason of the first check that is down; "" for a server that is up."""
    for checker in server.checkers:
        if not checker.up:
            return why(checker.last)
    return ""


def why(last: Verdict | None) -> str:
    match last:
        case Failed(reason=reason):
            return reason.value
        case Unknown(reason=reason):
            return f"not known: {reason.value}"
        # The check is still down, because it has passed fewer times in a row than `rise` requires.
        case Passed():
            return "recovering"
        case _:
            return "not checked yet"
