"""TCP segments, and a minimal TCP client that sends its own options. Pure.

The kernel's sockets cannot send arbitrary TCP options. `Client` opens a connection, sends one piece of data,
receives the answer, and closes with a reset. It retransmits, and acknowledges in order. It has no window, no
congestion control, and no options except the maximum segment size and the given one.

RFC 9293: header (3.1), options (3.2), pseudo header (3.1), states (3.3.2).
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from keepalive_py.net import Endpoint
from keepalive_py.wire.icmp import checksum as internet_checksum
from keepalive_py.wire.toa import pad

__all__ = ["ACK", "Client", "FIN", "PSH", "SegmentKind", "RST", "SYN", "Segment", "State", "encode", "parse"]

FIN: Final = 0x01
SYN: Final = 0x02
RST: Final = 0x04
PSH: Final = 0x08
ACK: Final = 0x10
TCP: Final = 6
# Ports, sequence and acknowledgment number, data offset, flags, window, checksum, urgent pointer.
HEADER: Final = struct.Struct(">HHIIBBHHH")
MODULUS: Final = 1 << 32
MAX_DATA_SIZE: Final = 1220  # bytes of data that fit into every path (RFC 8200: 1280, less headers)
MSS: Final = struct.pack(">BBH", 2, 4, MAX_DATA_SIZE)  # the option: kind, length, value
WINDOW: Final = 65535
FIRST_RETRY_DELAY: Final = 0.5  # seconds before a segment is sent again; doubled each time
MAX_RETRY_DELAY: Final = 4.0


@dataclass(frozen=True, slots=True)
class Segment:
    source: Endpoint
    target: Endpoint
    seq: int
    ack: int
    flags: int
    options: bytes = b""
    payload: bytes = b""


def encode(segment: Segment) -> bytes:
    """Encode a segment with its checksum. Raises WireError for more than 40 bytes of options."""
    options = pad(segment.options)
    head = HEADER.pack(
        segment.source.port, segment.target.port, segment.seq, segment.ack,
        (5 + len(options) // 4) << 4, segment.flags, WINDOW, 0, 0,
    )  # fmt: skip
    raw = head + options + segment.payload
    sum_ = checksum(segment.source, segment.target, raw)
    return raw[:16] + struct.pack(">H", sum_) + raw[18:]


def checksum(source: Endpoint, target: Endpoint, raw: bytes) -> int:
    """Compute the checksum of a segment with its pseudo header."""
    pseudo = source.address.packed + target.address.packed + struct.pack(">II", len(raw), TCP)
    return internet_checksum(pseudo + raw)


def parse(raw: bytes, source: Endpoint, target: Endpoint) -> Segment | None:
    """Return the segment between these two endpoints, or None for another or incomplete one. The kernel or
    the network card has verified the checksum."""
    if len(raw) < HEADER.size:
        return None
    from_port, to_port, seq, ack, offset, flags, _window, _sum, _urgent = HEADER.unpack_from(raw)
    start = (offset >> 4) * 4
    if (from_port, to_port) != (source.port, target.port) or not HEADER.size <= start <= len(raw):
        return None
    return Segment(source, target, seq, ack, flags, raw[HEADER.size : start], raw[start:])


class SegmentKind(enum.Enum):
    """A segment that can carry the option. FULLNAT kernels put it into all three."""

    SYN = "SYN"
    ACK = "ACK of the handshake"
    DATA = "first data"


class State(enum.Enum):
    OPENING = "opening"
    OPEN = "open"
    REFUSED = "refused"  # a reset in answer to the SYN
    RESET = "reset"
    FINISHED = "finished"  # the peer has sent all it had


class Client:
    """The client side of one connection, without I/O.

    The caller sends what `outgoing` holds, passes received segments to `receive`, and calls `resend` when
    `deadline` has passed. The constructor queues the SYN. Once `state` is OPEN, the caller may call `send`,
    and finds the answer in `received`. Finally it calls `leave`.

    `option` goes into the kinds of segment that `carriers` names. It precedes all other options, as it does
    in the segments of FULLNAT kernels. `first` is the initial sequence number.

        OPENING -- SYN-ACK --> OPEN -- FIN --> FINISHED
           | RST                | RST             | RST
        REFUSED               RESET             RESET
    """

    def __init__(
        self,
        source: Endpoint,
        target: Endpoint,
        option: bytes,
        carriers: Collection[SegmentKind],
        first: int,
        now: float,
    ) -> None:
        self.source = source
        self.target = target
        self.state = State.OPENING
        self.received = bytearray()
        self.outgoing: list[bytes] = []
        self.deadline = now + FIRST_RETRY_DELAY
        self._option = option
        self._carriers = frozenset(carriers)
        self._retry_delay = FIRST_RETRY_DELAY
        self._seq = first  # SND.UNA: it advances only when the peer acknowledges
        self._ack = 0  # RCV.NXT
        self._unacknowledged = b""
        self._push(SYN, self._option_in(SegmentKind.SYN) + MSS)

    def _option_in(self, kind: SegmentKind) -> bytes:
        return self._option if kind in self._carriers else b""

    def _push(self, flags: int, options: bytes = b"", payload: bytes = b"") -> None:
        segment = Segment(self.source, self.target, self._seq, self._ack, flags, options, payload)
        self.outgoing.append(encode(segment))

    def send(self, data: bytes, now: float) -> None:
        """Send at most MAX_DATA_SIZE bytes. Can be called once."""
        self._unacknowledged = data
        self._retry_delay = FIRST_RETRY_DELAY
        self.deadline = now + FIRST_RETRY_DELAY
        self._push(PSH | ACK, self._option_in(SegmentKind.DATA), data)

    def receive(self, raw: bytes, now: float) -> None:
        """Handle a segment from the peer's address. Segments of other connections are ignored."""
        segment = parse(raw, self.target, self.source)
        if segment is None or self.state in (State.REFUSED, State.RESET):
            return
        if self.state is State.OPENING:
            self._receive_while_opening(segment)
        elif segment.flags & RST:
            self.state = State.RESET
        else:
            self._receive_while_open(segment)

    def _receive_while_opening(self, segment: Segment) -> None:
        if not segment.flags & ACK or segment.ack != (self._seq + 1) % MODULUS:
            return
        if segment.flags & RST:
            self.state = State.REFUSED
        elif segment.flags & SYN:
            self._seq = segment.ack
            self._ack = (segment.seq + 1) % MODULUS
            self.state = State.OPEN
            self.deadline = float("inf")
            self._push(ACK, self._option_in(SegmentKind.ACK))

    def _receive_while_open(self, segment: Segment) -> None:
        if segment.flags & SYN:  # our ACK was lost
            self._push(ACK, self._option_in(SegmentKind.ACK))
            return
        if self._unacknowledged and segment.ack == (self._seq + len(self._unacknowledged)) % MODULUS:
            self._seq = segment.ack
            self._unacknowledged = b""
            self.deadline = float("inf")
        is_next = segment.seq == self._ack and self.state is State.OPEN
        if is_next and (segment.payload or segment.flags & FIN):
            self.received += segment.payload
            self._ack = (self._ack + len(segment.payload) + bool(segment.flags & FIN)) % MODULUS
            if segment.flags & FIN:
                self.state = State.FINISHED
        if segment.payload or segment.flags & FIN:
            self._push_ack()

    def _push_ack(self) -> None:
        """Acknowledge, with the sequence number behind our unacknowledged data."""
        after = (self._seq + len(self._unacknowledged)) % MODULUS
        self.outgoing.append(encode(Segment(self.source, self.target, after, self._ack, ACK)))

    def resend(self, now: float) -> None:
        """Repeat the last segment after the deadline."""
        self._retry_delay = min(self._retry_delay * 2, MAX_RETRY_DELAY)
        self.deadline = now + self._retry_delay
        if self.state is State.OPENING:
            self._push(SYN, self._option_in(SegmentKind.SYN) + MSS)
        elif self._unacknowledged:
            self._push(PSH | ACK, self._option_in(SegmentKind.DATA), self._unacknowledged)
        else:
            self.deadline = float("inf")

    def leave(self) -> None:
        """Send a reset, so that the peer does not wait for us."""
        if self.state in (State.OPEN, State.FINISHED):
            seq = (self._seq + len(self._unacknowledged)) % MODULUS
            self.outgoing.append(encode(Segment(self.source, self.target, seq, self._ack, RST | ACK)))
