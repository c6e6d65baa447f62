"""TCP connections made by hand, with any options in any segment, in unusual packets too."""

from __future__ import annotations

import secrets
import select
import socket
import struct
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from keepalive_py.kernel.raw_tcp import RawPort
from keepalive_py.net import Endpoint
from keepalive_py.wire.icmp import checksum
from keepalive_py.wire.tcp import ACK, PSH, RST, SYN, Segment, encode, parse

MSS = b"\2\4\5\xb4"
TCP, FRAGMENT_HEADER = 6, 44
ETH_P_IP = 0x0800
MIN_FRAME_PAYLOAD = 46  # bytes; Ethernet pads shorter packets

Sender = Callable[[RawPort, bytes], None]


def send_plain(port: RawPort, segment: bytes) -> None:
    port.send([segment])


def send_behind_extension(port: RawPort, segment: bytes) -> None:
    """Send with an IPv6 extension header, which has only padding (RFC 8200, 4.2)."""
    port.raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_DSTOPTS, bytes((0, 0, 1, 4, 0, 0, 0, 0)))
    port.send([segment])


def send_padded(port: RawPort, segment: bytes) -> None:
    """Send in an Ethernet frame whose padding is not zero, over IPv4 to the only neighbour."""
    table = [line.split() for line in Path("/proc/thread-self/net/arp").read_text().splitlines()]
    ((mac, interface),) = {(row[3], row[5]) for row in table if row[2] == "0x2"}  # complete entries
    frame = ip_packet(port, segment).ljust(MIN_FRAME_PAYLOAD, b"\xaa")
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
        link.sendto(frame, (interface, ETH_P_IP, 0, 0, bytes.fromhex(mac.replace(":", ""))))


def fragments_of(size: int) -> Sender:
    """Return the function that sends longer segments in two fragments. The first has `size` bytes."""

    def send(port: RawPort, segment: bytes) -> None:
        if len(segment) <= size:
            return port.send([segment])
        number = secrets.randbits(16)
        with socket.socket(port.target.family, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for part, offset in ((segment[:size], 0), (segment[size:], size)):
                packet = ip_packet(port, part, (number, offset, offset == 0))
                raw.sendto(packet, (str(port.target.address), 0))
        return None

    return send


def ip_packet(port: RawPort, data: bytes, fragment: tuple[int, int, bool] | None = None) -> bytes:
    """Return the data with an IP header. `fragment`: number, offset in bytes, and whether more follow."""
    number, offset, has_more = fragment or (0, 0, False)
    addresses = port.source.address.packed + port.target.address.packed
    if port.target.address.version == 6:
        extension = struct.pack("!BxHI", TCP, offset | has_more, number)
        return (
            struct.pack("!IHBB", 6 << 28, 8 + len(data), FRAGMENT_HEADER, 64) + addresses + extension + data
        )
    fields = (0x45, 0, 20 + len(data), number, has_more << 13 | offset // 8, 64, TCP)
    header = struct.pack("!BBHHHBB", *fields)
    return header + struct.pack("!H", checksum(header + bytes(2) + addresses)) + addresses + data


@dataclass(frozen=True)
class Handshake:
    """The options of each segment, and the data. `ahead`: the bytes from this position on are sent first.
    `send` puts the segments into packets. `limit`: seconds for each answer."""

    syn: bytes = MSS
    ack: bytes = b""
    data: bytes = b""
    payload: bytes = b"x\n"
    sends_ack: bool = True
    ahead: int = 0
    send: Sender = send_plain
    limit: float = 10.0

    def run(self, target: Endpoint, source: str = "") -> tuple[Endpoint, str]:
        """Return the client's own address and the reply; "" if there is none."""
        with closing(RawPort(target, source)) as port:
            connection = _Connection(port, self.send, self.limit)
            try:
                return port.source, self._converse(connection)
            finally:
                connection.send(RST)

    def _converse(self, connection: _Connection) -> str:
        connection.send(SYN, self.syn)
        answer = connection.receive()
        if answer is None or not answer.flags & SYN:
            return ""
        connection.seq, connection.ack = answer.ack, answer.seq + 1
        if self.sends_ack:
            connection.send(ACK, self.ack)
        if self.ahead:
            connection.send(PSH | ACK, self.data, self.payload[self.ahead :], self.ahead)
            time.sleep(0.05)  # so that the server has it before the beginning
        connection.send(PSH | ACK, b"" if self.ahead else self.data, self.payload)
        while (answer := connection.receive()) is not None and not answer.flags & RST:
            if answer.payload:
                connection.seq = answer.ack
                return answer.payload.decode()
        return ""


class _Connection:
    def __init__(self, port: RawPort, sender: Sender, limit: float) -> None:
        self.port = port
        self.sender = sender
        self.limit = limit
        self.seq = secrets.randbits(31)
        self.ack = 0

    def send(self, flags: int, options: bytes = b"", payload: bytes = b"", ahead: int = 0) -> None:
        segment = Segment(
            self.port.source, self.port.target, self.seq + ahead, self.ack, flags, options, payload
        )
        self.sender(self.port, encode(segment))

    def receive(self) -> Segment | None:
        poller = select.poll()
        poller.register(self.port, select.POLLIN)
        while poller.poll(self.limit * 1000):
            for raw in self.port.receive():
                segment = parse(raw, self.port.target, self.port.source)
                if segment is not None:
                    return segment
        return None
