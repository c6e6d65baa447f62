"""The sockets of BFD over UDP: RFC 5881 sections 4 and 5, RFC 5883.

Sessions with the same local address and port share a receiving socket. Each session has a sending socket with
a source port of its own.
"""

from __future__ import annotations

import errno
import secrets
import socket
import struct
from collections.abc import Mapping
from typing import Final, NamedTuple

from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.net import Address, Family, family_of
from keepalive_py.wire.bfd import PORT_MULTIHOP, PORT_SINGLE_HOP

__all__ = ["Datagram", "Local", "destination", "has_datagram", "local_of", "read", "receiver", "sender"]

FIRST_SOURCE_PORT: Final = 49152  # RFC 5881 section 4
SOURCE_PORTS: Final = 65536 - FIRST_SOURCE_PORT
MAX_BIND_ATTEMPTS: Final = 100
INTERNETWORK_CONTROL: Final = 0xC0  # CS6, as routing protocols are sent
MAX_PACKET_BYTES: Final = 128  # a control packet has 24 bytes, and at most 28 of authentication
# Large, so that a flood does not crowd out the neighbors' packets. The kernel limits it to net.core.rmem_max.
RECEIVE_BUFFER_SIZE: Final = 1 << 20
# Socket options that report and set the TTL (ip(7), ipv6(7)).
REPORT_TTL: Final = {
    Family.INET: (socket.IPPROTO_IP, 12),  # IP_RECVTTL of linux/in.h
    Family.INET6: (socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT),
}
SET_TTL: Final = {
    Family.INET: (socket.IPPROTO_IP, socket.IP_TTL),
    Family.INET6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS),
}
SET_CLASS: Final = {
    Family.INET: (socket.IPPROTO_IP, socket.IP_TOS),
    Family.INET6: (socket.IPPROTO_IPV6, socket.IPV6_TCLASS),
}
TTL_MESSAGES: Final = {
    (socket.IPPROTO_IP, socket.IP_TTL),
    (socket.IPPROTO_IPV6, socket.IPV6_HOPLIMIT),
}
WILDCARD: Final = {Family.INET: "0.0.0.0", Family.INET6: "::"}
# Multicast addresses that `receiver` binds only as a test.
UNUSED_GROUP: Final = {Family.INET: "239.255.255.255", Family.INET6: "ff0e::ffff"}


class Local(NamedTuple):
    """The address and port that a session receives on. `address` None: any of the family."""

    family: Family
    address: Address | None
    port: int

    @property
    def anywhere(self) -> Local:
        """The wildcard address with the same family and port."""
        return self._replace(address=None)


class Datagram(NamedTuple):
    """A received packet. `ttl` is None if the kernel did not report it."""

    content: bytes
    ttl: int | None
    sender: str


def local_of(instance: BfdInstance) -> Local:
    port = PORT_MULTIHOP if instance.multihop else PORT_SINGLE_HOP
    return Local(family_of(instance.neighbor), instance.source, port)


def receiver(local: Local, open_receivers: Mapping[Local, socket.socket]) -> socket.socket:
    """Open a receiving socket. `open_receivers` are those that this process has already. Raises OSError.

    The socket is bound to the configured source address if there is one, so that a routing daemon can use BFD
    on other addresses.

    A wildcard socket and a socket for one address can share a port only if both have SO_REUSEADDR when the
    second is bound. Our wildcard socket should share its port only with our own sockets. So it has that
    option only while one of them is being bound.
    """
    sock = _udp(local.family)
    try:
        if local.address is not None:
            _set_reuse(sock, True)
            _bind_receiver(sock, local, shared_wildcard=open_receivers.get(local.anywhere))
        elif any(other.anywhere == local for other in open_receivers):  # we use the port already
            _refuse_foreign_wildcard(local)
            _bind_receiver(sock, local, shared_wildcard=sock)
        else:
            _bind_receiver(sock, local, shared_wildcard=None)
    except OSError:
        sock.close()
        raise
    return sock


def _bind_receiver(sock: socket.socket, local: Local, *, shared_wildcard: socket.socket | None) -> None:
    """Set the options for receiving, and bind. `shared_wildcard` has SO_REUSEADDR during the bind."""
    if shared_wildcard is not None:
        _set_reuse(shared_wildcard, True)
    sock.setsockopt(*REPORT_TTL[local.family], 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_SIZE)
    try:
        sock.bind(_address(local.address, local.family, local.port))
    finally:
        if shared_wildcard is not None:
            _set_reuse(shared_wildcard, False)


def _set_reuse(sock: socket.socket, is_on: bool) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_on)


def _refuse_foreign_wildcard(local: Local) -> None:
    """Raise OSError if another program has a wildcard socket on the port.

    Our own bind, with SO_REUSEADDR, could succeed beside such a socket. A bind to a multicast address without
    that option collides with the wildcard, but not with our sockets for single addresses.
    """
    with _udp(local.family) as probe:
        probe.bind((UNUSED_GROUP[local.family], local.port))


def sender(instance: BfdInstance) -> socket.socket:
    """Open a sending socket on a free port of the range in RFC 5881. Raise OSError."""
    family = family_of(instance.neighbor)
    sock = _udp(family)
    try:
        sock.setsockopt(*SET_TTL[family], instance.sent_ttl)
        sock.setsockopt(*SET_CLASS[family], INTERNETWORK_CONTROL)
        _bind_free_port(sock, instance.source, family)
    except OSError:
        sock.close()
        raise
    return sock


def _udp(family: Family) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    if family is Family.INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    return sock


def _bind_free_port(sock: socket.socket, source: Address | None, family: Family) -> None:
    for attempt in range(MAX_BIND_ATTEMPTS):
        port = FIRST_SOURCE_PORT + secrets.randbelow(SOURCE_PORTS)
        try:
            return sock.bind(_address(source, family, port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE or attempt == MAX_BIND_ATTEMPTS - 1:
                raise
    return None


def destination(instance: BfdInstance) -> tuple[str, int]:
    """Return the address of the neighbor for sendto(2)."""
    return str(instance.neighbor), local_of(instance).port


def _address(address: Address | None, family: Family, port: int) -> tuple[str, int]:
    return WILDCARD[family] if address is None else str(address), port


def read(sock: socket.socket) -> Datagram | None:
    """Return the next datagram, or None. Errors of earlier packets (ICMP) are ignored."""
    try:
        # 64 bytes are room for the ancillary message with the TTL.
        content, ancillary, _flags, address = sock.recvmsg(MAX_PACKET_BYTES, 64)
    except OSError:
        return None
    return Datagram(content, _ttl(ancillary), address[0])


def has_datagram(sock: socket.socket) -> bool:
    """Return whether `read` would return a datagram."""
    try:
        sock.recv(1, socket.MSG_PEEK)
    except OSError:
        return False
    return True


def _ttl(ancillary: list[tuple[int, int, bytes]]) -> int | None:
    for level, kind, content in ancillary:
        if (level, kind) in TTL_MESSAGES and len(content) >= 4:
            ttl: int = struct.unpack_from("=i", content)[0]
            return ttl
    return None
