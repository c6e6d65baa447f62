"""`dns_pool NAME [PORT] { }` in a virtual_server: real servers that come from DNS. Pure.

In the model of the files, a pool is listed among the real servers, as the *pattern* for its members. So every
rule for real servers applies to it, such as inheritance and script security. The package `pools` replaces the
pattern by the members, and must do so before a table is computed from the model.

A real server is identified by its address, which a pattern does not have. So each pattern gets a placeholder
address from a range that no host uses.

A `Kind` reads and writes the value of a line; WORDS is the number of its words after the keyword. A `Draft`
is a block that is being read, between the parser's calls of `on_open` and `on_close`. Its `head` is the value
after the block's keyword, and its `context` tells the block's checks which server to test.
"""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Final, NamedTuple

from keepalive_py.config.blocks.real_server import RealServer
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind, extra_keyword, keyword
from keepalive_py.config.schema.value_types import Block, Integer, Seconds, first_argument, literal_address
from keepalive_py.net import Address, Endpoint, Family, family_of
from keepalive_py.text import encode_text

__all__ = ["DNS_POOL", "DNS_PORT", "DnsPool", "Network", "PoolHead", "PoolName", "canonical_name"]

Network = IPv4Network | IPv6Network

DNS_PORT: Final = 53
MAX_NAME_LENGTH: Final = 253  # RFC 1035, 2.3.4
MAX_SERVERS: Final = 4000  # about as many A records fit into one message
MAX_TTL: Final = 86400
LABEL: Final = re.compile(r"[a-z0-9_-]{1,63}")
PORT: Final = Integer(1, 65535)
# No host has an address of 0.0.0.0/8 (RFC 1122) or 100::/64 (RFC 6666).
FIRST_UNUSED_ADDRESS: Final[dict[Family, Address]] = {
    Family.INET: IPv4Address("0.0.0.0"),
    Family.INET6: IPv6Address("100::"),
}
UNUSED_ADDRESSES: Final = 2**24


class PoolName(NamedTuple):
    """The words after `dns_pool`. Port 0 stands for SRV records."""

    name: str
    port: int


def canonical_name(name: str) -> str:
    """Return a DNS name in lower case and without the final dot."""
    return name.lower().removesuffix(".")


@dataclass(frozen=True, slots=True)
class PoolHead(Kind):
    """NAME [PORT]."""

    WORDS = 2
    name: str = "name [port]"

    def parse(self, line: LogicalLine) -> PoolName:
        name = _read_name(first_argument(line, "a DNS name"))
        port = line.text(2)
        if port is None:
            return PoolName(name, 0)
        return PoolName(name, PORT.read(port, word=2))

    def write(self, value: PoolName) -> str:
        return f"{value.name} {value.port}" if value.port else value.name


def _read_name(text: str) -> str:
    name = canonical_name(text)
    labels = name.split(".")
    if ":" in name or labels[-1].isdecimal():
        expected = "a name, then a blank and the port; an address belongs in real_server"
        raise BadValue(f"`{text}` is not a DNS name", expected=expected)
    if not text.isascii() or len(name) > MAX_NAME_LENGTH or not all(map(LABEL.fullmatch, labels)):
        expected = "labels of 1 to 63 letters, digits, - and _, such as shop.service.consul"
        raise BadValue(f"`{text}` is not a DNS name", expected=expected)
    return name


@dataclass(frozen=True, slots=True)
class NetworkKind(Kind):
    """ADDRESS/LENGTH, or one address."""

    WORDS = 1
    name: str = "IP[/length]"

    def parse(self, line: LogicalLine) -> Network:
        text = first_argument(line, "a network")
        address = literal_address(text.partition("/")[0])
        try:
            network = ip_network(text, strict=False)
        except ValueError:
            raise BadValue(f"`{text}` is not a network", expected="10.3.0.0/16", code="bad-address") from None
        if network.network_address != address:
            raise BadValue(f"`{text}` has bits beyond its length", expected=str(network), code="bad-address")
        return network


@dataclass(frozen=True, slots=True)
class NameServerKind(Kind):
    """IP [PORT]; port 53 if there is none."""

    WORDS = 2
    name: str = "IP [port]"

    def parse(self, line: LogicalLine) -> Endpoint:
        address = literal_address(first_argument(line, "an IP address"))
        port = line.text(2)
        # dig and dnsmasq write ADDRESS#PORT, but here `#` begins a comment, so port 53 would be used
        # silently. Refuse that spelling, unless the port is 53 anyway. `cut_text` is a comment that is glued
        # to the last word.
        if port is None and re.match(r"#(?!53\b)\d+\b", line.cut_text):
            expected = f"a blank before the port or the comment, as in `nameserver {address} 8600`"
            raise BadValue(f"what follows `{address}` is a comment, and not a port", expected=expected)
        return Endpoint(address, DNS_PORT if port is None else PORT.read(port, word=2))

    def write(self, value: Endpoint) -> str:
        return f"{value.address} {value.port}"


@dataclass(frozen=True, slots=True)
class Percent(Integer):
    """A percentage, written as `20` or `20%`."""

    def parse(self, line: LogicalLine) -> int:
        text = first_argument(line, f"a number {self.range}")
        return self.read(text.removesuffix("%") or text)


def _set_placeholder_address(draft: Draft, family: Family) -> None:
    """Give the pattern a placeholder address that no server has.

    The address is a hash of the pool's name and port. So two pools of a virtual server differ as two real
    servers do, and a pool has the same address after a reload."""
    name = draft.values["name"]
    port = draft.values["port"]
    offset = zlib.crc32(encode_text(f"{name} {port}")) % UNUSED_ADDRESSES
    draft.head = Endpoint(FIRST_UNUSED_ADDRESS[family] + offset, port)
    draft.context.server = draft.head


def _take_family(network: Network, draft: Draft) -> Network:
    """The `check` callback of `allowed_network`: the first network decides the address family of the pool,
    and a later network of the other family is refused."""
    earlier = draft.values.get("allowed_networks")
    if earlier and earlier[0].version != network.version:
        notes = ("use one dns_pool for IPv4, and another for IPv6",)
        raise BadValue(f"`{network}` is not of the family of {earlier[0]}", code="family", notes=notes)
    _set_placeholder_address(draft, family_of(network.network_address))
    return network


@dataclass(frozen=True, slots=True, kw_only=True)
class DnsPool(RealServer):
    """The real servers that the records of a name list, and the settings that each of them gets.

    `port` is 0 if none is written; the pool then uses SRV records. `endpoint` is only a placeholder.
    """

    name: str
    port: int = 0
    allowed_networks: tuple[Network, ...] = keyword(
        "allowed_network",
        NetworkKind(),
        default=(),
        repeated=True,
        check=_take_family,
        doc="Network in which the servers must be; required. Its family selects A or AAAA records.",
    )
    nameservers: tuple[Endpoint, ...] = keyword(
        "nameserver",
        NameServerKind(),
        default=(),
        repeated=True,
        default_text="those of /etc/resolv.conf",
        doc="Name server to ask by TCP. If it fails, the daemon asks the one on the next `nameserver` line.",
    )
    min_ttl: float = keyword(
        "min_ttl",
        Seconds(0.1, MAX_TTL),
        default=5.0,
        unit="s",
        doc="Shortest time between two DNS queries, and the delay after a failed query.",
    )
    max_ttl: float = keyword(
        "max_ttl",
        Seconds(0.1, MAX_TTL),
        default=60.0,
        unit="s",
        doc="Longest time between two DNS queries, regardless of the TTL of the records.",
    )
    max_servers: int = keyword(
        "max_servers",
        Integer(1, MAX_SERVERS),
        default=1000,
        doc="Maximum number of servers. Further servers in an answer are left out.",
    )
    max_removals: int = keyword(
        "max_removals",
        Percent(0, 100),
        default=100,
        doc="Percentage of the pool that DNS answers may remove within ten minutes. Further servers that "
        "disappear from DNS stay in the pool while their checks pass.",
    )
    hold_time: float = keyword(
        "hold_time",
        Seconds(0.0, MAX_TTL),
        default=0.0,
        unit="s",
        doc="Time for which a healthy server stays in the pool while it is missing from the answers. Use it "
        "for name servers that return only some of their records.",
    )

    @property
    def block_name(self) -> str:
        return "dns_pool"

    @property
    def label(self) -> str:
        return PoolHead().write(PoolName(self.name, self.port))

    @property
    def is_pattern(self) -> bool:
        return True

    @property
    def has_srv_records(self) -> bool:
        return self.port == 0

    def allows(self, address: Address) -> bool:
        return any(address in network for network in self.allowed_networks)

    @classmethod
    def on_open(cls, draft: Draft) -> None:
        service = draft.parent
        assert service is not None
        head: PoolName = draft.head
        family = service.values.get("family", Family.INET)
        draft.values["name"] = head.name
        draft.values["port"] = head.port
        # `RealServer.on_open` expects an endpoint as the head, and creates the context. The final placeholder
        # address is set afterwards, because it is stored in that context too.
        draft.head = Endpoint(FIRST_UNUSED_ADDRESS[family], head.port)
        RealServer.on_open(draft)
        draft.context.gets_port_later = head.port == 0  # from the SRV records
        _set_placeholder_address(draft, family)

    @classmethod
    def on_close(cls, draft: Draft) -> None:
        values = draft.values
        if not values.get("allowed_networks"):
            remedy = "the pool is left out: name the networks of its servers, so that DNS cannot name others"
            draft.refuse("no-allowed-network", f"{draft.title} has no allowed_network", remedy)
            return
        # Every `nameserver` line was invalid. Do not fall back to the host's name servers, which were not
        # meant.
        if "nameservers" in draft.invalid and "nameservers" not in values:
            remedy = "the pool is left out: correct the line, or remove it to ask those of the host"
            draft.refuse("bad-value", f"{draft.title} has no valid nameserver", remedy)
            return
        _order_ttls(draft)
        # Check the thresholds and the family. Messages name the first network, and not the placeholder.
        cls.check_against_service(draft, str(values["allowed_networks"][0]))


def _order_ttls(draft: Draft) -> None:
    """Ensure min_ttl <= max_ttl.

    A default gives way to a written limit: `max_ttl 2` alone lowers min_ttl from 5 to 2. Two written limits
    in the wrong order are an error, and max_ttl is raised to min_ttl."""
    # This instance only serves to read the defaults of the fields.
    defaults = DnsPool(endpoint=draft.head, name="")
    shortest = draft.values.get("min_ttl", defaults.min_ttl)
    longest = draft.values.get("max_ttl", defaults.max_ttl)
    if shortest <= longest:
        return
    if "min_ttl" not in draft.written:
        draft.values["min_ttl"] = longest
        return
    if "max_ttl" in draft.written:
        summary = f"max_ttl {longest:g} is below min_ttl {shortest:g}"
        draft.report("bad-value", summary, f"{shortest:g} is used: lower min_ttl", field="max_ttl")
    draft.values["max_ttl"] = shortest


DNS_POOL: Final = extra_keyword(
    "dns_pool",
    Block(DnsPool, PoolHead(), deferred=True),  # it stays a draft until the virtual server is built
    into="dns_pools",
    repeated=True,
    since="ours",
    doc="Take real servers from the A or AAAA records of this name, or from its SRV records if no port is "
    "given. The block has the keywords of real_server.",
)
