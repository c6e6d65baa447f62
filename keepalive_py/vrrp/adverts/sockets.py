"""Raw sockets for adverts. One pair serves all virtual routers of an interface, protocol and destination.

`transport` keeps a `Sender` and a `Receiver` for each `Endpoint`, and `paced_reader` decides when to read.

The sending sockets must not collect received packets, since nothing reads them. The IPv4 one uses
IPPROTO_RAW, which never receives (raw(7)), and the IPv6 one has a filter that drops everything.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import Any, Final

from keepalive_py.kernel.raw_tcp import DROP, attach
from keepalive_py.net import Address, Family
from keepalive_py.text import encode_text
from keepalive_py.vrrp.protocol.checks import Packet
from keepalive_py.wire.vrrp import AH_LENGTH, PROTOCOL_VRRP

__all__ = ["Endpoint", "OpenSocket", "Receiver", "Sender"]

IP_FREEBIND: Final = 15  # linux/in.h
IP_MULTICAST_ALL: Final = 49
IPV6_FREEBIND: Final = 78  # linux/in6.h
IPV6_CHECKSUM: Final = 7
CHECKSUM_OFFSET: Final = 6  # in the VRRP header
ROUTER_ID_OFFSET: Final = 1  # likewise
INTERNETWORK_CONTROL: Final = 0xC0  # traffic class
BUFFER_SIZE: Final = 65536
ANCILLARY_SIZE: Final = 64  # bytes; enough for the hop limit
MAX_PACKETS: Final = 64  # read in one wakeup; further ones wait, so that our own adverts leave in time

MAX_ACCEPTED: Final = 1024  # entries in the cache of accepted packets
OnPacket = Callable[[int, Packet, float], object]  # with virtual router ID and time; see Receiver
OnRepeated = Callable[[Any, float], bool]  # with the cached result of OnPacket and time; see Receiver
OpenSocket = Callable[[int, int, int], socket.socket]  # with family, type and protocol


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Where adverts come from and go to. `group` None: unicast, to the address `source`."""

    interface: str  # "": the sockets are bound to no interface
    index: int  # of the interface
    family: Family
    protocol: int  # the IP protocol: VRRP, or AH with IPsec authentication
    group: Address | None
    source: Address | None  # this node's address; None with IPv4 multicast, which binds no socket to it


@lru_cache(maxsize=4096)
def _ipv4(packed: bytes) -> IPv4Address:
    return IPv4Address(packed)


@lru_cache(maxsize=4096)
def _ipv6(text: str) -> IPv6Address:
    return IPv6Address(text.split("%")[0])


def _bind_to_device(sock: socket.socket, interface: str) -> None:
    if interface:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, encode_text(interface) + b"\0")


def allow_absent_source(sock: socket.socket) -> None:
    """Let an IPv6 socket be bound to an address that the host does not have yet (Linux 4.15)."""
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_IPV6, IPV6_FREEBIND, 1)


class Sender:
    """Sends packets from one interface. Raises OSError."""

    def __init__(self, endpoint: Endpoint, open_socket: OpenSocket) -> None:
        self.endpoint = endpoint
        self._hop_limit: int | None = None  # of unicast packets over IPv6; None: the host's default
        is_ipv4 = endpoint.family is Family.INET
        protocol = socket.IPPROTO_RAW if is_ipv4 else PROTOCOL_VRRP
        self._socket = open_socket(endpoint.family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
        try:
            _bind_to_device(self._socket, endpoint.interface)
            if is_ipv4:
                self._set_up_ipv4()
            else:
                self._set_up_ipv6()
        except OSError:
            self._socket.close()
            raise
        # Multicast adverts stay on the link, so they bypass gateways. A unicast peer may be behind one.
        self._flags = socket.MSG_DONTROUTE if endpoint.group is not None else 0

    def _set_up_ipv4(self) -> None:
        if self.endpoint.group is not None:
            interface = struct.pack("=4s4si", bytes(4), bytes(4), self.endpoint.index)  # struct ip_mreqn
            self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, interface)
            self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)

    def _set_up_ipv6(self) -> None:
        sock = self._socket
        endpoint = self.endpoint
        attach(sock, [DROP])
        sock.setsockopt(socket.IPPROTO_IPV6, IPV6_CHECKSUM, CHECKSUM_OFFSET)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, INTERNETWORK_CONTROL)
        if endpoint.group is not None:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, endpoint.index)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        if endpoint.source is not None:
            allow_absent_source(sock)
            scope = endpoint.index if endpoint.source.is_link_local else 0
            sock.bind((str(endpoint.source), 0, 0, scope))

    def send(self, packet: bytes, destination: str, hop_limit: int | None) -> None:
        """Send a packet, which for IPv4 includes its IP header. Raises OSError.

        `hop_limit` is for IPv6 unicast. The routers that share this socket may each have their own limit, so
        the socket option is changed whenever the limit differs from the last one.
        """
        if self.endpoint.family is Family.INET:
            self._socket.sendto(packet, self._flags, (destination, 0))
        else:
            if hop_limit != self._hop_limit:
                value = -1 if hop_limit is None else hop_limit
                self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, value)
                self._hop_limit = hop_limit
            # Link-local (fe80) and multicast (ff) destinations need the interface as their scope.
            scope = self.endpoint.index if destination.startswith(("fe80", "ff")) else 0
            self._socket.sendto(packet, self._flags, (destination, 0, 0, scope))

    def close(self) -> None:
        self._socket.close()


class Receiver:
    """Receives the packets of one endpoint. Raises OSError if it cannot be opened.

    A master sends the same advert again and again, so the result of parsing and checking it is cached:

    1. A new packet goes to `on_packet`. A result other than None is stored in `accepted`.
    2. For each identical packet, `on_repeated` is called with that stored result instead. It returns True
       if the packet has only postponed a backup's takeover.
    3. `transport` clears `accepted` when the settings of the routers may have changed.

    The caller sets `arrived_at`, the time that both callbacks get, and then reads in one of two ways:

    - `read` handles the queued packets, up to MAX_PACKETS.
    - `read_one` handles a single packet, and raises OSError if there is none. The caller clears
      `is_unchanged` before. If that is true afterwards, the event loop has no work and can go on sleeping.
      The return value says only whether the socket has returned any data.
    """

    def __init__(
        self, endpoint: Endpoint, on_packet: OnPacket, on_repeated: OnRepeated, open_socket: OpenSocket
    ) -> None:
        self.endpoint = endpoint
        self.on_packet = on_packet
        self.on_repeated = on_repeated
        self.accepted: dict[bytes, object] = {}
        self.arrived_at = 0.0  # on the clock of the event loop
        self.is_unchanged = False  # the last result of `on_repeated`
        self.read_one = self._read_ipv4 if endpoint.family is Family.INET else self._read_ipv6
        self._socket = open_socket(endpoint.family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, endpoint.protocol)
        try:
            _bind_to_device(self._socket, endpoint.interface)
            if endpoint.family is Family.INET:
                self._set_up_ipv4()
            else:
                self._set_up_ipv6()
        except OSError:
            self._socket.close()
            raise

    def fileno(self) -> int:
        return self._socket.fileno()

    def _set_up_ipv4(self) -> None:
        sock = self._socket
        endpoint = self.endpoint
        sock.setsockopt(socket.IPPROTO_IP, IP_MULTICAST_ALL, 0)
        sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        if endpoint.group is not None:
            member = struct.pack("=4s4si", endpoint.group.packed, bytes(4), endpoint.index)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, member)
            sock.bind((str(endpoint.group), 0))
        elif endpoint.source is not None:
            sock.bind((str(endpoint.source), 0))

    def _set_up_ipv6(self) -> None:
        sock = self._socket
        endpoint = self.endpoint
        sock.setsockopt(socket.IPPROTO_IPV6, IPV6_CHECKSUM, CHECKSUM_OFFSET)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
        allow_absent_source(sock)
        if endpoint.group is not None:
            member = endpoint.group.packed + struct.pack("=i", endpoint.index)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, member)
            sock.bind((str(endpoint.group), 0, 0, endpoint.index))
        elif endpoint.source is not None:
            scope = endpoint.index if endpoint.source.is_link_local else 0
            sock.bind((str(endpoint.source), 0, 0, scope))

    def read(self) -> int:
        """Pass on the packets that have arrived, and return their number."""
        for count in range(MAX_PACKETS):
            try:
                if not self.read_one():
                    return count
            except OSError:  # EAGAIN; or the interface went down, which is reported elsewhere
                return count
        return MAX_PACKETS

    def _read_ipv4(self) -> bool:
        data = self._socket.recv(BUFFER_SIZE)
        # The cache key has TTL and protocol (bytes 8 and 9), and everything from the source address (byte 12)
        # on. That leaves out the IP identification and the header checksum, which differ each time.
        key = data[8:10] + data[12:]
        cached = self.accepted.get(key)
        if cached is not None:
            self.is_unchanged = self.on_repeated(cached, self.arrived_at)
            return True
        header_length = (data[0] & 0x0F) * 4 if data else 0
        vrrp_start = header_length + (AH_LENGTH if self.endpoint.protocol != PROTOCOL_VRRP else 0)
        if len(data) > vrrp_start + ROUTER_ID_OFFSET:
            source = _ipv4(data[12:16])
            destination = _ipv4(data[16:20])
            ttl = data[8]
            router_id = data[vrrp_start + ROUTER_ID_OFFSET]
            packet = Packet(source, destination, ttl, data[:header_length], data[header_length:])
            self._handle(key, router_id, packet)
        return bool(data)

    def _handle(self, key: bytes, router_id: int, packet: Packet) -> None:
        accepted = self.on_packet(router_id, packet, self.arrived_at)
        if accepted is not None:
            if len(self.accepted) >= MAX_ACCEPTED:
                self.accepted.clear()
            self.accepted[key] = accepted

    def _read_ipv6(self) -> bool:
        # A raw IPv6 socket delivers no IP header, so the hop limit comes as ancillary data.
        data, ancillary, _flags, sender = self._socket.recvmsg(BUFFER_SIZE, ANCILLARY_SIZE)
        hops = 255
        for level, kind, value in ancillary:
            if level == socket.IPPROTO_IPV6 and kind == socket.IPV6_HOPLIMIT:
                (hops,) = struct.unpack("=i", value)
        key = b"%d %s " % (hops, sender[0].encode()) + data
        cached = self.accepted.get(key)
        if cached is not None:
            self.is_unchanged = self.on_repeated(cached, self.arrived_at)
            return True
        destination = self.endpoint.group or self.endpoint.source or IPv6Address(0)
        if len(data) > ROUTER_ID_OFFSET:
            self._handle(key, data[ROUTER_ID_OFFSET], Packet(_ipv6(sender[0]), destination, hops, b"", data))
        return bool(data)

    def close(self) -> None:
        self._socket.close()
