"""ICMP echo for thousands of targets, over one socket for each address family and source.

An unprivileged ICMP socket (icmp(7), net.ipv4.ping_group_range) is preferred to a raw one (CAP_NET_RAW). A
reply is matched by sequence number and address. With IP_RECVERR the kernel also reports which request caused
an ICMP error, so an unreachable target fails at once.
"""

from __future__ import annotations

import os
import secrets
import socket
import struct
from collections.abc import Callable
from socket import SocketType
from typing import Final

from keepalive_py.checkers.operations import Ping, ProbeFailed, Source
from keepalive_py.health.verdict import Reason
from keepalive_py.net import Endpoint, Family, family_of
from keepalive_py.probing.errno_map import PEER_ERRORS, LocalProbeError, classify_errno
from keepalive_py.probing.reactor import Reactor
from keepalive_py.probing.sockets import IP_RECVERR, open_socket, sockaddr
from keepalive_py.wire.icmp import Echo, encode_echo, parse_echo, parse_reply, strip_ip_header
from keepalive_py.wire.padding import payload

__all__ = ["PendingEcho", "Pings"]

MAX_PACKETS: Final = 64  # read for one event
MAX_PACKET_SIZE: Final = 65535
PROTOCOL: Final = {Family.INET: socket.IPPROTO_ICMP, Family.INET6: socket.IPPROTO_ICMPV6}
SO_EE_ORIGIN_LOCAL: Final = 1  # linux/errqueue.h
EXTENDED_ERROR: Final = struct.Struct("=IBBBxII")  # struct sock_extended_err of linux/errqueue.h
ICMP_FILTER: Final = (255, 1)  # SOL_RAW, linux/icmp.h: a mask of the types that are dropped
ICMP6_FILTER: Final = (socket.IPPROTO_ICMPV6, 1)

OnResult = Callable[[float | ProbeFailed], None]


class PendingEcho:
    """A request that waits for its reply."""

    __slots__ = ("address", "echo_socket", "on_result", "sent_at", "sequence")

    def __init__(
        self, echo_socket: EchoSocket, sequence: int, address: str, sent_at: float, on_result: OnResult
    ) -> None:
        self.echo_socket = echo_socket
        self.sequence = sequence
        self.address = address
        self.sent_at = sent_at
        self.on_result = on_result

    def cancel(self) -> None:
        self.echo_socket.pending.pop(self.sequence, None)


class Pings:
    """The echo sockets, opened at first use."""

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._sockets: dict[tuple[Family, Source], EchoSocket] = {}

    def send(self, request: Ping, on_result: OnResult) -> PendingEcho:
        """Send one request. `on_result` gets the round-trip time in seconds, or the failure."""
        key = (family_of(request.target), request.source)
        echo_socket = self._sockets.get(key)
        if echo_socket is None:
            echo_socket = self._sockets[key] = EchoSocket(self._reactor, *key)
        return echo_socket.send(request, on_result)

    def close(self) -> None:
        for echo_socket in self._sockets.values():
            echo_socket.close()
        self._sockets.clear()


class EchoSocket:
    """One ICMP socket and its pending requests by sequence number."""

    def __init__(self, reactor: Reactor, family: Family, source: Source) -> None:
        self._reactor = reactor
        self._family = family
        self._interface = source.interface
        self._socket, self._is_raw = _open(family, source)
        self._identifier = secrets.randbelow(0xFFFF) + 1  # replaced by the kernel if the socket is not raw
        self._sequence = 0
        self.pending: dict[int, PendingEcho] = {}
        self._socket.setsockopt(*IP_RECVERR[family], 1)
        reactor.add(self._socket.fileno(), self)

    def close(self) -> None:
        self._reactor.remove(self._socket.fileno())
        self._socket.close()

    def send(self, request: Ping, on_result: OnResult) -> PendingEcho:
        sequence = self._next_sequence()
        packet = encode_echo(self._family, Echo(self._identifier, sequence, payload(request.payload_size)))
        address = sockaddr(Endpoint(request.target, 0), self._interface)
        try:
            self._socket.sendto(packet, address)
        except OSError:
            # It may be the error of an earlier request, which is in the error queue as well.
            self._read_errors()
            try:
                self._socket.sendto(packet, address)
            except OSError as error:
                raise classify_errno(error.errno or 0, "ping") from None
        echo = PendingEcho(self, sequence, address[0], self._reactor.clock(), on_result)
        self.pending[sequence] = echo
        return echo

    def _next_sequence(self) -> int:
        for _ in range(0x10000):
            self._sequence = self._sequence % 0xFFFF + 1
            if self._sequence not in self.pending:
                return self._sequence
        raise LocalProbeError(Reason.LOCAL_ERROR, "ping: all 65535 sequence numbers are in use")

    def on_ready(self, events: int) -> None:
        self._read_errors()
        for _ in range(MAX_PACKETS):
            try:
                packet, address = self._socket.recvfrom(MAX_PACKET_SIZE)
            except BlockingIOError:
                return
            except OSError:
                continue  # an ICMP error, which is in the error queue together with its request
            self._on_reply(packet, address[0])

    def _on_reply(self, packet: bytes, address: str) -> None:
        if self._is_raw and self._family is Family.INET:
            packet = strip_ip_header(packet)
        reply = parse_reply(self._family, packet)
        if reply is None or (self._is_raw and reply.identifier != self._identifier):
            return
        request = self.pending.get(reply.sequence)
        if request is not None and request.address == address.partition("%")[0]:
            del self.pending[reply.sequence]
            request.on_result(self._reactor.clock() - request.sent_at)

    def _read_errors(self) -> None:
        for _ in range(MAX_PACKETS):
            try:
                packet, ancillary, _flags, _address = self._socket.recvmsg(
                    MAX_PACKET_SIZE, 512, socket.MSG_ERRQUEUE
                )
            except OSError:
                return
            for level, kind, content in ancillary:
                if (level, kind) == IP_RECVERR[self._family]:
                    self._on_icmp_error(packet, content)

    def _on_icmp_error(self, packet: bytes, content: bytes) -> None:
        number, origin, *_ = EXTENDED_ERROR.unpack_from(content)
        quoted = parse_echo(self._family, packet)
        if quoted is None or origin == SO_EE_ORIGIN_LOCAL:
            return
        if self._is_raw and quoted.identifier != self._identifier:
            return
        request = self.pending.pop(quoted.sequence, None)
        if request is not None:
            request.on_result(ProbeFailed(PEER_ERRORS.get(number, Reason.UNREACHABLE), os.strerror(number)))


def _open(family: Family, source: Source) -> tuple[SocketType, bool]:
    """Return an ICMP socket, and whether it is a raw one."""
    try:
        return open_socket(family, socket.SOCK_DGRAM, source, PROTOCOL[family]), False
    except LocalProbeError:
        sock = open_socket(family, socket.SOCK_RAW, source, PROTOCOL[family])
    if family is Family.INET:
        sock.setsockopt(*ICMP_FILTER, struct.pack("=I", ~(1 << 0) & 0xFFFFFFFF))
    else:
        blocked_types = [0xFFFFFFFF] * 8
        blocked_types[129 >> 5] &= ~(1 << (129 & 31)) & 0xFFFFFFFF
        sock.setsockopt(*ICMP6_FILTER, struct.pack("=8I", *blocked_types))
    return sock, True
