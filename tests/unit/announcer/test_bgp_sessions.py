"""Sessions of a routing daemon that no `peer` block describes, and the evaluation of lowered routes."""

import io
from ipaddress import ip_address, ip_network

import pytest

from keepalive_py.announcer.export_monitor import LoweringFault
from keepalive_py.announcer.lowering import fault_of
from keepalive_py.announcer.routing import frr
from keepalive_py.announcer.routing.client import (
    GRACEFUL_SHUTDOWN,
    Preference,
    RouterSettings,
    RoutingDaemonError,
    RoutingDaemonTimeout,
    Session,
)
from keepalive_py.cli.commands.daemon.status import announcer_state
from keepalive_py.cli.terminal import Colorizer
from keepalive_py.control.metrics import Exposition, announcer_metrics
from keepalive_py.daemon.control_backend import announcer_summary
from keepalive_py.node.drains import ALL, Drain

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


@pytest.mark.slow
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


@pytest.mark.slow
async def test_an_unnumbered_session_is_known_by_its_interface(mock_daemon, states, tmp_path):
    lb = await mock_daemon(CONFIG.replace("DIRECTORY", f"{tmp_path}/frr"))
    await lb.advance(10)
    status = lb.announcer.status()
    assert [each["neighbour"] for each in status["sessions"].values()] == list(states)
    assert "BGP session eth1 is established" in [event["text"] for event in status["events"]]


INNER = ip_address("198.51.100.1")
UPLINKS = "uplink a {\ninterface lo\nneighbour 10.0.1.1\n}"
PEERS = "local_as 65101\npeer a {\naddress 10.0.1.1\nlocal 10.0.1.2\nremote_as 65000\n}"


@pytest.fixture
def sent(monkeypatch):
    """What a switch and another router get. A session without an entry is down."""
    sent = {"tor": {VIP: Preference()}, "other": {VIP: Preference()}}
    neighbours = {"tor": ip_address("10.0.1.1"), "other": ip_address("10.0.9.1")}

    class Played(frr.Client):
        async def sessions(self):
            return [Session(name, address, name in sent) for name, address in neighbours.items()]

        async def exported(self, sessions):
            return {each.name: dict(sent[each.name]) for each in sessions}

        async def settings(self, drain_interface):
            return RouterSettings(lowers_preference=True)

    monkeypatch.setattr(frr, "Client", Played)
    return sent


def config_with(lines, directory):
    return CONFIG.replace("DIRECTORY", f"{directory}/frr\ndrain_time 600\ndrain_quiet 600\n{lines}")


async def routing_problems(lb):
    return [each for each in await problems_after(lb, 20) if each[0] != "uplink_not_up"]


@pytest.mark.slow
@pytest.mark.parametrize("lines", ["", UPLINKS, PEERS])
async def test_a_collector_does_not_hide_that_the_switch_gets_nothing(mock_daemon, sent, tmp_path, lines):
    lb = await mock_daemon(config_with(lines, tmp_path))
    assert await routing_problems(lb) == []
    sent["tor"] = {}
    assert await routing_problems(lb) == [("export_mismatch", f"{VIP} is announced and not exported to tor")]
    assert lb.announcer.task.routing.is_unconfirmed(VIP) is bool(lines)


@pytest.mark.slow
@pytest.mark.parametrize("lines", [UPLINKS, PEERS])
async def test_the_loss_of_a_collector_is_no_problem(mock_daemon, sent, tmp_path, lines):
    lb = await mock_daemon(config_with(lines, tmp_path))
    await lb.advance(20)
    del sent["other"]
    assert await routing_problems(lb) == []
    assert [each["is_needed"] for each in lb.announcer.status()["sessions"].values()] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("lines", ["", UPLINKS, PEERS])
async def test_a_collector_needs_no_lowered_route(mock_daemon, sent, tmp_path, lines):
    lb = await mock_daemon(config_with(lines, tmp_path))
    await lb.advance(20)
    lb.announcer.task.drains.change(ALL, Drain())
    assert await routing_problems(lb) == [("lowering_failed", f"VIP {VIP}")]
    sent["tor"] = {VIP: Preference(med=9)}
    assert await routing_problems(lb) == []


@pytest.mark.slow
@pytest.mark.parametrize("lines", ["", UPLINKS])
async def test_each_prefix_may_have_its_own_sessions(mock_daemon, sent, tmp_path, lines):
    sent["other"] = {INNER: Preference()}
    second = CONFIG[CONFIG.index("virtual_server") :].replace(str(VIP), str(INNER))
    lb = await mock_daemon(config_with(f"prefix 198.51.100.0/24\n{lines}", tmp_path) + second)
    assert await routing_problems(lb) == []
    del sent["other"]
    assert await routing_problems(lb) == [("bgp_session_down", "peer 10.0.9.1")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "is_unconfirmed"), [("0.0.0.0/0", True), ("192.0.0.0/8", True), ("192.0.2.0/24", False)]
)
async def test_a_wide_route_announces_no_address(mock_daemon, sent, tmp_path, route, is_unconfirmed):
    sent.update(tor={ip_network(route): Preference()}, other={})
    lb = await mock_daemon(config_with("", tmp_path))
    await lb.advance(20)
    assert lb.announcer.task.routing.is_unconfirmed(VIP) is is_unconfirmed


@pytest.mark.parametrize(
    ("error", "uplink", "established"),
    [(RoutingDaemonTimeout, "up", []), (RoutingDaemonError, "degraded", ["0"] * 2)],
)
async def test_only_a_routing_daemon_that_is_gone_has_no_session(
    mock_daemon, sent, tmp_path, monkeypatch, error, uplink, established
):
    async def fail(self):
        raise error("no answer")

    lines = "uplink a {\ninterface lo\n}\n" + PEERS.replace("remote_as", "uplink a\nremote_as")
    lb = await mock_daemon(config_with(lines, tmp_path))
    await lb.advance(20)
    with monkeypatch.context() as patch:
        patch.setattr(frr.Client, "sessions", fail)
        await lb.advance(20)
        status = lb.announcer.status()
    assert status["uplinks"]["a"]["state"] == uplink
    shown = announcer_state(announcer_summary(status), Colorizer(io.StringIO()))
    assert f"uplink a {'unknown' if uplink == 'up' else uplink}" in shown
    assert {session["state"] for session in status["sessions"].values()} == {"unknown"}
    metrics = Exposition()
    announcer_metrics(metrics, status)
    assert [row.split()[-1] for row in metrics.rows["bgp_session_established"]] == established
    assert await problems_after(lb, 20) == []
    assert lb.announcer.status()["sessions"]["tor"]["state"] != "unknown"


@pytest.mark.parametrize("fields", [{"bgpOriginCode": "?"}, {"origin": "incomplete"}])
def test_the_origin_is_read_from_each_version_of_frr(fields):
    routes = frr.parse_routes({"advertisedRoutes": {f"{VIP}/32": fields}})
    assert routes[VIP].origin == 2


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
        (Preference(origin=2), Preference(), EXTERNAL, None),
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
