"""Lines of `virtual_routes` and `static_routes`: the syntax of `ip route add` (ip-route(8)). Pure.

An `OptionReader` is a cursor over the words of a line. `value`, `number`, `address` and `interface` advance
to the next word and read it; `prefix` reads the current word. Raising BadValue drops the route. `report` only
notes a problem, which `finish` raises with the route attached, so that the parser keeps the route.
`loses=False` says that no setting is lost, so the problem does not refuse a reload.

The type `Interface` is an address with a prefix length, as in `ipaddress`, and not a network interface.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.options import (
    KEEPALIVED_PROTOCOL,
    Interface,
    OptionReader,
    read_realms,
    read_tos,
)
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Kind
from keepalive_py.config.schema.value_types import UINT32, words_of
from keepalive_py.net import Address, Family

__all__ = ["NextHop", "RouteLine", "VirtualRoute"]

ROUTE_TYPES: Final = (
    "unicast", "local", "broadcast", "anycast", "multicast", "blackhole", "unreachable", "prohibit", "throw",
)  # fmt: skip
DEFAULT_ROUTE_WORDS: Final = ("default", "any", "all")
FAMILIES: Final = {"inet": Family.INET, "inet6": Family.INET6}
UINT32_METRICS: Final = ("mtu", "advmss", "reordering", "window", "cwnd", "ssthresh", "initcwnd", "initrwnd")
# Metrics that are times, each with the factor from milliseconds to the kernel's unit. The kernel stores rtt
# in eighths of a millisecond, and rttvar in quarters.
TIME_METRICS: Final = {"rtt": 8, "rttvar": 4, "rto_min": 1}
METRIC_MAXIMUMS: Final = {"hoplimit": 255, "quickack": 1}
WITHOUT_EFFECT: Final = ("ttl-propagate", "fastopen_no_cookie")  # pyroute2 does not know them
PREFERENCES: Final = {"low": 3, "medium": 0, "high": 1}  # RFC 4191 section 2.1
PRIORITY_WORDS: Final = ("metric", "priority", "preference")
COMMANDS: Final = ("add", "append", "prepend")
# The metrics that may be followed by `lock`, which keeps the kernel from adapting them. Each has its RTAX_
# number, which is its bit in the metric "lock".
LOCKABLE: Final = {
    "mtu": 2, "window": 3, "rtt": 4, "rttvar": 5, "ssthresh": 6, "cwnd": 7, "advmss": 8, "reordering": 9,
    "hoplimit": 10, "initcwnd": 11, "rto_min": 13, "initrwnd": 14, "congctl": 16,
}  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class NextHop:
    """One of several gateways of a route."""

    gateway: Address | None = None
    interface: str | None = None
    weight: int = 1
    is_on_link: bool = False
    realms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class VirtualRoute:
    """A route that a MASTER sets. `attributes` and `metrics` have the names of linux/rtnetlink.h without
    RTA_ and RTAX_."""

    text: str  # as written
    family: Family = Family.INET
    destination: Interface | None = None  # None: default
    interface: str | None = None
    attributes: tuple[tuple[str, Any], ...] = ()
    metrics: tuple[tuple[str, int | str], ...] = ()
    next_hops: tuple[NextHop, ...] = ()
    is_on_link: bool = False
    # How the route is added. As in keepalived, the default puts it before other routes to the same
    # destination.
    command: str = "prepend"
    track_group: str = ""
    is_tracked: bool = True  # the instance depends on the route and its interface; False with `no_track`


@dataclass(frozen=True, slots=True)
class RouteLine(Kind):
    """A route. `is_static`: of `static_routes`."""

    is_static: bool = False
    name: str = "route as in `ip route add`"

    def parse(self, line: LogicalLine) -> VirtualRoute:
        return _RouteReader(OptionReader(line), self.is_static).read()

    def write(self, value: VirtualRoute) -> str:
        return value.text


class _RouteReader:
    """The parser of one route. The methods that return a bool say whether they know the current word."""

    def __init__(self, options: OptionReader, is_static: bool) -> None:
        self.options = options
        self.is_static = is_static
        self.values: dict[str, Any] = {}
        self.attributes: dict[str, Any] = {"proto": KEEPALIVED_PROTOCOL}
        self.metrics: dict[str, int | str] = {}
        self.hops: list[NextHop] = []
        self.has_destination = False

    def read(self) -> VirtualRoute:
        options = self.options
        while options.advance():
            try:
                if not (self._read_route_option() or self._read_metric() or self._read_flag()):
                    self._read_destination()
            except BadValue as bad:
                # As in keepalived, an error after a complete `nexthop` ends the line but keeps the route.
                # The old form `via A or B` also fills `hops`, but does not count.
                has_nexthop = bool(self.hops) and "or" not in options.line.texts
                is_fatal = bad.code == "missing-parameter"  # an option lacks its value: keepalived exits
                if is_fatal or not has_nexthop:
                    raise
                options.report(bad.summary, "the next hops before it are used, as in keepalived")
                break
        if not self.has_destination:
            raise BadValue("the route has no destination", word=0, expected="a prefix or `default`")
        if "expires" in self.attributes and self.values.get("family") is not Family.INET6:
            raise BadValue("only IPv6 routes have `expires`", word=0)
        route = VirtualRoute(
            text=words_of(*[word.text for word in options.line.words]),
            attributes=tuple(sorted(self.attributes.items())),
            metrics=tuple(sorted(self.metrics.items())),
            next_hops=tuple(self.hops),
            **self.values,
        )
        return options.finish(route)

    def _require_same_family(self, address: Address | Interface) -> Any:
        """Return the address if the family fits. The first address decides it."""
        family = Family.INET if address.version == 4 else Family.INET6
        if self.values.setdefault("family", family) is not family:
            raise BadValue("the route has IPv4 and IPv6 addresses", word=self.options.index)
        return address

    def _read_address(self) -> Address:
        """Read the value `[inet|inet6] ADDRESS`."""
        if self.options.peek() in FAMILIES:
            self.options.advance()
        address: Address = self._require_same_family(self.options.address())
        return address

    def _read_route_option(self) -> bool:
        options = self.options
        attributes = self.attributes
        word = options.word
        if word in ("via", "gw"):
            if word == "gw":
                options.report("`gw` is deprecated", "write `via`", loses=False)
            attributes["gateway"] = self._read_address()
        elif word == "src":
            attributes["prefsrc"] = self._read_address()
        elif word == "from":
            options.value("a prefix")
            attributes["src"] = self._require_same_family(options.prefix())
        elif word in ("dev", "oif"):
            self.values["interface"] = options.interface()
        elif word == "table":
            attributes["table"] = number_or_name(options.value("a routing table"))
        elif word in PRIORITY_WORDS:
            attributes["priority"] = options.number(0, UINT32)
        elif word == "scope":
            attributes["scope"] = number_or_name(options.value("a scope"))
        elif word in ("tos", "dsfield"):
            attributes["tos"] = read_tos(options)
        elif word in ("protocol", "proto"):
            self._read_protocol()
        elif word == "realms":
            attributes["flow"] = read_realms(options)
        elif word == "expires":
            attributes["expires"] = options.number(0, UINT32)
        elif word == "pref":
            attributes["pref"] = _read_preference(options)
        elif word == "encap":
            self._read_encapsulation()
        elif word in WITHOUT_EFFECT:
            options.value("a value")
            options.report(f"`{word}` has no effect here")
        elif word in ("nexthop", "or"):
            self._read_next_hop()
        else:
            return False
        return True

    def _read_protocol(self) -> None:
        """Read `protocol`. Only a static route or one with `no_track` may choose it. A tracked route always
        has the protocol `keepalived`."""
        protocol = number_or_name(self.options.value("a protocol"))
        if self.is_static or "no_track" in [word.text for word in self.options.line.words]:
            self.attributes["proto"] = protocol
        elif protocol not in (KEEPALIVED_PROTOCOL, "keepalived"):
            self.options.report("a tracked route has the protocol keepalived")

    def _read_encapsulation(self) -> None:
        if self.options.value("mpls") != "mpls":
            raise self.options.invalid("mpls: other encapsulations are not supported")
        self.attributes["encap"] = ("mpls", self.options.value("labels, such as 100/200"))

    def _read_next_hop(self) -> None:
        """Read `nexthop [via ADDRESS] [dev INTERFACE] [weight N] [onlink] [realms R]`."""
        options = self.options
        hop: dict[str, Any] = {}
        if options.word == "or":
            options.report("`or` is deprecated", "write `nexthop via`", loses=False)
            # In the old form `via A or B`, the gateway A was read as that of the whole route. Make it the
            # first hop.
            if "gateway" in self.attributes:
                self.hops.append(NextHop(gateway=self.attributes.pop("gateway")))
            hop["gateway"] = self._read_address()
        while options.peek() in ("via", "dev", "oif", "weight", "onlink", "realms"):
            options.advance()
            word = options.word
            if word == "via":
                hop["gateway"] = self._read_address()
            elif word == "weight":
                hop["weight"] = options.number(1, 256)
            elif word == "onlink":
                hop["is_on_link"] = True
            elif word == "realms":
                hop["realms"] = read_realms(options)
            else:
                hop["interface"] = options.interface()
        self.hops.append(NextHop(**hop))

    def _read_metric(self) -> bool:
        options = self.options
        word = options.word
        if word in LOCKABLE and options.peek() == "lock":
            options.advance()
            self.metrics["lock"] = int(self.metrics.get("lock", 0)) | 1 << LOCKABLE[word]
        if word in UINT32_METRICS:
            self.metrics[word] = options.number(0, UINT32)
        elif word in METRIC_MAXIMUMS:
            self.metrics[word] = options.number(0, METRIC_MAXIMUMS[word])
        elif word in TIME_METRICS:
            self.metrics[word] = _read_time(options) * TIME_METRICS[word]
        elif word == "features":
            if options.value("ecn") != "ecn":
                raise options.invalid("ecn")
            self.metrics["features"] = 1  # RTAX_FEATURE_ECN
        elif word == "congctl":
            self.metrics["cc_algo"] = options.value("a congestion control algorithm")
        else:
            return False
        return True

    def _read_flag(self) -> bool:
        word = self.options.word
        if word == "onlink":
            self.values["is_on_link"] = True
        elif word == "no_track":
            self.values["is_tracked"] = False
        elif word == "track_group" and self.is_static:
            self.values["track_group"] = self.options.value("the name of a track_group")
        elif word in ROUTE_TYPES:
            self.attributes["type"] = word
        elif word in FAMILIES:
            self.values["family"] = FAMILIES[word]
        elif word in COMMANDS:
            self.values["command"] = word
        else:
            return False
        return True

    def _read_destination(self) -> None:
        options = self.options
        if options.word == "to":
            options.value("a prefix or `default`")
        if options.word == "default6":
            self.values["family"] = Family.INET6
        elif options.word not in DEFAULT_ROUTE_WORDS:
            self.values["destination"] = self._require_same_family(options.prefix())
        self.has_destination = True


def number_or_name(text: str) -> int | str:
    """Return a number, or a name that the files of iproute2 define."""
    return int(text, 0) if re.fullmatch(r"0|[1-9][0-9]{0,9}|0x[0-9a-fA-F]{1,8}", text) else text


def _read_preference(options: OptionReader) -> int:
    text = options.value("low, medium or high")
    if text not in PREFERENCES:
        raise options.invalid("low, medium or high")
    return PREFERENCES[text]


def _read_time(options: OptionReader) -> int:
    """Read milliseconds, `20ms` or `5s`."""
    match = re.fullmatch(r"([0-9]{1,8})(ms|s|)", options.value("a time, such as 20ms"))
    if match is None:
        raise options.invalid("a time, such as 20ms")
    return int(match[1]) * (1000 if match[2] == "s" else 1)
