"""The probes of the doctor as packets, and their answers as values. Pure.

Standards: RFC 791, 792, 826 (ARP), 2003 and 2473 (IP in IP), 2784 (GRE), 4443, 4861, 8200, 9293;
draft-ietf-intarea-gue.
"""

from __future__ import annotations

import enum
import struct
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

from keepalive_py.config.model import Tunnel, TunnelChecksum, TunnelType
from keepalive_py.net import Address, Endpoint
from keepalive_py.wire import tcp
from keepalive_py.wire.icmp import checksum

ICMP, IPIP, TCP, UDP, IPV6, GRE, ICMP6 = 1, 4, 6, 17, 41, 47, 58
ETHERTYPE: Final = {4: 0x0800, 6: 0x86DD}
ETHERTYPE_ARP: Final = 0x0806
IP_HEADER: Final = {4: 20, 6: 40}
TCP_HEADER: Final = 20
ARP: Final = struct.Struct(">HHBBH6s4s6s4s")
SOLICITED_NODE: Final = int(IPv6Address("ff02::1:ff00:0"))
SOLICITATION, ADVERTISEMENT = 135, 136
# By the protocol, type and code of an ICMP message.
PORT_UNREACHABLE: Final = ((ICMP, 3, 3), (ICMP6, 1, 4))
TOO_BIG: Final = ((ICMP, 3, 4), (ICMP6, 2, 0))
NO_PROTOCOL: Final = ((ICMP, 3, 2), (ICMP6, 4, 1))
ERRORS: Final = ((ICMP, 3), (ICMP, 11), (ICMP6, 1), (ICMP6, 2), (ICMP6, 3), (ICMP6, 4))


class Kind(enum.Enum):
    ACCEPTED = "accepts the connection"
    REFUSED = "refuses the connection"
    REJECTED = "answers with an ICMP error"
    NO_TUNNEL = "refuses the tunnel"
    TOO_BIG = "needs smaller packets"
    SILENT = "does not answer"
    NOT_SENT = "could not be probed"


class Reply(NamedTuple):
    """An answer to a packet from `source` to `target`, with the sequence number that it refers to."""

    kind: Kind
    source: Endpoint
    target: Endpoint
    sequence: int
    mss: int = 0
    detail: str = ""


def ip_packet(source: Address, target: Address, protocol: int, payload: bytes, hops: int = 64) -> bytes:
    """Encode a packet that must not be fragmented."""
    ends = source.packed + target.packed
    if source.version == 6:
        return struct.pack(">IHBB", 6 << 28, len(payload), protocol, hops) + ends + payload
    head = struct.pack(">BBHHHBB", 0x45, 0, 20 + len(payload), 0, 0x4000, hops, protocol)
    return head + checksum(head + ends).to_bytes(2) + ends + payload


def _summed(source: Address, target: Address, protocol: int, body: bytes, at: int, hops: int = 64) -> bytes:
    """Return a packet with the checksum of `body` and its pseudo header at offset `at` of the body."""
    total = checksum(source.packed + target.packed + struct.pack(">II", len(body), protocol) + body) or 0xFFFF
    return ip_packet(source, target, protocol, body[:at] + total.to_bytes(2) + body[at + 2 :], hops)


def segment(
    source: Endpoint, target: Endpoint, sequence: int, flags: int, padding: int = 0, hops: int = 64
) -> bytes:
    body = tcp.encode(tcp.Segment(source, target, sequence % tcp.MODULUS, 0, flags, payload=bytes(padding)))
    return ip_packet(source.address, target.address, TCP, body, hops)


def datagram(source: Endpoint, target: Endpoint, payload: bytes = b"") -> bytes:
    head = struct.pack(">HHHH", source.port, target.port, 8 + len(payload), 0)
    return _summed(source.address, target.address, UDP, head + payload, 6)


def encapsulated(inner: bytes, source: Endpoint, server: Address, tunnel: Tunnel) -> bytes:
    protocol = IPIP if inner[0] >> 4 == 4 else IPV6
    if tunnel.type is TunnelType.GUE:
        return datagram(source, Endpoint(server, tunnel.port), bytes([0, protocol, 0, 0]) + inner)
    if tunnel.type is TunnelType.GRE:
        head = struct.pack(">HH", 0x8000 if tunnel.checksum else 0, ETHERTYPE[inner[0] >> 4])
        head += checksum(head + inner).to_bytes(2) + bytes(2) if tunnel.checksum else b""
        return ip_packet(source.address, server, GRE, head + inner)
    return ip_packet(source.address, server, protocol, inner)


def overhead(server: Address, tunnel: Tunnel) -> int:
    """Return the bytes that IPVS adds to each packet."""
    more = 0
    if tunnel.type is TunnelType.GUE:
        more = 20 if tunnel.checksum & TunnelChecksum.REMCSUM else 12
    elif tunnel.type is TunnelType.GRE:
        more = 8 if tunnel.checksum else 4
    return IP_HEADER[server.version] + more


def who_has(address: Address, source: Address, own_mac: bytes) -> tuple[int, bytes]:
    """Return the Ethernet type and the request for the link-layer address of `address`."""
    if address.version == 4:
        return ETHERTYPE_ARP, ARP.pack(
            1, ETHERTYPE[4], 6, 4, 1, own_mac, source.packed, bytes(6), address.packed
        )
    group = IPv6Address(SOLICITED_NODE | int(address) & 0xFFFFFF)
    body = bytes([SOLICITATION]) + bytes(7) + address.packed + b"\x01\x01" + own_mac
    return ETHERTYPE[6], _summed(source, group, ICMP6, body, 2, hops=255)


def everybody(address: Address) -> bytes:
    """Return the link-layer address at which all owners of an address get the result of `who_has`."""
    return b"\xff" * 6 if address.version == 4 else b"\x33\x33\xff" + address.packed[-3:]


def claimed_address(ethertype: int, packet: bytes) -> Address | None:
    """Return the address that an ARP reply or a neighbour advertisement claims."""
    if ethertype == ETHERTYPE_ARP and len(packet) >= ARP.size:
        fields = ARP.unpack_from(packet)
        return ip_address(fields[6]) if fields[4] == 2 else None
    if ethertype == ETHERTYPE[6] and len(packet) >= 64 and (packet[6], packet[40]) == (ICMP6, ADVERTISEMENT):
        return ip_address(packet[48:64])
    return None


def parse_reply(packet: bytes) -> Reply | None:
    """Decode a SYN-ACK, a reset or an ICMP error; return None for anything else."""
    try:
        sender, receiver, protocol, body = split_packet(packet)
        if protocol == TCP:
            return _tcp_reply(sender, receiver, body)
        return (
            _icmp_reply(sender, (protocol, body[0], body[1]), body[8:])
            if (protocol, body[0]) in ERRORS
            else None
        )
    except (IndexError, KeyError, ValueError, struct.error):
        return None


def split_packet(packet: bytes) -> tuple[Address, Address, int, bytes]:
    """Return source, destination, protocol and payload. Raises IndexError, ValueError."""
    if packet[0] >> 4 == 4:
        return ip_address(packet[12:16]), ip_address(packet[16:20]), packet[9], packet[(packet[0] & 15) * 4 :]
    return IPv6Address(packet[8:24]), IPv6Address(packet[24:40]), packet[6], packet[40:]


def _tcp_reply(sender: Address, receiver: Address, body: bytes) -> Reply | None:
    from_port, to_port, _, acknowledged, offset, flags, *_ = tcp.HEADER.unpack_from(body)
    if not flags & tcp.ACK or not flags & (tcp.SYN | tcp.RST):
        return None
    options, mss = body[TCP_HEADER : (offset >> 4) * 4], 0
    while len(options) >= 4 and options[0] and not mss:
        mss = int.from_bytes(options[2:4]) if options[0] == 2 else 0
        options = options[1 if options[0] == 1 else max(2, options[1]) :]
    kind = Kind.REFUSED if flags & tcp.RST else Kind.ACCEPTED
    return Reply(kind, Endpoint(receiver, to_port), Endpoint(sender, from_port), acknowledged - 1, mss)


def _icmp_reply(sender: Address, error: tuple[int, int, int], quoted: bytes) -> Reply | None:
    source, target, protocol, body = split_packet(quoted)
    is_gue = protocol == UDP and body[8:12] in (bytes([0, IPIP, 0, 0]), bytes([0, IPV6, 0, 0]))
    is_tunnel = is_gue or protocol in (IPIP, IPV6, GRE)
    if is_tunnel:
        start = 12 if is_gue else 0 if protocol != GRE else 8 if body[0] & 0x80 else 4
        source, target, protocol, body = split_packet(body[start:])
    if protocol not in (TCP, UDP):
        return None
    kind = Kind.TOO_BIG if error in TOO_BIG else Kind.REJECTED
    if is_tunnel and error in (*PORT_UNREACHABLE, *NO_PROTOCOL):
        kind = Kind.NO_TUNNEL
    elif protocol == UDP and error in PORT_UNREACHABLE:
        kind = Kind.REFUSED
    source_port, target_port, sequence = struct.unpack_from(">HHI", body)
    detail = f"ICMP type {error[1]}, code {error[2]} from {sender}"
    return Reply(kind, Endpoint(source, source_port), Endpoint(target, target_port), sequence, detail=detail)
