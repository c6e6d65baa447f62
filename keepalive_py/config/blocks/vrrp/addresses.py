"""Lines of `virtual_ipaddress`, `virtual_ipaddress_excluded` and `static_ipaddress`. Pure.

ADDRESS[/LENGTH] [brd ADDRESS|+|-] [dev INTERFACE] [scope SCOPE] [label LABEL] [peer ADDRESS]
[preferred_lft SECONDS|forever] [home] [-nodad] [mngtmpaddr] [noprefixroute] [autojoin] [no_track] [use_vmac]
[track_group NAME]

In this file, `options.report` records a problem but keeps the address, and a raised error drops the line.
With `loses=False` the problem costs no setting, and so does not refuse a reload. With
`missing_is_fatal=False`, an option without its value drops only the line, not the whole configuration.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.options import SCOPES, OptionReader, to_number
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.dropped_text import is_foreign_comment
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import Kind
from keepalive_py.config.schema.value_types import UINT32, words_of
from keepalive_py.net import Address, Family, parse_address

__all__ = ["AddressLine", "VirtualAddress"]

LABEL_LIMIT: Final = 15  # IFNAMSIZ of linux/if.h, less the NUL
FLAGS: Final = ("home", "mngtmpaddr", "noprefixroute", "autojoin")
ETHERNET_HEADER: Final = 14  # bytes
VRRP_HEADER: Final = 8
VERSION_2_AUTHENTICATION: Final = 8  # the field at the end of an advert of version 2
MAX_ADDRESSES: Final = 255


def advert_capacity(family: Family, version: int, mtu: int, authentication: int) -> int:
    """Return how many addresses fit into an advert. `authentication` is the size of the AH header or HMAC.

    The Ethernet header is subtracted because keepalived does so, and keepalived 2.2.7 refuses adverts with
    another number of addresses than its own."""
    is_ipv4 = family is Family.INET
    ip_header = 20 if is_ipv4 else 40
    address_size = 4 if is_ipv4 else 16
    overhead = ETHERNET_HEADER + ip_header + VRRP_HEADER + authentication
    if is_ipv4 and version == 2:
        overhead += VERSION_2_AUTHENTICATION
    return min((mtu - overhead) // address_size, MAX_ADDRESSES)


@dataclass(frozen=True, slots=True, kw_only=True)
class VirtualAddress:
    """An address that a MASTER sets. `interface` None: that of the instance."""

    address: Address
    prefix_length: int
    interface: str | None = None
    broadcast: Address | None = None
    scope: int = 0
    label: str = ""
    peer: Address | None = None
    preferred_lifetime: int | None = None  # s; None: forever. 0: not a source of connections
    flags: frozenset[str] = frozenset()  # of FLAGS
    detects_duplicates: bool = False
    use_vmac: bool = False  # on a VMAC on `interface`
    track_group: str = ""
    is_tracked: bool = True  # not `no_track`
    where: Span | None = field(default=None, compare=False, repr=False)  # cleared when the instance is built


@dataclass(frozen=True, slots=True)
class AddressLine(Kind):
    """A line with an address. `is_static`: of `static_ipaddress`."""

    is_static: bool = False
    name: str = "address[/length] [options]"

    def parse(self, line: LogicalLine) -> VirtualAddress:
        options = OptionReader(line)
        options.advance()  # to the first word
        with_length = options.prefix()
        address = with_length.ip
        length = with_length.network.prefixlen
        values: dict[str, Any] = {}
        if address.version == 6 and length == address.max_prefixlen:
            # As in keepalived, a /128 address is deprecated by default, so that it is not chosen as a source
            # address.
            values["preferred_lifetime"] = 0
        if not self.is_static:
            values["where"] = line.span
        flags = set()
        while options.advance():
            if options.word in FLAGS:
                flags.add(options.word)
            else:
                self._option(options, address, length, values)
        # The address is parsed again because `parse_address` shares one object among equal addresses.
        value = VirtualAddress(
            address=parse_address(str(address)), prefix_length=length, flags=frozenset(flags), **values
        )
        return options.finish(value)  # raises a recorded problem, which carries `value` to the parser

    def _option(self, options: OptionReader, address: Address, length: int, values: dict[str, Any]) -> None:
        """Read one option into `values`. Raise BadValue if it makes the line invalid."""
        word = options.word
        if word == "dev":
            values["interface"] = options.interface(missing_is_fatal=False)
        elif word in ("brd", "broadcast"):
            values["broadcast"] = _read_broadcast(options, address, length)
        elif word == "scope":
            _read_scope(options, address, values)
        elif word == "label":
            _read_label(options, address, values)
        elif word == "peer":
            _read_peer(options, address, values)
        elif word == "preferred_lft":
            _read_lifetime(options, values)
        elif word == "-nodad":
            # `nodad` is the default for IPv6 addresses, so `-nodad` switches duplicate address detection on.
            values["detects_duplicates"] = True
        elif word == "no_track":
            values["is_tracked"] = False
        elif word == "use_vmac" and not self.is_static:
            values["use_vmac"] = True
        elif word == "track_group" and self.is_static:
            values["track_group"] = options.value("the name of a track_group", missing_is_fatal=False)
        else:
            # Words after `//` or the like were meant as a comment, so ignoring them loses no setting.
            is_in_comment = any(map(is_foreign_comment, options.line.texts[: options.index + 1]))
            options.report(f"`{word}` is not an option of an address", loses=not is_in_comment)

    def write(self, value: VirtualAddress) -> str:
        words = [f"{value.address}/{value.prefix_length}" if value.peer is None else str(value.address)]
        for name, setting in (
            ("brd", value.broadcast),
            ("dev", value.interface),
            ("scope", value.scope or None),
            ("label", value.label or None),
            ("peer", value.peer),
            ("track_group", value.track_group or None),
        ):
            if setting is not None:
                words += [name, str(setting)]
        default = 0 if value.address.version == 6 and value.prefix_length == 128 else None
        if value.preferred_lifetime != default:
            lifetime = value.preferred_lifetime
            words += ["preferred_lft", "forever" if lifetime is None else str(lifetime)]
        words += sorted(value.flags)
        if value.detects_duplicates:
            words.append("-nodad")
        if value.use_vmac:
            words.append("use_vmac")
        if not value.is_tracked:
            words.append("no_track")
        return words_of(*words)


def _read_broadcast(options: OptionReader, address: Address, length: int) -> Address | None:
    """Read the value of `brd`. As in ip-address(8), `+` sets all host bits of the address, and `-` clears
    them."""
    text = options.value("an IPv4 address, + or -", missing_is_fatal=False)
    if address.version == 6:
        raise options.invalid("no broadcast address, because IPv6 has none")
    if text not in ("+", "-"):
        try:
            broadcast = parse_address(text)
        except ValueError:
            broadcast = None
        if broadcast is None or broadcast.version == 6:
            raise options.invalid("an IPv4 address, + or -")
        return broadcast
    if length > 30:
        options.report(f"a network with prefix length {length} has no broadcast address", loses=False)
        return None
    network = ip_network(f"{address}/{length}", strict=False)
    return network.broadcast_address if text == "+" else network.network_address


def _read_scope(options: OptionReader, address: Address, values: dict[str, Any]) -> None:
    text = options.value("a scope", missing_is_fatal=False)
    scope = SCOPES.get(text, to_number(text))
    if address.version == 6:
        options.report("an IPv6 address has no option `scope`", loses=False)
    elif scope is None or not 0 <= scope <= 255:
        options.report(f"`{text}` is not a scope")
    else:
        values["scope"] = scope


def _read_label(options: OptionReader, address: Address, values: dict[str, Any]) -> None:
    text = options.value("a label", missing_is_fatal=False)
    if address.version == 6:
        options.report("an IPv6 address has no label", loses=False)
    elif len(text) > LABEL_LIMIT:
        raise options.invalid(f"a label of up to {LABEL_LIMIT} characters")
    else:
        values["label"] = text


def _read_peer(options: OptionReader, address: Address, values: dict[str, Any]) -> None:
    text = options.value("the address of the peer", missing_is_fatal=False)
    try:
        peer = parse_address(text)
    except ValueError:
        peer = None
    if peer is None or peer.version != address.version:
        options.report(f"`{text}` is not an address of the same family")
        return
    if "/" in options.line.words[0].text:
        options.report("an address with a peer has no prefix length")
    values["peer"] = peer


def _read_lifetime(options: OptionReader, values: dict[str, Any]) -> None:
    text = options.value("seconds or forever", missing_is_fatal=False)
    if text == "forever":
        values["preferred_lifetime"] = None
    elif text.isascii() and text.isdigit() and int(text) < UINT32:
        values["preferred_lifetime"] = int(text)
    else:
        options.report(f"`{text}` is not a number of seconds")
