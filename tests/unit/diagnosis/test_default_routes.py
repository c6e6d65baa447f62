"""When a default route counts as missing or as the wrong one, and what the operator is told."""

import pytest
from strategies import loaded

from keepalive_py.diagnosis.default_routes import DefaultRoutes, unlearned_route_problems
from keepalive_py.kernel.route_entries import RouteEntry
from keepalive_py.net import Family

FOUR, SIX = Family.INET, Family.INET6
BIRD, FRR, STATIC = RouteEntry(0, 12, 32), RouteEntry(0, 186, 20), RouteEntry(0, 3, 0)
PEER = "peer tor {\naddress 10.0.1.1\nremote_as 65000\n}"


def config_with(lines):
    return loaded("\n" if lines is None else f"bgp_announcer {{\nprefix 192.0.2.0/24\n{lines}\n}}\n").config


def missing_times(readings, lines=""):
    """Take one reading each second, and return the seconds at which the route counts as missing."""
    routes, config = DefaultRoutes(), config_with(lines)
    return [now for now, route in enumerate(readings) if routes.update(config, {FOUR: route}, now)]


@pytest.mark.parametrize("route", [BIRD, FRR])
def test_a_learned_route_may_be_missing_for_three_seconds_each_time(route):
    assert missing_times([route, None, None, None] * 10) == []
    assert missing_times([route, *[None] * 5, route, None]) == [4, 5]


def test_a_route_that_was_never_there_or_was_static_is_missed_at_once():
    assert missing_times([None, BIRD], "learn_default_route") == [0]
    assert missing_times([STATIC, None]) == [1]
    assert missing_times([BIRD, STATIC, None]) == [2]


def test_each_family_has_its_own_time():
    routes, config = DefaultRoutes(), config_with("")
    routes.update(config, {FOUR: BIRD, SIX: BIRD}, 0)
    routes.update(config, {FOUR: None, SIX: BIRD}, 1)
    assert routes.update(config, {FOUR: None, SIX: None}, 4) == {FOUR}


def remedy(lines, family=FOUR, earlier=None):
    routes, config = DefaultRoutes(), config_with(lines)
    routes.update(config, {family: earlier}, 0)
    return routes.missing_problem(config, family).remedy


def test_no_remedy_adds_a_static_route_to_a_node_that_learns_its_own():
    assert "route add" not in remedy("learn_default_route")
    assert "route add" not in remedy("", earlier=FRR)
    assert remedy("").startswith("if this node learns its default route, check")
    assert remedy(None) == "ip -4 route add default via GATEWAY"
    assert remedy(f"learn_default_route\n{PEER}", SIX).endswith("ip -6 route add default via GATEWAY")


@pytest.mark.parametrize(
    ("daemon", "route", "end_of_remedy"),
    [
        ("bird", BIRD, None),
        ("frr", FRR, None),
        ("bird", None, None),
        ("bird", RouteEntry(24, 3, 0), None),
        ("bird", STATIC, "ip -4 route del default proto boot metric 0"),
        ("bird", FRR, "ip -4 route del default proto 186 metric 20"),
        ("frr", BIRD, "ip -4 route del default proto bird metric 32"),
        ("frr", RouteEntry(0, 16, 100), "ip -4 route del default proto dhcp metric 100"),
        ("frr", RouteEntry(0, 196, 20), "`ip route 0.0.0.0/0` from the configuration of FRR"),
        ("bird", RouteEntry(0, 4, 100, table=7), "proto static metric 100 table 7"),
        ("bird", RouteEntry(0, 16, 100), "have a default route and send it"),
    ],
)
def test_a_route_in_place_of_the_learned_one_is_a_warning(daemon, route, end_of_remedy):
    config = config_with(f"learn_default_route\nrouting_daemon {daemon}")
    problems = list(unlearned_route_problems(config, {FOUR: route}))
    found = [(each.severity.value, each.remedy.endswith(end_of_remedy)) for each in problems]
    assert found == ([("warning", True)] if end_of_remedy else [])


def test_a_static_route_is_right_where_none_is_to_be_learned():
    assert not list(unlearned_route_problems(config_with(""), {FOUR: STATIC}))
    assert not list(unlearned_route_problems(config_with(f"learn_default_route\n{PEER}"), {SIX: STATIC}))
