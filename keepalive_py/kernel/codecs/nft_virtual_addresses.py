"""The nf_tables messages of `no_accept`, and those that keep a backup silent on a virtual MAC address. Pure.

The tables are those of keepalived, `ip keepalived` and `ip6 keepalived`:

    chain in  { type filter hook input priority -1;  ip daddr @vips drop }
    chain out { type filter hook output priority -1; ip saddr @vips drop }

Neighbour discovery passes, because other hosts have to find the virtual router. Link-local addresses are
matched with their interface.

Standards: linux/netfilter/nf_tables.h. Integers in attributes are big endian.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from typing import Final

from keepalive_py.kernel.codecs.netlink import NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, attribute
from keepalive_py.kernel.codecs.nftables import (
    ADDRESS,
    DELETE_TABLE,
    LENGTH,
    NEW_CHAIN,
    NEW_ELEMENT,
    NEW_RULE,
    NEW_SET,
    NEW_TABLE,
    NFPROTO,
    REGISTER,
    SET_MAP,
    expression,
    message,
    nest,
    number,
    text,
)
from keepalive_py.net import Address, Family

VIPS, LINK_LOCAL, VMACS = "vips", "vips_link_local", "vmac_map"
SET_IDS: Final = {VIPS: 1, LINK_LOCAL: 2, VMACS: 3}  # in a transaction
ACCEPT, DROP = 1, 0
HOOKS: Final = {"in": 1, "out": 3}  # NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT
BEFORE_FILTER: Final = -1 & 0xFFFFFFFF
SOURCE_OFFSET: Final = {Family.INET: 12, Family.INET6: 8}
IGMP_OFFSET: Final = 9  # of the protocol in the IP header
NETWORK_HEADER, TRANSPORT_HEADER = 1, 2
IGMP, ICMPV6 = 2, 58
NEIGHBOUR_ADVERTISEMENT: Final = 136
NEIGHBOUR_DISCOVERY: Final = (135, NEIGHBOUR_ADVERTISEMENT)
MLD: Final = (131, 132, 143)  # report, done, and the report of version 2
META_PROTOCOL: Final = 16  # NFT_META_L4PROTO
META_INTERFACE: Final = {"in": 4, "out": 5}  # NFT_META_IIF, NFT_META_OIF
HOST_ORDER: Final = (0, 4, 1, 1, 4, 1)  # type, length and value of two entries
INTERFACE_INDEX: Final = 20  # the number of nft(8) for the type
NEW: Final = NLM_F_CREATE | NLM_F_ACK


class Table:
    """The table `name` of one family. The methods return the messages of a transaction."""

    def __init__(self, name: str, family: Family) -> None:
        self.name = name
        self.family = family

    def create(self, addresses: Iterable[tuple[Address, int]]) -> list[bytes]:
        """Encode the table with these addresses and the index of their interface. It replaces an existing
        one."""
        family, length = self.family, LENGTH[self.family]
        messages = [self._message(NEW_TABLE), self.delete(), self._message(NEW_TABLE)]
        messages.append(self._set(VIPS, ADDRESS[family], length))
        if family is Family.INET6:
            messages.append(self._set(LINK_LOCAL, ADDRESS[family] << 6 | INTERFACE_INDEX, length + 4))
        for address, ifindex in addresses:
            if address.version == 6 and address.is_link_local:
                key = address.packed + struct.pack("=I", ifindex)
                messages.append(self._element(LINK_LOCAL, _data(1, key)))
            else:
                messages.append(self._element(VIPS, _data(1, address.packed)))
        for chain, hook in HOOKS.items():
            point = nest(4, number(1, hook), number(2, BEFORE_FILTER))
            messages.append(self._message(NEW_CHAIN, text(3, chain), point, text(7, "filter")))
            messages += self._rules(chain)
        return messages

    def delete(self) -> bytes:
        return self._message(DELETE_TABLE, flags=NLM_F_ACK)

    def silence(self, vmacs: Mapping[int, int], copies: Iterable[tuple[int, bytes]]) -> list[bytes]:
        """Encode rules that send IGMP or MLD of a VMAC by its base interface, given by their indexes. For
        IPv6 they also drop its neighbour advertisements for `copies`, pairs of index and address. Switches
        would otherwise learn the virtual MAC address from a backup."""
        # User data tells nft(8) that key and value are in host order.
        data_type = (
            number(6, INTERFACE_INDEX) + number(7, 4) + attribute(13, struct.pack("=BBIBBI", *HOST_ORDER))
        )
        elements = [
            self._element(VMACS, _data(1, struct.pack("=I", vmac)), _data(2, struct.pack("=I", base)))
            for vmac, base in vmacs.items()
        ]
        target = REGISTER + 4
        redirect = [
            _payload(NETWORK_HEADER, SOURCE_OFFSET[self.family] + LENGTH[self.family], LENGTH[self.family]),
            expression("meta", number(2, META_INTERFACE["out"]), number(1, target)),
            expression("lookup", text(1, VMACS), number(2, target), number(3, target)),
            expression("dup", number(1, REGISTER), number(2, target)),
            _verdict(DROP),
        ]
        vmac_map = self._set(VMACS, INTERFACE_INDEX, 4, flags=SET_MAP, data_type=data_type)
        if self.family is Family.INET:
            return [
                vmac_map,
                *elements,
                self._rule("out", [*_equals(NETWORK_HEADER, IGMP_OFFSET, IGMP), *redirect]),
            ]
        rules = [[*_icmpv6(kind), *redirect] for kind in MLD]
        for index, address in copies:
            interface = expression("meta", number(2, META_INTERFACE["out"]), number(1, REGISTER))
            sender = _payload(NETWORK_HEADER, SOURCE_OFFSET[self.family], len(address))
            is_copy = [interface, _is(struct.pack("=I", index)), sender, _is(address)]
            rules.append([*_icmpv6(NEIGHBOUR_ADVERTISEMENT), *is_copy, _verdict(DROP)])
        # In front of the rules that accept neighbour discovery.
        return [vmac_map, *elements, *(self._rule("out", rule, flags=NEW) for rule in rules)]

    def _rules(self, chain: str) -> list[bytes]:
        length = LENGTH[self.family]
        offset = SOURCE_OFFSET[self.family] + (length if chain == "in" else 0)
        address = _payload(NETWORK_HEADER, offset, length)
        rules = [[address, _lookup(VIPS), _verdict(DROP)]]
        if self.family is Family.INET6:
            interface = REGISTER + length // 4
            index = expression("meta", number(2, META_INTERFACE[chain]), number(1, interface))
            discovery = [[*_icmpv6(kind), _verdict(ACCEPT)] for kind in NEIGHBOUR_DISCOVERY]
            rules = [*discovery, [address, index, _lookup(LINK_LOCAL), _verdict(DROP)], *rules]
        return [self._rule(chain, rule) for rule in rules]

    def _rule(self, chain: str, expressions: Iterable[bytes], flags: int = NEW | NLM_F_APPEND) -> bytes:
        return self._message(NEW_RULE, text(2, chain), nest(4, *expressions), flags=flags)

    def _set(self, name: str, kind: int, length: int, *, flags: int = 0, data_type: bytes = b"") -> bytes:
        key = number(3, flags) + number(4, kind) + number(5, length)
        return self._message(NEW_SET, text(2, name), key, data_type, number(10, SET_IDS[name]))

    def _element(self, name: str, *parts: bytes) -> bytes:
        return self._message(NEW_ELEMENT, text(2, name), nest(3, nest(1, *parts)))

    def _message(self, kind: int, *attributes: bytes, flags: int = NEW) -> bytes:
        return message(kind, flags, text(1, self.name) + b"".join(attributes), NFPROTO[self.family])


def _data(part: int, value: bytes) -> bytes:
    """Encode the key (1) or the value (2) of an element."""
    return nest(part, attribute(1, value))


def _payload(base: int, offset: int, length: int) -> bytes:
    return expression("payload", number(1, REGISTER), number(2, base), number(3, offset), number(4, length))


def _equals(base: int, offset: int, value: int) -> list[bytes]:
    """Encode the match of one byte."""
    return [_payload(base, offset, 1), _is(bytes([value]))]


def _is(value: bytes) -> bytes:
    return expression("cmp", number(1, REGISTER), number(2, 0), nest(3, attribute(1, value)))


def _icmpv6(kind: int) -> list[bytes]:
    """Encode the match of a type. The IP header does not name the protocol if options follow, as with MLD."""
    protocol = expression("meta", number(2, META_PROTOCOL), number(1, REGISTER))
    return [protocol, _is(bytes([ICMPV6])), *_equals(TRANSPORT_HEADER, 0, kind)]


def _lookup(name: str) -> bytes:
    return expression("lookup", text(1, name), number(2, REGISTER))


def _verdict(code: int) -> bytes:
    return expression("immediate", number(1, 0), nest(2, nest(2, number(1, code))))
