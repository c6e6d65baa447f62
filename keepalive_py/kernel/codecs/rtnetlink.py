"""The rtnetlink messages of addresses, and notifications of links. Pure.

`kernel.links` uses pyroute2 for links and neighbours. This codec exists for two bulk paths:

- to read and move virtual addresses by the hundred: moving 1,000 takes 16 ms of CPU time, and 300 to 495 ms
  with pyroute2;
- to follow links and addresses on the event loop of VRRP: a notification takes 3 µs, and 100 to 650 µs with
  pyroute2, so that the addresses of another program would delay adverts.

Standards: rtnetlink(7), linux/if_addr.h, linux/if_link.h.
"""

from __future__ import annotations

import struct
from ipaddress import ip_address
from typing import Final, NamedTuple

from keepalive_py.errors import WireError
from keepalive_py.kernel.codecs.netlink import (
    HEADER,
    NLM_F_CREATE,
    NLM_F_DUMP,
    NLM_F_EXCL,
    NLM_F_REPLACE,
    NLM_F_REQUEST,
    attribute,
    attributes,
    number,
    text,
)
from keepalive_py.net import Address, Family, family_of
from keepalive_py.text import encode_text

RTM_NEWADDR = 20
RTM_DELADDR = 21
RTM_NEWLINK = 16
RTM_DELLINK = 17
RTM_GETLINK = 18
RTM_SETLINK = 19
RTM_GETADDR = 22
IFA_ADDRESS = 1
IFA_LOCAL = 2
IFA_LABEL = 3
IFA_BROADCAST = 4
IFA_CACHEINFO = 6
IFA_FLAGS = 8
IFA_PROTO = 11
IFA_F_NODAD: Final = 0x02
IFLA_ADDRESS = 1
IFLA_IFNAME = 3
IFLA_MTU = 4
IFLA_LINK = 5
IFLA_MASTER = 10
IFLA_LINKINFO = 18
IFLA_AF_SPEC = 26
IFLA_GROUP = 27
IFLA_INFO_KIND = 1
IFLA_INFO_DATA = 2
IFLA_IPVLAN_MODE = 1
IFLA_IPVLAN_FLAGS = 2
IPVLAN_MODE_L2 = 0
IFLA_INET_CONF = 1
IFLA_INET6_ADDR_GEN_MODE = 8
# IPV4_DEVCONF_ of linux/ip.h
IPV4_SETTINGS: Final = {
    "rp_filter": 8, "arp_filter": 13, "arp_ignore": 19, "promote_secondaries": 20, "accept_local": 23,
}  # fmt: skip
AF_UNSPEC: Final = 0
IFF_UP = 0x1
IFF_RUNNING = 0x40
IFF_NOARP = 0x80
INFINITY_LIFE_TIME: Final = 0xFFFFFFFF

_IFADDR: Final = struct.Struct("=BBBBi")  # family, prefix length, flags, scope, interface
_IFINFO: Final = struct.Struct("=BxHiII")  # family, hardware type, index, flags, change mask
_LIFETIMES: Final = struct.Struct("=IIII")  # preferred, valid, and two that the kernel sets

Place = tuple[Address, int]  # an address on the interface of that index


class Mark(NamedTuple):
    """The tag by which the daemon recognizes its addresses of one kind. It is not a firewall mark.

    The kernel stores `proto` with the address (IFA_PROTO, since Linux 5.18), and itself uses the values up to
    3. A `deprecated` IPv6 address is not chosen as the source of this host's connections, but can be bound
    (RFC 6724 section 5, rule 3).
    """

    proto: int
    deprecated: bool = False


VIRTUAL: Final = Mark(0x4C, deprecated=True)
LOCAL: Final = Mark(0x4D, deprecated=True)  # a local address of a FULLNAT service


class AddressOptions(NamedTuple):
    """The properties of an address on an interface.

    `length` is the prefix length, and None means /32 or /128. `flags` are IFA_F_ flags. `preferred_lifetime`
    is in seconds.
    """

    length: int | None = None
    flags: int = 0
    scope: int = 0
    label: str = ""
    peer: Address | None = None
    broadcast: Address | None = None
    preferred_lifetime: int | None = None


HOST_ADDRESS: Final = AddressOptions()
HOST_ADDRESS6: Final = AddressOptions(flags=IFA_F_NODAD)  # usable at once, without a search for duplicates


class AddressChange(NamedTuple):
    """The addition of an address with `mark`, or its removal if `mark` is None.

    Without `options`, it is a host address (/32 or /128). With `replaces`, the address may exist already.
    """

    address: Address
    ifindex: int
    mark: Mark | None = None
    options: AddressOptions | None = None
    replaces: bool = False


def encode_change(change: AddressChange, *, sequence: int, flags: int = 0) -> bytes:
    """Encode RTM_NEWADDR or RTM_DELADDR. `flags` are further NLM_F_ flags."""
    address, ifindex, mark, options, replaces = change
    if options is None:
        options = HOST_ADDRESS6 if address.version == 6 else HOST_ADDRESS
    length = address.max_prefixlen if options.length is None else options.length
    body = _IFADDR.pack(family_of(address), length, options.flags & 0xFF, options.scope, ifindex)
    other = address if options.peer is None else options.peer
    body += attribute(IFA_LOCAL, address.packed) + attribute(IFA_ADDRESS, other.packed)
    kind = RTM_DELADDR
    if mark is not None:
        kind = RTM_NEWADDR
        flags = flags | NLM_F_CREATE | (NLM_F_REPLACE if replaces else NLM_F_EXCL)
        body += attribute(IFA_PROTO, bytes([mark.proto])) + _encode_options(options)
        if mark.deprecated and address.version == 6:
            body += attribute(IFA_CACHEINFO, _LIFETIMES.pack(0, INFINITY_LIFE_TIME, 0, 0))
    return HEADER.pack(HEADER.size + len(body), kind, NLM_F_REQUEST | flags, sequence, 0) + body


def _encode_options(options: AddressOptions) -> bytes:
    body = b""
    if options.flags > 0xFF:  # the message header has room for only eight flags
        body += attribute(IFA_FLAGS, struct.pack("=I", options.flags))
    if options.label:
        body += attribute(IFA_LABEL, encode_text(options.label) + b"\0")
    if options.broadcast is not None:
        body += attribute(IFA_BROADCAST, options.broadcast.packed)
    if options.preferred_lifetime is not None:
        lifetimes = _LIFETIMES.pack(options.preferred_lifetime, INFINITY_LIFE_TIME, 0, 0)
        body += attribute(IFA_CACHEINFO, lifetimes)
    return body


class AddressEntry(NamedTuple):
    """An address as the kernel describes it. `proto` identifies the program that added it (0: unknown),
    `peer` is the other end of a point-to-point link."""

    address: Address
    length: int
    ifindex: int
    proto: int = 0
    peer: Address | None = None


class LinkEntry(NamedTuple):
    """A link as the kernel describes it. `flags` are IFF_ flags; `base`: index of the link below, or 0."""

    ifindex: int
    name: str
    flags: int
    mtu: int
    hardware_address: bytes
    base: int = 0
    kind: str = ""  # as in `ip link add type`
    master: int = 0  # index of its bridge, bond or VRF
    group: int = 0


def encode_link_setting(ifindex: int, name: str, value: int) -> bytes:
    """Encode the change of a sysctl of an interface. Raises KeyError if netlink cannot change it."""
    if name == "addr_gen_mode":
        setting = attribute(Family.INET6, attribute(IFLA_INET6_ADDR_GEN_MODE, bytes([value])))
    else:
        entry = attribute(IPV4_SETTINGS[name], struct.pack("=I", value))
        setting = attribute(Family.INET, attribute(IFLA_INET_CONF, entry))
    body = _IFINFO.pack(AF_UNSPEC, 0, ifindex, 0, 0) + attribute(IFLA_AF_SPEC, setting)
    return HEADER.pack(HEADER.size + len(body), RTM_SETLINK, NLM_F_REQUEST, 0, 0) + body


def encode_ipvlan(name: str, base: int, group: int, flags: int) -> bytes:
    """Encode a new ipvlan interface of mode L2. pyroute2 has no attribute for its flags."""
    data = attribute(IFLA_IPVLAN_MODE, struct.pack("=H", IPVLAN_MODE_L2))
    data += attribute(IFLA_IPVLAN_FLAGS, struct.pack("=H", flags))
    body = _IFINFO.pack(AF_UNSPEC, 0, 0, 0, 0) + attribute(IFLA_IFNAME, encode_text(name) + b"\0")
    body += attribute(IFLA_LINK, struct.pack("=I", base)) + attribute(IFLA_GROUP, struct.pack("=I", group))
    body += attribute(IFLA_LINKINFO, attribute(IFLA_INFO_KIND, b"ipvlan") + attribute(IFLA_INFO_DATA, data))
    request_flags = NLM_F_REQUEST | NLM_F_CREATE | NLM_F_EXCL
    return HEADER.pack(HEADER.size + len(body), RTM_NEWLINK, request_flags, 0, 0) + body


def encode_dump(kind: int, *, sequence: int) -> bytes:
    """Encode the request for all links (RTM_GETLINK) or all addresses (RTM_GETADDR)."""
    body = bytes(_IFINFO.size)
    return HEADER.pack(HEADER.size + len(body), kind, NLM_F_REQUEST | NLM_F_DUMP, sequence, 0) + body


def decode_address(payload: memoryview) -> AddressEntry | None:
    """Decode an RTM_NEWADDR or RTM_DELADDR message. Return None if it is not about IP. Raises WireError."""
    if len(payload) < _IFADDR.size:
        raise WireError("rtnetlink: an address message is cut short")
    _, length, _, _, ifindex = _IFADDR.unpack_from(payload)
    attrs = attributes(payload[_IFADDR.size :])
    # With a peer, IFA_LOCAL is the address and IFA_ADDRESS the peer. Without one, IFA_ADDRESS is the address,
    # and only IPv4 repeats it in IFA_LOCAL.
    packed = attrs.get(IFA_LOCAL, attrs.get(IFA_ADDRESS))
    if packed is None or len(packed) not in (4, 16):
        return None
    other = attrs.get(IFA_ADDRESS, packed)
    peer = None if other == packed else ip_address(bytes(other))
    proto = attrs.get(IFA_PROTO, b"\0")[0]
    return AddressEntry(ip_address(bytes(packed)), length, ifindex, proto, peer)


def decode_place(payload: memoryview) -> Place | None:
    """Return the address and the interface of an RTM_NEWADDR message. Raises WireError."""
    entry = decode_address(payload)
    return None if entry is None else (entry.address, entry.ifindex)


def decode_link(payload: memoryview) -> LinkEntry | None:
    """Decode an RTM_NEWLINK or RTM_DELLINK message. Raises WireError.

    Returns None for the messages that a bridge sends about its ports (family AF_BRIDGE). Their RTM_DELLINK
    means that the port has left the bridge, and not that the link is gone.
    """
    if len(payload) < _IFINFO.size:
        raise WireError("rtnetlink: a link message is cut short")
    family, _, ifindex, flags, _ = _IFINFO.unpack_from(payload)
    if family != AF_UNSPEC:
        return None
    attrs = attributes(payload[_IFINFO.size :])
    name = text(attrs[IFLA_IFNAME]) if IFLA_IFNAME in attrs else ""
    mtu = number(attrs[IFLA_MTU]) if IFLA_MTU in attrs else 0
    base = number(attrs[IFLA_LINK]) if IFLA_LINK in attrs else 0
    master = number(attrs[IFLA_MASTER]) if IFLA_MASTER in attrs else 0
    info = attributes(attrs[IFLA_LINKINFO]) if IFLA_LINKINFO in attrs else {}
    kind = text(info[IFLA_INFO_KIND]) if IFLA_INFO_KIND in info else ""
    group = number(attrs[IFLA_GROUP]) if IFLA_GROUP in attrs else 0
    address = bytes(attrs.get(IFLA_ADDRESS, b""))
    return LinkEntry(ifindex, name, flags, mtu, address, base, kind, master, group)
