"""Sessions of a routing daemon that no `peer` block describes, and the judgement of lowered routes."""

from ipaddress import ip_address

import pytest

from keepalive_py.announcer.export_monitor import LoweringFault
from keepalive_py.announcer.lowering import fault_of
from keepalive_py.announcer.routing import frr
from keepalive_py.announcer.routing.client import GRACEFUL_SHUTDOWN, Preference, RouterSettings, Session

VIP = ip_address("192.0.2.10")
CONFIG = f"""
bgp_announcer {{\nprefix 192.0.2.0/24\nrouting_daemon frr DIRECTORY\n}}
virtual_server {VIP} 80 {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\nreal_server 10.0.0.1 80 {{\n}}\n}}
"""


@pytest.fixture
def states(monkeypatch):
    """The states of two unnumbered uplinks, and of a session with another job."""
    states = dict.fromkeys(("eth1", "eth2", "10.9.9.9"), "Established")

    class Played(frr.Client):
        async def sessions(self):
            peers = {name: {"state": state} for name, state in states.items()}
            return frr.parse_sessions({"ipv4Unicast": {"peers": peers}}, {})

        async def exported(self, sessions):
            return {each.name: {VIP: Preference()} if each.interface else {} for each in sessions}

        async def settings(self, drain_interface):
            return RouterSettings(lowers_preference=False)

    monkeypatch.setattr(frr, "Client", Played)
    return states


async def problems_after(lb, seconds):
    await lb.advance(seconds)
    return [(each.kind, each.where) for each in lb.announcer.problems()]


async def test_only_the_loss_of_a_session_that_had_our_routes_is_a_problem(mock_daemon, states, tmp_path):
    lb = await mock_daemon(CONFIG.replace("DIRECTORY", f"{tmp_path}/frr"))
    assert await problems_after(lb, 20) == []
    states["10.9.9.9"] = "Active"
    assert await problems_after(lb, 20) == []
    states["eth2"] = "Active"
    assert await problems_after(lb, 20) == [("bgp_session_down", "peer eth2")]
    await lb.stop()
    await lb.start()
    assert await problems_after(lb, 20) == [("bgp_session_down", "peer eth2")]
    states["eth2"] = "Established"
    assert await problems_after(lb, 20) == []


async def test_an_unnumbered_session_is_known_by_its_interface(mock_daemon, states, tmp_path):
    lb = await mock_daemon(CONFIG.replace("DIRECTORY", f"{tmp_path}/frr"))
    await lb.advance(10)
    status = lb.announcer.status()
    assert [each["neighbour"] for each in status["sessions"].values()] == list(states)
    assert "BGP session eth1 is established" in [event["text"] for event in status["events"]]


EXTERNAL, INTERNAL = Session("a", None, True), Session("a", None, True, internal_as=65101)
TAGGED = Preference(communities=frozenset([(65101, 100)]))


@pytest.mark.parametrize(
    ("lowered", "usual", "session", "expected"),
    [
        (Preference((65101,)), Preference(), EXTERNAL, None),
        (Preference((65101,)), Preference((65101,)), EXTERNAL, LoweringFault.NOT_LOWERED),
        (Preference((65101,)), Preference(), INTERNAL, LoweringFault.OWN_AS_IN_PATH),
        (Preference(local_preference=0), Preference(), INTERNAL, None),
        (Preference(local_preference=0), Preference(), EXTERNAL, LoweringFault.NOT_LOWERED),
        (Preference(med=9), Preference(), EXTERNAL, None),
        (TAGGED, TAGGED, EXTERNAL, LoweringFault.NOT_LOWERED),
        (Preference(communities=frozenset([(65101, 50)])), TAGGED, EXTERNAL, None),
        (
            Preference(communities=frozenset([GRACEFUL_SHUTDOWN])),
            TAGGED,
            EXTERNAL,
            LoweringFault.COMMUNITIES_LOST,
        ),
    ],
)
def test_a_route_is_lowered_by_what_its_peer_can_see(lowered, usual, session, expected):
    assert fault_of(lowered, usual, session) is expected
