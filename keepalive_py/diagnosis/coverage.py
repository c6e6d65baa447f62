"""Tracks which servers of a pool the doctor has seen with a client. One server says nothing about the others.

In a small TCP pool without persistence, the doctor watches until a client has sent data to each server.

That may never happen. If a scanner or monitor alternates with the clients, round robin can give all turns of
one server to its connections, which carry no data. Such a server is called *hidden*. The doctor's result is
then "unknown", although the other servers have answered clients.

A `Connection` has the traced packets of the client (`requests`) and of the server (`answers`). In each trace,
`first` has the headers as the packet arrived, and `last` those after translation. TRANSLATED are the methods
NAT and FULLNAT.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Forwarding
from keepalive_py.diagnosis.report import Finding, Step, passed, untested
from keepalive_py.diagnosis.services import Server, Service
from keepalive_py.diagnosis.watch import SYN_REPEAT_MARGIN, Connection
from keepalive_py.net import Endpoint
from keepalive_py.plan.table import ServiceEntry
from keepalive_py.wire.tcp import RST

ROTATING_SCHEDULERS: Final = frozenset(("rr", "wrr", "lc", "wlc"))  # these soon give each server a turn
SMALL_POOL: Final = 8  # servers
# A server counts as hidden after this many connections without data. Fewer could be chance.
MISSED_TURNS: Final = 3
# The watch ends after this many connections with data per server. A server without any by then has a small
# weight, or is hidden.
ENOUGH_CLIENTS: Final = 6
MAX_SILENCE: Final = 2.5  # s after which no more connections are expected
MAX_NAMED: Final = 4  # servers in a note


class Coverage:
    """Tells the watch whether to go on, and the report which servers of a TCP service it has not seen.

    `entry` is the service in the table. `server_of_client` returns the server that the kernel lists for a
    client, because the packets of DR do not show it."""

    def __init__(
        self, service: Service, entry: ServiceEntry, server_of_client: Callable[[Endpoint], Server | None]
    ) -> None:
        self._service = service
        self._server_of_client = server_of_client
        serving = {destination.endpoint for destination in entry.serving()}
        self._active_servers = [
            server for server in service.servers if serving & {server.endpoint, _without_port(server)}
        ]
        is_rotating = entry.service.scheduler in ROTATING_SCHEDULERS and not entry.service.persistence_timeout
        self._expects_all_servers = is_rotating and len(self._active_servers) <= SMALL_POOL

    def wants_more(self, watched: Iterable[Connection]) -> bool:
        """Return whether connections keep coming, and may still reach a server that no client has tried."""
        connections = self._connections_to_service(watched)
        if not self._expects_all_servers or not any(connection.has_data for connection in connections):
            return False
        if _age(connections[-1]) > MAX_SILENCE:
            return False
        if any(map(_is_failing, connections)):  # there is a fault to report, whatever the other servers do
            return False
        clients = [connection for connection in connections if connection.has_data]
        return len(clients) < ENOUGH_CLIENTS * len(self._active_servers) and bool(
            self._unreached_servers(clients)
        )

    def finding(self, watched: Iterable[Connection]) -> Finding | None:
        """Return a finding that names the servers that no client has tried, or None.

        Its outcome is UNTESTED if one of them is hidden, and otherwise OK with a note.
        """
        connections = self._connections_to_service(watched)
        answered_count = sum(connection.has_answer for connection in connections)
        unseen = self._unreached_servers(filter(_is_conclusive, connections)) if answered_count else []
        if not unseen:
            return None
        if self._expects_all_servers and answered_count >= MISSED_TURNS * len(self._active_servers):
            empty_connections = Counter(
                self._server_of(connection) for connection in connections if not connection.has_data
            )
            hidden = [server for server in unseen if empty_connections[server] >= MISSED_TURNS]
            if hidden:
                cause = "its turns went to connections without data, such as a scanner's; run it again"
                return untested(
                    Step.SERVER, f"no client was seen to get an answer from {_names(hidden)}: {cause}"
                )
        return passed(Step.SERVER, f"not seen with a client: {_names(unseen)}")

    def _connections_to_service(self, watched: Iterable[Connection]) -> list[Connection]:
        key = self._service.key
        return [connection for connection in watched if connection.service.key == key and connection.is_tcp]

    def _unreached_servers(self, connections: Iterable[Connection]) -> list[Server]:
        """Return the usable servers that got none of these connections, or [] if the server of one connection
        is unknown."""
        reached = set(map(self._server_of, connections))
        return [] if None in reached else [server for server in self._active_servers if server not in reached]

    def _server_of(self, connection: Connection) -> Server | None:
        # Take a request that has passed this node, if there is one: it shows the translated destination.
        target = max(connection.requests, key=lambda trace: trace.has_passed).last.target
        for server in self._service.servers:
            if server.forwarding in TRANSLATED:
                if server.endpoint.address == target.address and server.endpoint.port in (0, target.port):
                    return server
            elif server.forwarding is Forwarding.TUN and server.endpoint.address == target.address:
                return server
        return self._server_of_client(connection.client)


def _without_port(server: Server) -> Endpoint:
    """Return a server as the table has it if its group is served by firewall mark."""
    return Endpoint(server.endpoint.address, 0)


def _age(connection: Connection) -> float:
    return time.monotonic() - connection.requests[0].seen_at


def _is_failing(connection: Connection) -> bool:
    """Return whether a rule or the server's side ends a connection, which a scanner cannot cause."""
    if connection.dropped():
        return True
    # The handshake has succeeded, or is too young to judge.
    if connection.is_complete or _age(connection) < SYN_REPEAT_MARGIN:
        return False
    if any(server.forwarding not in TRANSLATED for server in connection.service.servers):
        return False  # the answers of DR and TUN do not pass this node
    # Only the answers count that have left this node for the client, from the virtual address.
    answers = filter(connection.is_right_answer, connection.answers)
    # The server has sent only resets, or nothing at all.
    return all(answer.first.flags & RST for answer in answers)


def _is_conclusive(connection: Connection) -> bool:
    """Return whether a connection has data, and has got its answer or has waited long enough."""
    return connection.has_data and (connection.is_overdue or not connection.is_waiting)


def _names(servers: Sequence[Server]) -> str:
    names = ", ".join(str(server.endpoint) for server in servers[:MAX_NAMED])
    return names if len(servers) <= MAX_NAMED else f"{names} and {len(servers) - MAX_NAMED} more"
