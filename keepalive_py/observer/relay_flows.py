"""The connections of the relay, and the changes to their packets. Pure.

The relay lets a check reach a server at the virtual address, as the packets of clients do.

A check connects to a DR or TUN server's own address. `on_the_wire` gives its packets the virtual address as
their destination, and `Flows.restore` gives the answers the server's address as their source again.
"""

from __future__ import annotations

import math
import struct
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final, NamedTuple

from keepalive_py.config.blocks.check import ServicePath
from keepalive_py.net import Endpoint
from keepalive_py.wire import probes, tcp
from keepalive_py.wire.icmp import checksum

FLOW_TIME: Final = 60  # s for which an idle connection is known at least
MSS_OPTION: Final = b"\2\4"  # its kind and length

# The fields of the TCP header.
SOURCE_PORT: Final = slice(0, 2)
DESTINATION_PORT: Final = slice(2, 4)
BOTH_PORTS: Final = slice(0, 4)
SEQUENCE: Final = slice(4, 8)
ACKNOWLEDGEMENT: Final = slice(8, 12)
FLAGS: Final = 13
CHECKSUM: Final = slice(16, 18)
FIRST_OPTION: Final = slice(20, 22)  # its kind and length
MSS_VALUE: Final = slice(22, 24)  # if that is the first option


class Segment(NamedTuple):
    """A packet of TCP. `body` begins with the header of TCP."""

    source: bytes
    destination: bytes
    body: bytes

    @classmethod
    def decode(cls, packet: bytes) -> Segment:
        """Split an IPv4 or IPv6 packet into its source, its destination, and what follows the IP header."""
        if packet[0] >> 4 == 4:
            header_length = (packet[0] & 15) * 4
            return cls(packet[12:16], packet[16:20], packet[header_length:])
        return cls(packet[8:24], packet[24:40], packet[40:])

    @property
    def is_syn(self) -> bool:
        return bool(self.body[FLAGS] & tcp.SYN)

    def encode(self) -> bytes:
        """Return the IP packet, with a new checksum of TCP."""
        head = self.body[: CHECKSUM.start]
        tail = self.body[CHECKSUM.stop :]
        pseudo = self.source + self.destination + struct.pack(">II", len(self.body), probes.TCP)
        body = head + checksum(pseudo + head + tail).to_bytes(2) + tail
        return probes.ip_packet(ip_address(self.source), ip_address(self.destination), probes.TCP, body)


@dataclass(slots=True)
class Route:
    """The path of a check or a probe to its server. `where` is the name of the virtual server.

    `path` has the `virtual` address, and the `tunnel`, which is None for DR. With the last three fields,
    `relay` notices a check whose packets bypass it.
    """

    server: bytes
    path: ServicePath
    where: str = ""
    was_announced: bool = False  # the check has told the relay the port of a connection
    sent_at: float = -math.inf  # when a packet last left for the virtual address
    has_missed: bool = False  # no packet of the check's last run has passed the relay


class Flow(NamedTuple):
    route: Route
    sequence: int  # of its SYN


class Flows:
    """The relayed connections.

    They are indexed by our address and both ports, and then by server, because the kernel may use one local
    port for several servers.

    Entries expire in two generations. Every FLOW_TIME, `_recent` becomes `_older`, and the former `_older` is
    dropped. Each packet that we send moves its connection back into `_recent`.
    """

    def __init__(self) -> None:
        self._recent: dict[bytes, dict[bytes, Flow]] = {}
        self._older: dict[bytes, dict[bytes, Flow]] = {}
        self._rotated_at = 0.0

    def expire(self, now: float) -> None:
        if now - self._rotated_at > FLOW_TIME:
            self._older = self._recent
            self._recent = {}
            self._rotated_at = now

    def route_of(self, request: Segment, new: Route | None) -> Route | None:
        """Return the route of an outgoing packet, or None if its connection is not relayed.

        `new` is given for a SYN, and is recorded as the route of a new connection.
        """
        key = request.source + request.body[BOTH_PORTS]
        flows = self._recent.setdefault(key, self._older.pop(key, {}))
        if new is not None:
            # Remove first, so that the newest connection comes last. `restore` takes the last one for an
            # answer that has no acknowledgement number.
            flows.pop(request.destination, None)
            flows[request.destination] = Flow(new, int.from_bytes(request.body[SEQUENCE]))
        flow = flows.get(request.destination)
        return None if flow is None else flow.route

    def restore(self, answer: Segment) -> bytes | None:
        """Return an answer from a virtual address as one from its server, or None for other packets."""
        body = answer.body
        key = answer.destination + body[DESTINATION_PORT] + body[SOURCE_PORT]
        known = self._recent.get(key) or self._older.get(key, {})
        flows = [
            (server, flow)
            for server, flow in known.items()
            if flow.route.path.virtual.packed == answer.source
        ]
        if not flows or len(body) < probes.TCP_HEADER:
            return None
        if body[FLAGS] & tcp.ACK:
            # Several servers can have this virtual address. The answer belongs to the connection whose first
            # sequence number is closest below its acknowledgement, and that one is sorted last.
            acknowledged = int.from_bytes(body[ACKNOWLEDGEMENT])
            flows.sort(key=lambda candidate: -((acknowledged - candidate[1].sequence) % tcp.MODULUS))
        server, flow = flows[-1]
        path = flow.route.path
        if path.tunnel is not None and body[FLAGS] & tcp.SYN and body[FIRST_OPTION] == MSS_OPTION:
            # Our segments need room for the header of the tunnel.
            mss = int.from_bytes(body[MSS_VALUE]) - probes.overhead(path.virtual, path.tunnel)
            body = body[: MSS_VALUE.start] + max(0, mss).to_bytes(2) + body[MSS_VALUE.stop :]
        return Segment(server, answer.destination, body).encode()


def on_the_wire(request: Segment, path: ServicePath) -> bytes:
    """Return a packet for a server as IPVS would send that of a client."""
    packet = request._replace(destination=path.virtual.packed).encode()
    if path.tunnel is None:
        return packet
    source = Endpoint(ip_address(request.source), int.from_bytes(request.body[SOURCE_PORT]))
    return probes.encapsulated(packet, source, ip_address(request.destination), path.tunnel)
