"""The extension block `bgp_announcer { }`: announce virtual addresses by BGP. Pure.

```
bgp_announcer {
    prefix 192.0.2.0/24              # virtual addresses in here are announced
    routing_daemon bird              # asked whether they are exported
    uplink left { interface eth1 }
    peer tor1 { address 10.0.1.1 }   # for `keepalive-ctl render`
    vip 192.0.2.10 {
        rule any
        service tcp 443
    }
}
```

Write it to the side file, so that keepalived can still read the main one.

The daemon does not speak BGP itself. It moves each address between three interfaces (`interface`,
`drain_interface` and `not_announced_interface`), and a routing daemon such as BIRD exports the addresses
accordingly. A *last resort* is a route with a low preference.

A `Kind` parses the value of a line. The parser warns of words beyond its `WORDS` arguments, or of those that
`extra_words` returns. At the end of a block, `on_finish` gets the block's `Draft`: `values` are the fields so
far, and `head` is the argument before the brace. `draft.refuse` drops the block; `report` and `warn` keep it.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

from keepalive_py.config.blocks.bfd_instance import Milliseconds
from keepalive_py.config.blocks.bgp_attributes import MAX_NUMBER, ORIGINS, CommunityKind, RouteAttributes
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.routing_daemons import ROUTING_DAEMONS
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind, keyword
from keepalive_py.config.schema.value_types import Block as BlockOf
from keepalive_py.config.schema.value_types import (
    Choice,
    Flag,
    HostInterface,
    Integer,
    Interface,
    IpAddress,
    Seconds,
    Switch,
    Text,
    Word,
    first_argument,
    words_of,
)
from keepalive_py.net import Address, Protocol, family_of

__all__ = [
    "AnnouncedVip",
    "BgpAnnouncer",
    "BgpPeer",
    "OnStop",
    "QuorumRule",
    "RoutingDaemon",
    "ServiceName",
    "UplinkConfig",
]

Network = IPv4Network | IPv6Network

# Values of `not_announced_interface`. With "none", an address that is not announced is removed. The default
# interface has no other use, so the announcer may keep it down.
NO_INTERFACE: Final = "none"
HOLD_INTERFACE: Final = "kahold"
STATE_DIRECTORY: Final = "/var/lib/keepalive_py"


@dataclass(frozen=True, slots=True)
class PrefixKind(Kind):
    """An IPv4 or IPv6 prefix; host bits must be zero."""

    WORDS = 1
    name: str = "prefix"

    def parse(self, line: LogicalLine) -> Network:
        text = first_argument(line, "a prefix")
        try:
            return ip_network(text)
        except ValueError:
            raise BadValue(
                f"`{text}` is not a prefix", expected="a prefix such as 192.0.2.0/24", code="bad-range"
            ) from None


@dataclass(frozen=True, slots=True)
class QuorumRule:
    """How many services of a virtual address must have their quorum for the address to be announced.

    `at_least` has two special values. 0 means all services. None means `auto`: it is enough that all services
    with one `name` have their quorum."""

    at_least: int | None = 0

    def __str__(self) -> str:
        return {None: "auto", 0: "all", 1: "any"}.get(self.at_least, f"at_least {self.at_least}")


@dataclass(frozen=True, slots=True)
class RuleKind(Kind):
    name: str = "auto | all | any | at_least N"

    def extra_words(self, line: LogicalLine) -> list[str]:
        words_used = 3 if line.text(1) == "at_least" else 2  # `rule at_least 2`, or `rule any`
        return line.texts[words_used:]

    def parse(self, line: LogicalLine) -> QuorumRule:
        word = first_argument(line, self.name)
        if word == "auto":
            return QuorumRule(at_least=None)
        if word == "all":
            return QuorumRule(at_least=0)
        if word == "any":
            return QuorumRule(at_least=1)
        if word == "at_least":
            return QuorumRule(Integer(1, 65535).read(line.text(2) or "", word=2))
        raise BadValue(f"`{word}` is not a rule", expected=self.name, code="unknown-choice")


@dataclass(frozen=True, slots=True)
class ServiceName:
    """A service of a virtual address: protocol and port, or a firewall mark."""

    protocol: Protocol | None = None
    port: int = 0
    fwmark: int = 0

    def __str__(self) -> str:
        return (
            f"fwmark {self.fwmark}" if self.protocol is None else f"{self.protocol.name.lower()} {self.port}"
        )


PROTOCOLS: Final = {protocol.name.lower(): protocol for protocol in Protocol}


@dataclass(frozen=True, slots=True)
class ServiceNameKind(Kind):
    WORDS = 2
    name: str = "tcp|udp|sctp PORT | fwmark N"

    def parse(self, line: LogicalLine) -> ServiceName:
        word = first_argument(line, self.name).lower()
        number = line.text(2) or ""
        if word == "fwmark":
            return ServiceName(fwmark=Integer(1).read(number, word=2))
        if word in PROTOCOLS:
            return ServiceName(PROTOCOLS[word], Integer(0, 65535).read(number, word=2))
        raise BadValue(f"`{word}` is no service", expected=self.name, code="unknown-choice")


@dataclass(frozen=True, slots=True)
class RoutingDaemon:
    """A routing daemon. `place` is the control socket (BIRD), pathspace (FRR) or host:port (GoBGP); "" is the
    default one."""

    kind: str
    place: str = ""


@dataclass(frozen=True, slots=True)
class RoutingDaemonKind(Kind):
    WORDS = 2
    IS_TEXT = True  # blanks, `!` and `#` can be a part of the value
    name: str = " | ".join(f"{name} [{location}]" for name, location in ROUTING_DAEMONS.items())

    def parse(self, line: LogicalLine) -> RoutingDaemon:
        word = first_argument(line, self.name)
        if word not in ROUTING_DAEMONS:
            meant = nearest(word, ROUTING_DAEMONS)
            raise BadValue(
                f"`{word}` is not one of {', '.join(ROUTING_DAEMONS)}",
                code="unknown-choice",
                notes=(f"did you mean `{meant}`?",) if meant else (),
            )
        return RoutingDaemon(word, line.text(2) or "")

    def write(self, value: RoutingDaemon) -> str:
        return words_of(value.kind, value.place) if value.place else value.kind


class OnStop(enum.Enum):
    """The announcements after the daemon has stopped."""

    AS_TABLE = "as_table"  # kept exactly when the IPVS table is kept (-I)
    WITHDRAW = "withdraw"
    KEEP = "keep"


@dataclass(frozen=True, slots=True, kw_only=True)
class AnnouncedVip:
    """Settings of one virtual address. None: as in the `bgp_announcer` block."""

    address: Address
    rule: QuorumRule | None = keyword(
        "rule",
        RuleKind(),
        default=None,
        default_text="that of bgp_announcer",
        doc="How many services of this address must have their quorum for the address to be announced. The "
        "values are those of `rule` in bgp_announcer.",
    )
    services: tuple[ServiceName, ...] = keyword(
        "service",
        ServiceNameKind(),
        repeated=True,
        default=(),
        doc="A service that `rule` counts for this address; by default all services of the address."
        " A mark that both families have means the service of the address's own family.",
    )
    communities: tuple[tuple[int, ...], ...] = keyword(
        "community", CommunityKind(), repeated=True, default=(), doc="BGP community of the address."
    )
    large_communities: tuple[tuple[int, ...], ...] = keyword(
        "large_community",
        CommunityKind("AS:N:N", is_large=True),
        repeated=True,
        default=(),
        doc="Large BGP community (RFC 8092) of the address.",
    )
    local_preference: int | None = keyword(
        "local_preference",
        Integer(0, MAX_NUMBER),
        default=None,
        doc="Local preference of the address, for peers in the same AS.",
    )
    med: int | None = keyword(
        "med", Integer(0, MAX_NUMBER), default=None, doc="Multi-exit discriminator of the address."
    )
    where: Span | None = field(default=None, compare=False)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        draft.values["address"] = draft.head

    @property
    def name(self) -> str:
        return str(self.address)


@dataclass(frozen=True, slots=True, kw_only=True)
class UplinkConfig:
    """An uplink of this node."""

    name: str
    interface: str = keyword("interface", HostInterface(), default="", doc="Network interface of the uplink.")
    neighbour: Address | None = keyword(
        "neighbour",
        IpAddress(),
        default=None,
        aliases=("neighbor",),
        doc="Address of the switch. The uplink is down while the kernel's neighbor table marks this"
        " address as failed.",
    )
    where: Span | None = field(default=None, compare=False)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        draft.values["name"] = draft.head
        if not draft.values.get("interface"):
            draft.refuse("no-interface", f"uplink {draft.head} has no interface: it is left out")


@dataclass(frozen=True, slots=True, kw_only=True)
class BgpPeer:
    """A BGP neighbor of the routing daemon."""

    name: str
    address: Address = keyword("address", IpAddress(), doc="Address of the neighbor.")
    remote_as: int = keyword("remote_as", Integer(1), default=0, doc="AS number of the neighbor.")
    local: Address | None = keyword("local", IpAddress(), default=None, doc="Local address of the session.")
    uplink: str = keyword("uplink", Word(), default="", doc="Name of the uplink to the neighbor.")
    bfd: bool = keyword("bfd", Switch(), default=True, doc="Use BFD for the session.")
    where: Span | None = field(default=None, compare=False)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        values = draft.values
        values["name"] = draft.head
        address = values.get("address")
        local = values.get("local")
        if address is None:
            draft.refuse("no-address", f"peer {draft.head} has no address: it is left out")
        elif local is not None and family_of(local) is not family_of(address):
            draft.refuse("family", f"{local} and {address} are of two families", "the peer is left out")


@dataclass(frozen=True, slots=True, kw_only=True)
class BgpAnnouncer:
    """Announce virtual addresses by BGP while their services are healthy."""

    prefixes: tuple[Network, ...] = keyword(
        "prefix",
        PrefixKind(),
        repeated=True,
        default=(),
        doc="Announce the virtual addresses in this prefix, each as a host route.",
    )
    interface: str = keyword(
        "interface",
        Interface(),
        default="kavip",
        doc="Interface for announced addresses. If it is missing, a dummy interface is created.",
    )
    drain_interface: str = keyword(
        "drain_interface",
        Interface(),
        default="kadrain",
        doc="Interface for draining and last-resort addresses, announced with GRACEFUL_SHUTDOWN (RFC 8326).",
    )
    not_announced_interface: str = keyword(
        "not_announced_interface",
        Interface(),
        default=HOLD_INTERFACE,
        doc="Interface for virtual addresses that are not announced; `none` removes them. `kahold` is kept"
        " down, so that no routing daemon exports it. If you name another interface, it stays up for"
        " other uses.",
    )
    rule: QuorumRule = keyword(
        "rule",
        RuleKind(),
        default=QuorumRule(at_least=None),
        doc="How many services of an address must have their quorum for the address to be announced:"
        " `all`, `any` or `at_least N`. With `auto`, the address is announced while at least one group"
        " of services with the same `name` fully works. Failing this, `auto` announces it as the last"
        " resort (with a low preference) while any service works.",
    )
    sorry_counts: bool = keyword(
        "sorry_server_counts",
        Flag(),
        default=False,
        doc="For `rule`, count a service as working even while only its sorry server serves.",
    )
    announce_after: float = keyword(
        "announce_after",
        Seconds(0, 3600),
        default=1.0,
        unit="s",
        doc="Time that an address must be healthy before it is announced.",
    )
    withdraw_after: float = keyword(
        "withdraw_after",
        Seconds(0, 3600),
        default=0.0,
        unit="s",
        doc="Time that an address must be unhealthy before it is withdrawn.",
    )
    hold_down: float = keyword(
        "hold_down",
        Seconds(0, 3600),
        default=5.0,
        unit="s",
        doc="Minimum time between a withdrawal for bad health and the next announcement.",
    )
    half_life: float = keyword(
        "damping_half_life",
        Seconds(0, 86400),
        default=60.0,
        unit="s",
        doc="Each withdrawal of an address adds 1 to a penalty, which halves in this time; 0 turns this "
        "flap damping off. From a penalty of 3, which takes at least four withdrawals, the address "
        "is announced only as the last resort (with a low preference) until the penalty is below 1.5. "
        "Failures of real servers do not count.",
    )
    initial_check_timeout: float = keyword(
        "initial_check_timeout",
        Seconds(0, 86400),
        default=60.0,
        unit="s",
        doc="Maximum time that the announcement of a new address waits for its services' first checks.",
    )
    drain_time: float = keyword(
        "drain_time",
        Seconds(0, 86400),
        default=10.0,
        unit="s",
        doc="Maximum time that an address drains before it is withdrawn.",
    )
    drain_quiet: float = keyword(
        "drain_quiet",
        Seconds(0, 3600),
        default=1.0,
        unit="s",
        doc="The drain of an address is complete when IPVS has seen no new connection to the address for "
        "this time.",
    )
    on_stop: OnStop = keyword(
        "on_stop",
        Choice({choice.value: choice for choice in OnStop}),
        default=OnStop.AS_TABLE,
        doc="Whether the addresses stay announced after the daemon stops. `withdraw` withdraws them, `keep` "
        "keeps them, and `as_table` keeps them only if the IPVS table is kept too (`-I`). Unless a daemon "
        "starts within 10 s, `as_table` then makes them the last resort, or withdraws them if the routing "
        "daemon cannot lower routes. After a crash they wait for 20 s, and then become the last resort, "
        "also with `keep`; `withdraw` then withdraws them.",
    )
    modules: tuple[str, ...] = keyword(
        "require_module",
        Word(),
        repeated=True,
        default=(),
        doc="Announce addresses only while this kernel module is loaded. A module that the `toa` block "
        "lists must also pass its test handshake.",
    )
    state_directory: str = keyword(
        "state_directory",
        Text(),
        default=STATE_DIRECTORY,
        doc="Directory where the daemon records its addresses and their drains.",
    )
    routing_daemon: RoutingDaemon | None = keyword(
        "routing_daemon",
        RoutingDaemonKind(),
        default=None,
        doc="Routing daemon that is asked whether each address is exported to each peer.",
    )
    confirm_time: float = keyword(
        "confirm_time",
        Seconds(0.1, 600),
        default=5.0,
        unit="s",
        doc="Time that the routing daemon gets to export an announced address. After this time the daemon "
        "reports a problem.",
    )
    poll: float = keyword(
        "poll", Seconds(0.1, 600), default=5.0, unit="s", doc="Interval of queries to the routing daemon."
    )
    uplinks: tuple[UplinkConfig, ...] = keyword(
        "uplink",
        BlockOf(UplinkConfig, head=Word()),
        repeated=True,
        default=(),
        doc="An uplink of this node. If all are down, nothing is announced.",
    )
    peers: tuple[BgpPeer, ...] = keyword(
        "peer", BlockOf(BgpPeer, head=Word()), repeated=True, default=(), doc="A BGP neighbor."
    )
    vips: tuple[AnnouncedVip, ...] = keyword(
        "vip",
        BlockOf(AnnouncedVip, head=IpAddress()),
        repeated=True,
        default=(),
        doc="Settings of one address, which is announced even outside of every prefix.",
    )
    local_as: int = keyword(
        "local_as",
        Integer(1),
        default=0,
        doc="Local AS number in the configuration that `keepalive-ctl` renders for the routing daemon.",
    )
    router_id: Address | None = keyword(
        "router_id",
        IpAddress(),
        default=None,
        doc="BGP router ID in the configuration that `keepalive-ctl` renders for the routing daemon.",
    )
    hold_time: int = keyword(
        "hold_time",
        Integer(3, 65535),
        default=9,
        unit="s",
        doc="BGP hold time in the configuration that `keepalive-ctl` renders for the routing daemon.",
    )
    prepend: int = keyword(
        "drain_prepend",
        Integer(0, 10),
        default=2,
        doc="Times that the local AS is prepended while draining, for switches in another AS that ignore the "
        "community.",
    )
    learns_default_route: bool = keyword(
        "learn_default_route",
        Flag(),
        default=False,
        doc="In the configurations that `keepalive-ctl` renders, the switches send their default route, and "
        "the node uses it. While the node lacks that route, the addresses of NAT and FULLNAT are the last "
        "resort.",
    )
    announces_without_default_route: bool = keyword(
        "announce_without_default_route",
        Flag(),
        default=False,
        doc="Keep announcing while the route of `learn_default_route` is missing, because other routes lead "
        "to the clients.",
    )
    bfd_interval: float = keyword(
        "bfd_interval",
        Milliseconds(10),
        default=0.3,
        unit="ms",
        doc="BFD interval in the configuration that `keepalive-ctl` renders for the routing daemon.",
    )
    bfd_multiplier: int = keyword(
        "bfd_multiplier",
        Integer(2, 255),
        default=3,
        doc="BFD multiplier in the configuration that `keepalive-ctl` renders for the routing daemon.",
    )
    communities: tuple[tuple[int, ...], ...] = keyword(
        "community", CommunityKind(), repeated=True, default=(), doc="BGP community of all addresses."
    )
    large_communities: tuple[tuple[int, ...], ...] = keyword(
        "large_community",
        CommunityKind("AS:N:N", is_large=True),
        repeated=True,
        default=(),
        doc="Large BGP community (RFC 8092) of all addresses.",
    )
    local_preference: int | None = keyword(
        "local_preference",
        Integer(0, MAX_NUMBER),
        default=None,
        doc="Local preference of all addresses, for peers in the same AS.",
    )
    med: int | None = keyword(
        "med", Integer(0, MAX_NUMBER), default=None, doc="Multi-exit discriminator of all addresses."
    )
    origin: str | None = keyword(
        "origin",
        Choice({word: word for word in ORIGINS}),
        default=None,
        doc="ORIGIN of all routes. Without it BIRD and ExaBGP send `igp`, and FRR and GoBGP `incomplete`. "
        "Switches share traffic only among nodes with the same one.",
    )
    where: Span | None = field(default=None, compare=False)
    # `rule` is written, even as `auto`. Then `config.missing_rule` does not ask the operator for one.
    has_rule: bool = field(default=False, compare=False, repr=False)

    @property
    def describes_routing_daemon(self) -> bool:
        """Whether it names a routing daemon and has what `render` needs to write that daemon's file."""
        return self.routing_daemon is not None and bool(self.peers) and bool(self.local_as)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        if draft.is_second("bgp_announcer"):
            draft.refuse("duplicate", "there is already a bgp_announcer: this one is left out")
        values = draft.values
        values["has_rule"] = "rule" in draft.written
        defaults = {"interface": "kavip", "drain_interface": "kadrain", "not_announced_interface": "kahold"}
        names = [values.get(name, default) for name, default in defaults.items()]
        if len(set(names)) < len(names):
            draft.refuse("interfaces", "interface, drain_interface and not_announced_interface must differ")
        if not values.get("prefixes") and not values.get("vips"):
            draft.warn(
                "nothing-announced",
                "bgp_announcer has neither prefix nor vip: nothing is announced",
                loses=False,
            )
        uplinks = {uplink.name for uplink in values.get("uplinks", ())}
        for peer in values.get("peers", ()):
            if peer.uplink and peer.uplink not in uplinks:
                draft.report("no-such-uplink", f"peer {peer.name}: there is no uplink {peer.uplink}")


def attributes_of(block: BgpAnnouncer | AnnouncedVip) -> RouteAttributes:
    """Return the attributes that the block itself names."""
    own = RouteAttributes(block.communities, block.large_communities, block.local_preference, block.med)
    # Merging into empty attributes sorts the communities and removes duplicates.
    return RouteAttributes().merged(own)
