"""Takes checks and probes to the virtual address of a DR or TUN server.

Clients reach such a server at the virtual address, so that is the address to test. The relay rewrites the
packets of health checks (`check_via_service`) and of the observer's *probes*, which are single TCP
handshakes. It gets the packets through a netfilter queue. A `Route` is a server's address with the *path* of
its clients: the virtual address, and for TUN the tunnel. `Flows` has the route of each relayed connection.

A check or probe connects its socket to the server's own address. So routing, conntrack and the firewall see
an ordinary connection, whether or not this node has the virtual address. Then:

1. Before it connects, a check *announces* itself with a datagram on loopback. The datagram has the check's
   port and its *ticket*, which is a digest of its path: see `probing.sockets.ask_for_relay`. A probe calls
   `Relay.carrying` instead.
2. The rules queue each outgoing packet of the connection to the relay, which gives it the virtual address as
   its destination, and for TUN the tunnel's header.
3. The rules queue each answer too, and the relay changes its source back to the server's address.

`relay_rules` builds those rules.

DR needs one more step. The kernel chooses the next hop by the destination in the packet, which would be the
virtual address, unless the route names the next hop. The route of a raw socket does. So the relay drops the
packet and sends it again, unchanged, from a raw socket; only this *resent* copy gets the virtual address. A
rule at the egress hook would avoid that step. But such a rule names an interface, and a saved ruleset with it
fails to load where the interface is missing.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.keywords.clients import DIRECT, path_to, relayed_checks
from keepalive_py.config.model import Config, RealServer, VirtualServer
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.dataplane.capabilities import RELAYED_CHECKS, RELAYED_PROBES, Capabilities
from keepalive_py.dataplane.table_reconciler import ManagedTable, TableReconciler
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.messages.names import vs_label
from keepalive_py.health.verdict import Passed, Reason, Unknown, Verdict
from keepalive_py.kernel.packet_queue import PacketQueue, Queued
from keepalive_py.kernel_resources import PREROUTING, RELAY_TABLE, RELAYED_PRIORITY
from keepalive_py.net import DPVS, IPVS, Address, Protocol, family_of
from keepalive_py.observer.relay_flows import SOURCE_PORT, Flows, Route, Segment, on_the_wire
from keepalive_py.observer.relay_rules import relay_table
from keepalive_py.probing import Engine
from keepalive_py.problem import Problem, merged
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition

__all__ = ["Relay"]

MAX_ANNOUNCED: Final = 1 << 17  # connections whose SYN has not come
IPV4_PROTOCOL_OFFSET: Final = 9
# A check announces itself with a datagram. The UDP header is followed by the check's port, and its ticket.
ANNOUNCED_PORT: Final = slice(8, 10)
ANNOUNCED_TICKET: Final = slice(10, None)
FAILURE: Final = Problem(
    "check_not_via_service",
    "checks and probes cannot reach the virtual address of DR and TUN servers; checks go to their own",
    remedy="load the kernel modules nft_queue and nfnetlink_queue, and grant CAP_NET_RAW",
)


MISSED: Final = Unknown(Reason.LOCAL_ERROR, "the check has missed its path to the virtual address")
MISSED_REMEDY: Final = "let the firewall pass these checks and UDP to 127.0.0.1, or choose another `mark_bit`"
NOT_RELAYED: Final = "a check does not travel as the packets of clients do"
NOT_RELAYED_REMEDY: Final = "give this virtual server `check_via_service off`"


class Relay(Component):
    """Sends health checks and probes to the virtual address on a DR or TUN server.

    `dataplane` is the name of the dataplane."""

    name = "relay"

    def __init__(
        self, dataplane: str, capabilities: Capabilities, reconciler: TableReconciler, engine: Engine
    ) -> None:
        self._clock = engine.clock
        # The engine passes the result of each relayed check through `_review_verdict` from now on.
        engine.review = self._review_verdict
        self._capabilities = capabilities
        self._is_active = dataplane in (IPVS, DPVS)
        self._condition = Condition()  # runs `_open_and_write`, and has a problem while that fails
        self._unrelayed_checks = Condition()  # the problems of checks that cannot take the clients' path
        self._routes: dict[bytes, Route] = {}  # of checks, by their ticket
        # The problems of checks whose packets have not passed the relay, by their ticket.
        self._missed: dict[bytes, Problem] = {}
        # The connections whose SYN is expected, by the server's address and our port.
        self._announced: dict[bytes, Route] = {}
        self._flows = Flows()
        self._resources = contextlib.ExitStack()
        self._queue: PacketQueue | None = None
        self._table = ManagedTable(reconciler, RELAY_TABLE, self._condition)
        self._raw_sockets: dict[int, socket.socket] = {}
        self._servers: set[Address] = set()
        self._mark = 0  # the firewall mark of the raw sockets
        self._is_ipvs_in_other_namespace = False

    async def prepare(self, config: Config) -> None:
        """Add the routes of `config` and keep the old ones, because checks of both run during a reload."""
        await self._update_routes(config, self._routes, self._servers)

    async def configure(self, config: Config) -> None:
        await self._update_routes(config, {}, set())

    async def prepare_pools(self, change: PoolChange) -> None:
        if change.concerns(_may_be_relayed):
            await self.prepare(change.config)

    async def follow_pools(self, change: PoolChange) -> None:
        if change.concerns(_may_be_relayed):
            await self.configure(change.config)

    async def _update_routes(self, config: Config, routes: dict[bytes, Route], servers: set[Address]) -> None:
        """Relay for the checks and servers of `config`, in addition to these `routes` and `servers`."""
        routes = dict(routes)
        servers = set(servers)
        unrelayed = []
        for vs in config.virtual_servers:
            if vs.observe_clients or vs.check_via_service:
                servers.update(rs.endpoint.address for rs in vs.real_servers if rs.forwarding in DIRECT)
            for check, blocker in relayed_checks(vs):
                if check.service_path is None:  # it cannot be relayed, and `blocker` says why
                    unrelayed.append(
                        Problem(FAILURE.kind, NOT_RELAYED, vs_label(vs), blocker, NOT_RELAYED_REMEDY)
                    )
                else:
                    ticket = check.ticket()
                    route = Route(check.target.address.packed, check.service_path)
                    # Keep an existing route: open connections record in it that their packets have passed.
                    routes[ticket] = self._routes.get(ticket, route)
                    routes[ticket].where = vs_label(vs)
        self._unrelayed_checks.set(dict.fromkeys(unrelayed))
        self._routes = routes
        self._servers = servers
        self._mark = 1 << config.global_defs.mark_bit
        self._missed = {ticket: missed for ticket, missed in self._missed.items() if ticket in routes}
        self._is_ipvs_in_other_namespace = config.global_defs.net_namespace_ipvs is not None
        is_impossible = any(map(self._capabilities.lack, (RELAYED_CHECKS, RELAYED_PROBES)))
        if servers and self._is_active and not is_impossible:
            await self._condition.keep(self._open_and_write, FAILURE)
        else:
            await self.close(keep_table=False)

    async def close(self, *, keep_table: bool) -> None:
        """Stop relaying. The rules are removed even with `keep_table`: nobody would serve their queue."""
        await self._condition.end()
        self._queue = None
        self._raw_sockets = {}
        self._missed = {}
        with self._resources:  # closes the queue and the raw sockets afterwards
            await self._table.close(keep_table=False)

    def problems(self) -> list[Problem]:
        return merged(dict.fromkeys(self._missed.values()))

    def _review_verdict(self, check: NetworkCheckConfig, verdict: Verdict, started: float) -> Verdict:
        """Return the verdict that counts for a run of a check.

        A run has *missed* its path if none of its packets has passed the relay. It has then tested the
        server's own address, and not the virtual address.

        - A failure becomes `Unknown`, because a healthy server may listen on the virtual address alone.
        - A success counts only from the second miss in a row, because a single miss may come from a reload of
          the firewall.
        - A PYTHON_CHECK that has never announced a connection keeps its verdict: it cannot be relayed.
        """
        ticket = check.ticket()
        route = self._routes.get(ticket)
        if route is None or self._queue is None or self._condition.problems or isinstance(verdict, Unknown):
            return verdict
        missed_last_time = route.has_missed
        route.has_missed = route.sent_at < started
        if not route.has_missed:
            self._missed.pop(ticket, None)
            return verdict
        if check.KIND == "PYTHON_CHECK" and not route.was_announced:
            evidence = f"{check.label()} opens no TCP connection to its server with Python's sockets"
            self._report(
                ticket, Problem(FAILURE.kind, NOT_RELAYED, route.where, evidence, NOT_RELAYED_REMEDY)
            )
            return verdict
        what = "a check misses its path to the virtual address, and removes no server"
        evidence = f"no packet of {check.KIND} for {check.target.address} has passed the relay"
        self._report(ticket, Problem(FAILURE.kind, what, route.where, evidence, MISSED_REMEDY))
        return verdict if missed_last_time and isinstance(verdict, Passed) else MISSED

    def _report(self, ticket: bytes, problem: Problem) -> None:
        if not self._missed:
            log.condition(problem.kind, f"Problem: {problem}; remedy: {problem.remedy}")
        self._missed[ticket] = problem

    @contextlib.contextmanager
    def carrying(self, probe: socket.socket, virtual: Address, rs: RealServer) -> Iterator[None]:
        """Take the connection of a bound socket to a virtual address. Raises KeepaliveError, OSError."""
        if self._queue is None or self._condition.problems or self._is_ipvs_in_other_namespace:
            raise KeepaliveError("probes cannot reach the virtual address of a DR or TUN server")
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, RELAYED_PRIORITY)  # the rules match on this
        connection_key = rs.endpoint.address.packed + probe.getsockname()[1].to_bytes(2)
        self._announced[connection_key] = Route(rs.endpoint.address.packed, path_to(virtual, rs))
        try:
            yield
        finally:
            self._announced.pop(connection_key, None)

    async def _open_and_write(self) -> None:
        """Open the queue and the raw sockets if they are missing, and write the rules."""
        loop = asyncio.get_running_loop()
        if self._queue is None:
            queue = self._resources.enter_context(contextlib.closing(PacketQueue()))
            self._queue = queue
            loop.add_reader(queue.fileno(), queue.serve, self._relay)
            self._resources.callback(loop.remove_reader, queue.fileno())
        for family in set(map(family_of, self._servers)) - self._raw_sockets.keys():
            sender = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW)
            self._raw_sockets[family] = self._resources.enter_context(sender)
        for sender in self._raw_sockets.values():
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("=I", self._mark))
        await self._table.write(relay_table(self._servers, self._mark, self._queue.number))

    def _relay(self, queued: Queued) -> bytes | None:
        """Handle one queued packet. Return the packet that replaces it, or None to drop it.

        | packet | action |
        |---|---|
        | a check's announcement | expect its SYN, and drop the datagram |
        | a server's answer | change its source to the server's address |
        | outgoing, of an unknown connection | pass it unchanged |
        | outgoing, for TUN or resent | change its destination to the virtual address |
        | outgoing, for DR | resend it, and drop the original |
        """
        segment = Segment.decode(queued.packet)
        now = self._clock()
        self._flows.expire(now)
        is_ipv4 = queued.packet[0] >> 4 == 4
        if is_ipv4 and queued.packet[IPV4_PROTOCOL_OFFSET] == Protocol.UDP:
            self._announce(segment.body[ANNOUNCED_PORT], segment.body[ANNOUNCED_TICKET])
            return None
        if queued.hook == PREROUTING:
            return self._flows.restore(segment) or queued.packet  # unchanged if its connection is unknown
        is_resent = bool(queued.mark & self._mark)
        connection_key = segment.destination + segment.body[SOURCE_PORT]
        opens_connection = segment.is_syn and not is_resent
        announced_route = self._announced.pop(connection_key, None) if opens_connection else None
        route = self._flows.route_of(segment, announced_route)
        if route is None:
            return queued.packet
        if route.path.tunnel is not None or is_resent:
            route.sent_at = now
            return on_the_wire(segment, route.path)
        # The first pass of a DR packet: resend it from the raw socket, which fixes its next hop.
        server = ip_address(segment.destination)
        # If the send fails, TCP retransmits the packet.
        with contextlib.suppress(OSError):
            self._raw_sockets[family_of(server)].sendto(queued.packet, (str(server), 0))
        return None

    def _announce(self, port: bytes, ticket: bytes) -> None:
        route = self._routes.get(ticket)
        if route is not None:
            if len(self._announced) >= MAX_ANNOUNCED:
                self._announced.clear()
            self._announced[route.server + port] = route
            route.was_announced = True


def _may_be_relayed(vs: VirtualServer) -> bool:
    is_wanted = vs.observe_clients or vs.check_via_service
    return is_wanted and any(rs.forwarding in DIRECT for rs in vs.real_servers)
