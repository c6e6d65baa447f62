"""Whether the other nodes can do without this one."""

import pytest

from keepalive_py.net import parse_address
from keepalive_py.node.addresses import AddressState, HeldAddress
from keepalive_py.node.departure import Peer, departure_blocker

VIP = "192.0.2.1"
BY_BGP = HeldAddress(parse_address(VIP), AddressState.SERVING)
BY_VRRP = HeldAddress(parse_address(VIP), AddressState.SERVING, is_exclusive=True)
SERVING, STANDBY = Peer("b", serving=frozenset({VIP})), Peer("c", standby=frozenset({VIP}))


@pytest.mark.parametrize(
    ("held", "peers", "minimum", "expected"),
    [
        (BY_BGP, [SERVING], 1, ""),
        (BY_BGP, [], 0, ""),
        (BY_BGP, [STANDBY], 1, f"{VIP} is announced by no other node, but 1 must remain"),
        (BY_BGP, [SERVING, STANDBY], 2, f"{VIP} is announced only by b, but 2 must remain"),
        (BY_VRRP, [STANDBY], 1, ""),
        (BY_VRRP, [Peer("b")], 1, f"{VIP} can be taken over by no other node, but 1 must remain"),
    ],
)
def test_each_served_address_needs_other_nodes(held, peers, minimum, expected):
    assert departure_blocker([held], peers, minimum) == expected


def test_the_last_resort_can_be_replaced_by_its_like():
    held = [HeldAddress(parse_address(VIP), AddressState.LAST_RESORT)]
    assert "by no other node" in departure_blocker(held, [Peer("b")], 1)
    assert departure_blocker(held, [Peer("b", standby=frozenset([VIP]))], 1) == ""


@pytest.mark.parametrize(
    "state", [each for each in AddressState if each not in (AddressState.SERVING, AddressState.LAST_RESORT)]
)
def test_an_address_without_traffic_keeps_no_node(state):
    assert departure_blocker([HeldAddress(parse_address(VIP), state)], [], 1) == ""


def test_a_node_with_an_unconfirmed_route_replaces_only_another_such_node():
    peers = [Peer("b", serving=frozenset([VIP]), unconfirmed=frozenset([VIP]))]
    unconfirmed = HeldAddress(parse_address(VIP), AddressState.SERVING, is_unconfirmed=True)
    assert "by no other node" in departure_blocker([BY_BGP], peers, 1)
    assert departure_blocker([unconfirmed], peers, 1) == ""


@pytest.mark.parametrize("is_next", [False, True])
def test_a_backup_that_hears_no_master_needs_another_node_too(is_next):
    held = HeldAddress(parse_address("192.0.2.1"), AddressState.STANDBY, is_exclusive=True, is_next=is_next)
    assert bool(departure_blocker([held], [Peer("b")], 1)) == is_next
    assert departure_blocker([held], [Peer("b", serving=frozenset(["192.0.2.1"]))], 1) == ""
