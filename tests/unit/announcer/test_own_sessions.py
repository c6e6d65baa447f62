"""Which BGP sessions are meant for a route, where the block does not say."""

from ipaddress import ip_address, ip_network

import pytest
from strategies import loaded

from keepalive_py.announcer.component import block_of
from keepalive_py.announcer.own_sessions import OwnSessions
from keepalive_py.announcer.routing.client import Preference, Session

VIP, VIP6, RANGE = ip_address("192.0.2.10"), ip_address("2001:db8::10"), ip_network("10.200.0.0/16")
UPLINK = "uplink left {\ninterface eth1\nneighbour 10.0.1.1\n}"
PEER = "local_as 65101\npeer tor {\naddress 10.0.1.1\nremote_as 65000\n}"


def own_sessions(lines):
    text = f"bgp_announcer {{\nprefix 192.0.2.0/24\nprefix 2001:db8::/64\n{lines}\n}}\n"
    return OwnSessions(block_of(loaded(text).config))


def session(name, neighbour, *, established=True):
    address = ip_address(neighbour)
    return Session(name, address, established, "", frozenset({address.version}))


def test_a_session_that_never_came_up_counts_for_the_addresses_of_its_family():
    own = own_sessions(UPLINK)
    sessions = {"tor": session("tor", "10.0.1.1"), "tor6": session("tor6", "fd00::1", established=False)}
    own.note([VIP], sessions, {"tor": {VIP: Preference()}})
    assert own.names == {"tor"}
    own.note([VIP, VIP6], sessions, {"tor": {VIP: Preference()}})
    assert own.of(VIP6) == {"tor6"}


@pytest.mark.parametrize("lines", [UPLINK, PEER])
def test_local_routes_may_go_only_to_the_router_of_the_servers(lines):
    own = own_sessions(lines)
    sessions = {"tor": session("tor", "10.0.1.1"), "inner": session("inner", "10.0.9.1")}
    own.note([VIP, RANGE], sessions, {"tor": {VIP: Preference()}, "inner": {RANGE: Preference()}})
    assert (own.of(VIP), own.of(RANGE)) == ({"tor"}, {"inner"})
