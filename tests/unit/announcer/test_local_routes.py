"""The routes for the local addresses come and go with what the node can do."""

from ipaddress import ip_address, ip_network

import pytest
from strategies import loaded

from keepalive_py.announcer.announcement import Announcement, LocalRoutes, decide
from keepalive_py.announcer.component import block_of
from keepalive_py.announcer.policy import VipState
from keepalive_py.announcer.render import render
from keepalive_py.announcer.routing.client import RoutingDaemonClient, Session, parse_route
from keepalive_py.health.eligibility import Tristate
from keepalive_py.node.drains import ALL, Drain
from keepalive_py.testing.host import SimulatedHost

A, B = ip_address("192.0.2.10"), ip_address("192.0.2.11")
OWN, RANGE = ip_network("10.200.1.2/31"), ip_network("10.200.0.0/16")
YES, NO, UNKNOWN = Tristate
CONFIG = """
bgp_announcer {{
    prefix 192.0.2.0/24
    state_directory {directory}
    drain_time 1
}}
session_replication {{
    member 10.3.0.1\n member 10.3.0.2\n local_range 10.200.0.0/16\n certificate /c.pem\n key /c.key
}}
local_address_group local {{\n 10.200.1.2-10.200.1.3\n }}
virtual_server 192.0.2.10 80 {{
    lvs_sched rr\n lvs_method FNAT\n laddr_group_name local\n protocol TCP\n delay_loop 1
    real_server 10.3.0.11 80 {{\n TCP_CHECK {{\n retry 0\n }}\n }}
}}
"""


@pytest.mark.parametrize(
    ("state", "fitness", "before", "after"),
    [
        (VipState.ANNOUNCED, NO, False, True),  # until `withdraw_after`
        (VipState.DRAINING, YES, True, True),
        (VipState.WITHDRAWN, YES, True, True),  # drained, and it forwards
        (VipState.WITHDRAWN, NO, True, False),
        (VipState.NOT_ANNOUNCED, YES, False, True),  # before the address
        (VipState.NOT_ANNOUNCED, NO, True, False),
        (VipState.NOT_ANNOUNCED, UNKNOWN, True, True),
        (VipState.NOT_ANNOUNCED, UNKNOWN, False, False),
    ],
)
def test_they_follow_the_addresses_of_fullnat_only(state, fitness, before, after):
    local = LocalRoutes((OWN,), (RANGE,), frozenset([A]))
    vips = {A: state, B: VipState.ANNOUNCED}
    assert decide(vips, {A: fitness, B: YES}, (), local, had_local_routes=before).has_local_routes is after


@pytest.mark.parametrize(("blocked", "after"), [((), True), ((B,), False)])
def test_an_address_that_bgp_does_not_bring_keeps_them_unless_it_is_blocked(blocked, after):
    local = LocalRoutes((OWN,), (RANGE,), frozenset([A, B]))
    assert (
        decide({A: VipState.NOT_ANNOUNCED}, {A: NO}, blocked, local, had_local_routes=True).has_local_routes
        is after
    )


def test_a_local_route_of_an_earlier_file_should_not_be_exported():
    earlier, foreign = ip_address("10.200.1.9"), ip_network("10.9.0.0/24")
    announcement = Announcement({A: VipState.ANNOUNCED}, LocalRoutes((OWN,), (RANGE,)), has_local_routes=True)
    assert announcement.exports([earlier, foreign]) == {A: True, OWN: True, RANGE: True, earlier: False}


@pytest.mark.slow
@pytest.mark.parametrize("is_drained", [False, True])
async def test_a_stop_that_keeps_the_table_keeps_them_only_with_an_address(mock_daemon, tmp_path, is_drained):
    lb = await mock_daemon(CONFIG.format(directory=tmp_path))
    if is_drained:
        lb.announcer.task.drains.change(ALL, Drain())
    await lb.advance(10)
    assert lb.network.links()["kalocal"].up
    await lb.announcer.release(keep_table=True)
    assert lb.network.links()["kalocal"].up is not is_drained


@pytest.mark.slow
@pytest.mark.parametrize("daemon", ["bird", "frr", "gobgp", "exabgp"])
def test_a_node_without_services_renders_the_file_that_it_will_need(daemon):
    def rendered(text):
        config = loaded(text).config
        return render(config, block_of(config), daemon)

    peer = "local_as 65101\npeer a {\naddress 10.1.1.1\nlocal 10.1.1.2\nremote_as 65000\n}"
    full = CONFIG.format(directory="/state").replace("drain_time 1", peer)
    new = full.partition("virtual_server")[0] + "local_address_group outside {\n10.9.0.1\n}\n"
    assert str(OWN) in rendered(new)
    assert rendered(new) == rendered(full) == rendered(full + "local_address_group unused {\n10.200.2.1\n}\n")


@pytest.mark.parametrize(
    ("routes", "wrong"),
    [
        ("10.200.1.2/31 10.200.0.0/16", ""),
        ("10.200.1.2/32 10.200.1.3/32 10.200.0.0/16", ""),
        ("10.200.1.0/24 10.200.0.0/16", ""),
        ("10.200.1.0/24 10.0.0.0/8", ""),
        ("10.200.1.2/32 10.200.1.3/32", "10.200.0.0/16"),
        ("10.200.1.2/31 0.0.0.0/0", "10.200.0.0/16"),
        ("10.200.0.0/16", "10.200.1.2/31"),
        ("10.200.1.2/31 10.200.2.0/24 10.200.0.0/16", "10.200.2.0/24"),
    ],
)
def test_any_routes_that_cover_the_addresses_will_do(routes, wrong):
    exported = set(map(parse_route, routes.split()))
    wanted = Announcement({}, LocalRoutes((OWN,), (RANGE,)), has_local_routes=True).exports(exported)
    assert [str(route) for route in wanted if wanted[route] != (route in exported)] == wrong.split()


@pytest.mark.slow
async def test_a_node_may_not_stop_while_the_range_is_not_exported(mock_daemon, tmp_path, monkeypatch):
    exported = {A, OWN}

    class Client(RoutingDaemonClient):
        def __init__(self):
            pass

        async def sessions(self):
            return [Session("tor", ip_address("10.1.1.1"), established=True)]

        async def exported(self, sessions):
            return {"tor": frozenset(exported)}

    monkeypatch.setattr(SimulatedHost, "open_routing_daemon", lambda self, daemon: Client())
    lb = await mock_daemon(CONFIG.format(directory=tmp_path).replace("drain_time 1", "routing_daemon bird"))
    await lb.advance(10)
    assert "does not export the local_range 10.200.0.0/16" in lb.runtime.backend._stop_blocker([])
    exported.add(RANGE)
    await lb.advance(10)
    assert lb.runtime.backend._stop_blocker([]) == ""


@pytest.fixture
def answering(monkeypatch):
    """The hosts that answer the node's own address."""
    hosts = {"10.3.0.2", "10.3.0.11"}

    async def ask_host(self, target, sources):
        return str(target.address) in hosts

    monkeypatch.setattr(SimulatedHost, "ask_host", ask_host)
    return hosts


def checked_from_local_addresses(directory, line="check_via_service"):
    text = CONFIG.format(directory=directory).replace("10.200.1.3", "10.200.1.3 lo")
    return (
        text.replace("retry 0", f"retry 0\n{line}")
        if "bindto" in line
        else text.replace("lvs_sched", f"{line}\nlvs_sched")
    )


async def has_local_routes(lb):
    await lb.advance(10)
    return lb.network.links()["kalocal"].up


@pytest.mark.slow
@pytest.mark.parametrize("line", ["check_via_service", "check_from_local_address", "bindto 10.200.1.3"])
@pytest.mark.parametrize("host", ["10.3.0.2", "10.3.0.11"])
async def test_checks_keep_the_routes_that_they_need_unless_the_node_is_cut_off(
    mock_daemon, tmp_path, answering, line, host
):
    lb = await mock_daemon(checked_from_local_addresses(tmp_path, line))
    assert await has_local_routes(lb)
    lb.fail("10.3.0.11")
    assert await has_local_routes(lb)
    assert lb.announcer.status()["vips"][str(A)]["state"] == "not_announced"
    answering.clear()
    assert not await has_local_routes(lb)
    answering.add(host)
    assert await has_local_routes(lb)
    await lb.announcer.release(keep_table=True)
    assert not lb.network.links()["kalocal"].up


@pytest.mark.slow
async def test_checks_from_the_own_address_keep_no_routes(mock_daemon, tmp_path, answering):
    lb = await mock_daemon(CONFIG.format(directory=tmp_path))
    assert await has_local_routes(lb)
    lb.fail("10.3.0.11")
    assert not await has_local_routes(lb)


def test_a_route_for_a_family_without_services_is_no_mismatch():
    unused, leftover = ip_network("fd00:200:1::/48"), ip_network("10.200.9.0/24")
    ranges = (ip_network("10.200.0.0/16"), ip_network("fd00:200::/32"))
    local = LocalRoutes((ip_network("10.200.1.2/31"),), ranges)
    exports = Announcement({}, local, True).exports([unused, leftover, *ranges])
    assert [route for route, is_wanted in exports.items() if not is_wanted] == [leftover]
    assert Announcement({}, local, False).exports([unused])[unused] is False
