"""Half-open TCP checks: a SYN that is made here, and the answer to it, without a connection.

All checks share one raw socket for each source address. The kernel does not know the connection and answers a
SYN-ACK with a reset, which frees the server's half of it. An answer is matched by the sequence number that it
acknowledges, which is random for each target. ICMP errors are not read: an unreachable host is a timeout.

Needs CAP_NET_RAW. Standards: raw(7), RFC 9293 section 3.5.
"""

from __future__ import annotations

import errno
import os
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from struct import Struct
from typing import Final

from keepalive_py.checkers.operations import ProbeFailed, SendSyn, Source
from keepalive_py.health.verdict import Reason
from keepalive_py.kernel.raw_tcp import attach, to_port
from keepalive_py.net import Address, Endpoint, family_of, parse_address
from keepalive_py.probing.errno_map import LocalProbeError, classify_errno
from keepalive_py.probing.reactor import NOT_SCHEDULED, Reactor
from keepalive_py.probing.sockets import ask_for_relay, enlarge_buffers, index_of, open_socket, sockaddr
from keepalive_py.wire.tcp import ACK, RST, SYN, Segment, encode

__all__ = ["HalfOpenCheck", "HalfOpenSockets"]

MAX_PACKETS: Final = 256  # read for one event
MAX_PACKET_SIZE: Final = 256
FIRST_RETRY_DELAY: Final = 1.0  # seconds until the SYN is sent again, doubled each time (as Linux does)
ANSWER: Final = Struct(">H6xIxB6x")  # source port, acknowledgment, flags
NEEDS_CAPABILITY: Final = "half_open needs CAP_NET_RAW"

OnResult = Callable[[ProbeFailed | None], None]


class HalfOpenCheck:
    """The SYN to one target, encoded once and sent for each run. The timer wheel calls `expire` to resend it.

    After a run without an answer, `is_valid` is False and the caller prepares a new check: the route, and
    with it the source address, may have changed.
    """

    __slots__ = (
        "_retransmit_delay",
        "_segment",
        "_socket",
        "_ticket",
        "address",
        "is_valid",
        "on_result",
        "port",
        "sequence",
        "slot",
    )

    def __init__(self, syn_socket: SynSocket, request: SendSyn, on_result: OnResult) -> None:
        self._socket = syn_socket
        self._retransmit_delay = 0.0  # until the next retransmission
        # If set, this token asks the daemon's relay to redirect the SYN to the virtual address on a DR or TUN
        # server.
        self._ticket = request.source.ticket
        self.port = request.target.port
        self.address = sockaddr(Endpoint(request.target.address, 0), request.source.interface)
        # A check with a source interface is never reused: the index changes if the interface is recreated.
        self.is_valid = request.source.interface is None
        self.on_result = on_result
        self.sequence = secrets.randbits(32)
        self.slot = NOT_SCHEDULED  # its place in the timer wheel, which maintains this attribute
        self._segment = encode(Segment(syn_socket.source, request.target, self.sequence, 0, SYN))

    def start(self) -> None:
        """Send the SYN. `on_result` gets None for a SYN-ACK, or the failure."""
        if self._ticket:
            ask_for_relay(self._socket.raw, self._socket.source.port, self._ticket)
        try:
            self.send()
        except OSError as error:
            self.is_valid = False
            raise classify_errno(error.errno or 0, "SYN") from None
        self._retransmit_delay = FIRST_RETRY_DELAY
        self._socket.waiting[self.sequence] = self
        self._socket.reactor.wheel.put(self, self._socket.reactor.clock() + FIRST_RETRY_DELAY)

    def send(self) -> None:
        """Send the segment once. Raises OSError."""
        self._socket.raw.sendto(self._segment, self.address)

    def expire(self, now: float) -> None:
        with suppress(OSError):  # the timeout of the probe decides
            self.send()
        self._retransmit_delay *= 2
        self._socket.reactor.wheel.put(self, now + self._retransmit_delay)

    def cancel(self) -> None:
        """Stop waiting without an answer, as at the timeout. The next run needs a new check."""
        self.is_valid = False
        self.end()

    def end(self) -> None:
        """Stop the retransmissions, and ignore further answers."""
        self._socket.reactor.wheel.take(self)
        self._socket.waiting.pop(self.sequence, None)


class HalfOpenSockets:
    """The raw sockets, opened at first use."""

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._sockets: dict[tuple[Source, Address], SynSocket] = {}

    def prepare(self, request: SendSyn, on_result: OnResult) -> HalfOpenCheck:
        """Return a check on the socket for its source. Reopen that socket if its interface was recreated."""
        # An optional source address may be missing on this host, so `local_address` finds the actual address.
        # The ticket is left out of the key, because it belongs to one check and the socket is shared.
        bind_address = None if request.source.is_optional else request.source.address
        key = (replace(request.source, ticket=b""), bind_address or local_address(request))
        syn_socket = self._sockets.get(key)
        if syn_socket is not None and syn_socket.index != index_of(request.source.interface):
            self._sockets.pop(key).close()
            syn_socket = None
        if syn_socket is None:
            syn_socket = self._sockets[key] = SynSocket(self._reactor, *key)
        return HalfOpenCheck(syn_socket, request, on_result)

    def close(self) -> None:
        for syn_socket in self._sockets.values():
            syn_socket.close()
        self._sockets.clear()


class SynSocket:
    """The raw socket of one source address, and a TCP socket that reserves the port without listening."""

    def __init__(self, reactor: Reactor, source: Source, address: Address) -> None:
        self.reactor = reactor
        self.index = index_of(source.interface)
        self.waiting: dict[int, HalfOpenCheck] = {}  # by sequence number
        bound = Source(address, source.port, source.interface, source.mark)
        family = family_of(address)
        self._port_reservation = open_socket(family, socket.SOCK_STREAM, bound)
        self.source = Endpoint(address, self._port_reservation.getsockname()[1])
        unbound_port = replace(bound, port=0)
        try:
            self.raw = open_socket(family, socket.SOCK_RAW, unbound_port, socket.IPPROTO_TCP)
        except LocalProbeError as error:
            self._port_reservation.close()
            # An error without a more specific reason is taken for the missing permission for raw sockets.
            if error.reason is Reason.LOCAL_ERROR:
                error = LocalProbeError(Reason.LOCAL_ERROR, NEEDS_CAPABILITY)
            raise error from None
        enlarge_buffers(self.raw)
        attach(self.raw, to_port(self.source))  # a BPF filter, because a raw socket gets all ports' segments
        reactor.add(self.raw.fileno(), self)

    def close(self) -> None:
        self.reactor.remove(self.raw.fileno())
        self.raw.close()
        self._port_reservation.close()

    def on_ready(self, events: int) -> None:
        """Read the answers; the reactor calls this. Only with IPv4 do they begin with the IP header."""
        for _ in range(MAX_PACKETS):
            try:
                packet, address = self.raw.recvfrom(MAX_PACKET_SIZE)
            except OSError:
                return
            if self.source.address.version == 4:
                ip_header_length = (packet[0] & 0x0F) * 4
                packet = packet[ip_header_length:]
            if len(packet) >= ANSWER.size:
                self._on_segment(address[0], *ANSWER.unpack_from(packet))

    def _on_segment(self, address: str, port: int, acknowledged: int, flags: int) -> None:
        # The answer acknowledges the sequence number of the SYN plus one.
        check = self.waiting.get((acknowledged - 1) & 0xFFFFFFFF)
        if check is None or port != check.port or address != check.address[0]:
            return
        if flags & RST:
            check.end()
            check.on_result(ProbeFailed(Reason.REFUSED, os.strerror(errno.ECONNREFUSED)))
        elif flags & (SYN | ACK) == SYN | ACK:
            check.end()
            check.on_result(None)


def local_address(request: SendSyn) -> Address:
    """Return the source address that the kernel chooses. To connect a datagram socket sends nothing."""
    datagram = open_socket(family_of(request.target.address), socket.SOCK_DGRAM, request.source)
    try:
        datagram.connect(sockaddr(request.target, request.source.interface))
        return parse_address(datagram.getsockname()[0].partition("%")[0])
    except OSError as error:
        raise classify_errno(error.errno or 0, "connect") from None
    finally:
        datagram.close()
