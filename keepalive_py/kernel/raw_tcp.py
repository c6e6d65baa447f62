"""A TCP port of this host for segments that the daemon makes itself.

The kernel does not know a connection whose segments we make ourselves. It would answer the peer's segments
with a reset, and so end the connection. To prevent that, a listening socket reserves the port, and a filter
on that socket drops everything, so the kernel neither processes nor answers the segments. A raw socket gets
its copy of each segment before that drop, and its own filter selects this peer and port. No firewall rule or
address of the host is changed.

Needs CAP_NET_RAW (raw(7)). The filters are classic BPF (socket(7), SO_ATTACH_FILTER). IPv4 raw sockets
deliver the IP header as well, IPv6 ones do not (RFC 3542).
"""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from socket import SocketType
from typing import Any, Final

from keepalive_py.net import Address, Endpoint, parse_address
from keepalive_py.text import encode_text

__all__ = ["RawPort", "attach", "to_port"]

SO_ATTACH_FILTER: Final = 26  # asm-generic/socket.h
SO_MARK: Final = 36
# Instructions of classic BPF: opcode, jump if true, jump if false, constant.
PASS = (0x06, 0, 0, 0x40000)
DROP = (0x06, 0, 0, 0)
LOAD_HEADER_LENGTH: Final = (0xB1, 0, 0, 0)  # X = the length of the IPv4 header
SKIP_IPV6_HEADER: Final = (0x01, 0, 0, 40)  # X = 40
LOAD_HALF_WORD: Final = 0x28  # at the constant
LOAD_HALF_WORD_AFTER_X: Final = 0x48  # at X + the constant
LOAD_BYTE_AFTER_X: Final = 0x50
JUMP_IF_EQUAL: Final = 0x15
JUMP_IF_ANY_BIT: Final = 0x45
MAX_PACKET_BYTES: Final = 65535
BATCH_SIZE: Final = 64
Instruction = tuple[int, int, int, int]


class RawPort:
    """A port for segments to `target`. `source` is the address and port that they leave from."""

    def __init__(
        self, target: Endpoint, address: str = "", port: int = 0, interface: str = "", mark: int = 0
    ) -> None:
        """Reserve the local `address` and `port`; the kernel chooses those that are not given.

        Raises OSError, with EPERM without CAP_NET_RAW.
        """
        self.target = target
        self._sockets: list[socket.socket] = []
        try:
            self._open(target, address, port, interface, mark)
        except BaseException:
            self.close()
            raise

    def _open(self, target: Endpoint, address: str, port: int, interface: str, mark: int) -> None:
        self.raw = self._socket(socket.SOCK_RAW, interface, mark)  # first, because it needs the privilege
        listener = self._socket(socket.SOCK_STREAM, interface, mark)
        attach(listener, [DROP])
        address = address or self._address_towards(target, interface, mark)
        listener.bind(_sockaddr(parse_address(address.partition("%")[0]), port, interface))
        listener.listen(0)
        name = listener.getsockname()
        self.source = Endpoint(parse_address(name[0].partition("%")[0]), name[1])
        attach(self.raw, between(target, self.source))
        self.raw.bind(_sockaddr(self.source.address, 0, interface))
        self.raw.connect(_sockaddr(target.address, 0, interface))
        if target.address.version == 6:
            # Let the kernel compute the checksum, which is at offset 16 of the TCP header.
            self.raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, 16)

    def _socket(self, kind: int, interface: str, mark: int) -> socket.socket:
        protocol = socket.IPPROTO_TCP if kind == socket.SOCK_RAW else 0
        new = socket.socket(self.target.family, kind | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC, protocol)
        self._sockets.append(new)
        if interface:
            new.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, encode_text(interface))
        if mark:
            # Python takes a signed int, and the kernel reads it as unsigned.
            new.setsockopt(socket.SOL_SOCKET, SO_MARK, mark - (1 << 32) if mark >= 1 << 31 else mark)
        return new

    def _address_towards(self, target: Endpoint, interface: str, mark: int) -> str:
        """Return the source address that the kernel would choose. Connecting a datagram socket sends
        nothing."""
        datagram = self._socket(socket.SOCK_DGRAM, interface, mark)
        datagram.connect(_sockaddr(target.address, target.port, interface))
        return str(datagram.getsockname()[0])

    def fileno(self) -> int:
        return self.raw.fileno()

    def send(self, segments: list[bytes]) -> None:
        """Send all segments and empty the list. Segments that do not fit into the buffer are lost."""
        while segments:
            with suppress(BlockingIOError):
                self.raw.send(segments[0])
            segments.pop(0)

    def receive(self) -> Iterator[bytes]:
        """Yield up to BATCH_SIZE segments without IP headers. Raises OSError for an ICMP error."""
        for _ in range(BATCH_SIZE):
            try:
                packet = self.raw.recv(MAX_PACKET_BYTES)
            except BlockingIOError:
                return
            yield packet if self.target.address.version == 6 else packet[(packet[0] & 15) * 4 :]

    def close(self) -> None:
        for opened in self._sockets:
            opened.close()


def _sockaddr(address: Address, port: int, interface: str) -> tuple[Any, ...]:
    """Return the address for bind(2) and connect(2). A link-local IPv6 address has the interface as scope."""
    if address.version == 4 or not (interface and address.is_link_local):
        return (str(address), port)
    return (str(address), port, 0, socket.if_nametoindex(interface))


def between(target: Endpoint, source: Endpoint) -> list[Instruction]:
    """Return the filter that passes only segments from the port of `target` to that of `source`."""
    if target.address.version == 4:
        return [LOAD_HEADER_LENGTH, *_ports(LOAD_HALF_WORD_AFTER_X, target.port, source.port)]
    return _ports(LOAD_HALF_WORD, target.port, source.port)


def to_port(source: Endpoint) -> list[Instruction]:
    """Return the filter that passes only segments to the port of `source`."""
    if source.address.version == 4:
        load = [LOAD_HEADER_LENGTH, (LOAD_HALF_WORD_AFTER_X, 0, 0, 2)]
    else:
        load = [(LOAD_HALF_WORD, 0, 0, 2)]
    return [*load, (JUMP_IF_EQUAL, 0, 1, source.port), PASS, DROP]


def _ports(load: int, from_port: int, to_port: int) -> list[Instruction]:
    return [
        (load, 0, 0, 0),  # the source port
        (JUMP_IF_EQUAL, 0, 3, from_port),
        (load, 0, 0, 2),  # the destination port
        (JUMP_IF_EQUAL, 0, 1, to_port),
        PASS,
        DROP,
    ]


def attach(to: SocketType, program: Sequence[Instruction]) -> None:
    """Attach a BPF program to a socket."""
    code = b"".join(struct.pack("=HBBI", *instruction) for instruction in program)
    memory = ctypes.create_string_buffer(code)
    to.setsockopt(
        socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("@HP", len(program), ctypes.addressof(memory))
    )
