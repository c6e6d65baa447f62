"""Lines of addresses, routes and rules. The comments have what `keepalived -t` 2.2.7 does."""

from __future__ import annotations

from ipaddress import ip_address, ip_interface
from typing import Any

import pytest

from keepalive_py.config.blocks.vrrp.addresses import AddressLine, VirtualAddress
from keepalive_py.config.blocks.vrrp.routes import NextHop, RouteLine, VirtualRoute
from keepalive_py.config.blocks.vrrp.rules import RuleLine, VirtualRule
from keepalive_py.config.language.diagnostics import Origin, Span
from keepalive_py.config.language.lines import LogicalLine, Word
from keepalive_py.config.schema.declarations import UNSET, BadValue, Kind, MissingValue
from keepalive_py.net import Family

SPAN = Span(Origin("k"), 1)


def line(text: str) -> LogicalLine:
    return LogicalLine(tuple(Word(word, SPAN) for word in text.split()), text, SPAN)


def read(kind: Kind, text: str) -> tuple[Any, bool]:
    """Return the value that is used, and whether there was a message."""
    try:
        value = kind.parse(line(text))
    except BadValue as bad:
        return bad.used, True
    assert kind.parse(line(kind.write(value))) == value
    return value, False


def address(text: str, length: int, **options: Any) -> VirtualAddress:
    return VirtualAddress(address=ip_address(text), prefix_length=length, **options)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.0.2.1", address("192.0.2.1", 32)),
        ("192.0.2.1/0", address("192.0.2.1", 0)),
        ("192.0.2.1/24 label eth0:1 dev eth0", address("192.0.2.1", 24, interface="eth0", label="eth0:1")),
        ("192.0.2.1/24 brd +", address("192.0.2.1", 24, broadcast=ip_address("192.0.2.255"))),
        ("192.0.2.1/24 broadcast -", address("192.0.2.1", 24, broadcast=ip_address("192.0.2.0"))),
        ("192.0.2.1/24 scope link", address("192.0.2.1", 24, scope=253)),
        ("192.0.2.1/24 scope 200", address("192.0.2.1", 24, scope=200)),
        ("192.0.2.1 peer 192.0.2.2", address("192.0.2.1", 32, peer=ip_address("192.0.2.2"))),
        ("192.0.2.1/24 preferred_lft 10", address("192.0.2.1", 24, preferred_lifetime=10)),
        ("2001:db8::1", address("2001:db8::1", 128, preferred_lifetime=0)),
        ("2001:db8::1 preferred_lft forever", address("2001:db8::1", 128)),
        (
            "2001:db8::1/64 home -nodad autojoin no_track",
            address(
                "2001:db8::1",
                64,
                flags=frozenset(["home", "autojoin"]),
                detects_duplicates=True,
                is_tracked=False,
            ),
        ),
        ("192.0.2.1/24 use_vmac", address("192.0.2.1", 24, use_vmac=True)),
    ],
)
def test_address_lines(text: str, expected: VirtualAddress) -> None:
    assert read(AddressLine(), text) == (expected, False)


@pytest.mark.parametrize(
    ("text", "used"),
    [
        ("192.0.2.1/33", address("192.0.2.1", 32)),
        ("192.0.2.1/24x", address("192.0.2.1", 24)),
        ("192.0.2.1/33;", address("192.0.2.1", 32)),
        ("192.0.2.1/31 brd +", address("192.0.2.1", 31)),
        ("192.0.2.1/24 foo bar label eth0:1", address("192.0.2.1", 24, label="eth0:1")),
        ("192.0.2.1/24 scope foo", address("192.0.2.1", 24)),
        ("192.0.2.1 peer fe80::1", address("192.0.2.1", 32)),
        ("192.0.2.1/24 preferred_lft foo", address("192.0.2.1", 24)),
        ("2001:db8::1/64 label foo", address("2001:db8::1", 64)),
        ("2001:db8::1/64 scope link", address("2001:db8::1", 64)),
        # dropped
        ("192.0.2.1/24 label eth0:123456789012", UNSET),
        ("192.0.2.1/24 brd fe80::1", UNSET),
        ("2001:db8::1/64 brd +", UNSET),
        ("192.0.2.1/24 dev", UNSET),
        ("192.0.2.300", UNSET),
        ("10.1", UNSET),
    ],
)
def test_address_lines_with_messages(text: str, used: Any) -> None:
    assert read(AddressLine(), text) == (used, True)


def route(text: str, **values: Any) -> VirtualRoute:
    attributes = {"proto": 18, **values.pop("attributes", {})}
    return VirtualRoute(text=text, attributes=tuple(sorted(attributes.items())), **values)


ROUTE = ip_interface("10.9.0.0/16")
GATEWAY = ip_address("10.0.0.2")


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("10.9.0.0/16 dev eth0", {"destination": ROUTE, "interface": "eth0"}),
        ("default via 10.0.0.2 dev eth0", {"interface": "eth0", "attributes": {"gateway": GATEWAY}}),
        ("blackhole 10.9.0.0/16", {"destination": ROUTE, "attributes": {"type": "blackhole"}}),
        (
            "src 10.0.0.1 to 10.9.0.0/16 via inet 10.0.0.2 table web metric 5 onlink no_track",
            {
                "destination": ROUTE,
                "is_on_link": True,
                "is_tracked": False,
                "attributes": {
                    "gateway": GATEWAY,
                    "prefsrc": ip_address("10.0.0.1"),
                    "table": "web",
                    "priority": 5,
                },
            },
        ),
        (
            "10.9.0.0/16 dev eth0 mtu lock 1400 rtt 300 rto_min 5s features ecn congctl cubic",
            {
                "destination": ROUTE,
                "interface": "eth0",
                "metrics": (
                    ("cc_algo", "cubic"),
                    ("features", 1),
                    ("lock", 4),
                    ("mtu", 1400),
                    ("rto_min", 5000),
                    ("rtt", 2400),
                ),
            },
        ),  # fmt: skip
        (
            "10.9.0.0/16 nexthop via 10.0.0.2 dev eth0 weight 5 nexthop via 10.0.0.2 onlink",
            {
                "destination": ROUTE,
                "next_hops": (
                    NextHop(gateway=GATEWAY, interface="eth0", weight=5),
                    NextHop(gateway=GATEWAY, is_on_link=True),
                ),
            },
        ),
        (
            "2001:db8:1::/48 via fe80::1 dev eth0 pref high expires 5",
            {
                "family": Family.INET6,
                "destination": ip_interface("2001:db8:1::/48"),
                "interface": "eth0",
                "attributes": {"gateway": ip_address("fe80::1"), "pref": 1, "expires": 5},
            },
        ),
    ],
)
def test_route_lines(text: str, values: dict[str, Any]) -> None:
    assert read(RouteLine(), text) == (route(text, **values), False)


@pytest.mark.parametrize(
    "text",
    [
        "foo 10.9.0.0/16",
        "10.9.0.0/16 via fe80::1 dev eth0",
        "10.9.0.0/16 via 10.0.0.2 quickack 2",
        "10.9.0.0/16 via 10.0.0.2 hoplimit 256",
        "10.9.0.0/16 via 10.0.0.2 expires 5",
        "2001:db8:1::/48 via fe80::1 dev eth0 pref foo",
        "10.9.0.0/16 via 10.0.0.2 track_group x",
        "10.9.0.0/16 via foo",
        "10.9.0.0/16 via 10.0.0.2 metric x",
        "via 10.0.0.2",
    ],
)
def test_dropped_routes(text: str) -> None:
    assert read(RouteLine(), text) == (UNSET, True)


def test_deprecated_words_of_routes() -> None:
    used, has_message = read(RouteLine(), "10.9.0.0/16 gw 10.0.0.2 or 10.0.0.2")
    assert has_message
    assert "gateway" not in dict(used.attributes)
    assert used.next_hops == (NextHop(gateway=GATEWAY),) * 2


def test_a_rule_can_have_a_single_port() -> None:
    used, _ = read(RuleLine(), "dport 80 table 7 priority 5")
    assert ("dport_range", (80, 80)) in used.attributes


@pytest.mark.parametrize(
    ("text", "attributes", "values"),
    [
        ("from 10.9.0.0/16 table 100 priority 5", {"table": 100}, {"source": ROUTE}),
        ("to 10.9.0.0/16 lookup web order 5", {"table": "web"}, {"destination": ROUTE}),
        ("not from all table 1 preference 5", {"table": 1}, {"is_inverted": True}),
        ("fwmark 0x5/0xff table 1 priority 5", {"table": 1, "fwmark": 5, "fwmask": 255}, {}),
        ("fwmark 5 table 1 priority 5", {"table": 1, "fwmark": 5, "fwmask": 0xFFFFFFFF}, {}),
        ("iif eth0 oif eth1 table 1 priority 5", {"table": 1, "iifname": "eth0", "oifname": "eth1"}, {}),
        (
            "ipproto tcp dport 1-90 table 1 priority 5",
            {"table": 1, "ip_proto": 6, "dport_range": (1, 90)},
            {},
        ),
        ("from all goto 100 priority 5", {"action": "goto", "goto": 100}, {}),
        ("from all type blackhole priority 5 no_track", {"action": "blackhole"}, {"is_tracked": False}),
        ("l3mdev priority 5", {"l3mdev": 1}, {}),
        ("from all table 1 suppress_prefixlength 0 priority 5", {"table": 1, "suppress_prefixlen": 0}, {}),
    ],
)
def test_rule_lines(text: str, attributes: dict[str, Any], values: dict[str, Any]) -> None:
    attributes = {"action": "to_tbl", "protocol": 18, "priority": 5, **attributes}
    rule = VirtualRule(text=text, attributes=tuple(sorted(attributes.items())), **values)
    assert read(RuleLine(), text) == (rule, False)


@pytest.mark.parametrize(
    "text",
    [
        "from all table 100 pref 500",
        "from 10.9.0.0/16",
        "fwmark x table 100 priority 5",
        "uidrange 5 table 100 priority 5",
        "ipproto foo table 100 priority 5",
        "l3mdev table 5 priority 5",
        "from all goto 3 priority 5",
        "from 2001:db8::/32 to 10.0.0.1 table 100 priority 5",
        "from all table 100 blackhole priority 5",
    ],
)
def test_dropped_rules(text: str) -> None:
    assert read(RuleLine(), text) == (UNSET, True)


def test_rule_without_priority() -> None:
    used, has_message = read(RuleLine(), "from all table 100")
    assert has_message
    assert ("priority", 16384) in used.attributes


@pytest.mark.parametrize(("kind", "text"), [(RouteLine(), "10.9.0.0/16 via"), (RuleLine(), "from all table")])
def test_keepalived_exits_without_a_value(kind: Kind, text: str) -> None:
    with pytest.raises(MissingValue) as info:
        kind.parse(line(text))
    assert info.value.always_fatal


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (AddressLine(is_static=True), "192.0.2.1/24 dev eth0 track_group g"),
        (RouteLine(is_static=True), "10.9.0.0/16 dev eth0 track_group g"),
        (RuleLine(is_static=True), "from all table 100 priority 5 track_group g"),
    ],
)
def test_static_lines_have_track_groups(kind: Kind, text: str) -> None:
    value, has_message = read(kind, text)
    assert (value.track_group, has_message) == ("g", False)
