"""An address with several services, and one that the host has added, in a daemon on a virtual clock."""

from __future__ import annotations

import pytest

from keepalive_py.announcer.routing import frr
from keepalive_py.config.tools.lint import lint
from keepalive_py.daemon.status.team_problems import problems_of

VIP = "192.0.2.10"
WEB, API = "10.0.0.1:80", "10.0.0.1:443"
RENDERED = "routing_daemon bird\nlocal_as 65101\npeer tor {\naddress 10.0.1.1\nremote_as 65000\n}\n"


def config(lines="", names=("", "")):
    text = f"bgp_announcer {{\nprefix 192.0.2.0/24\n{lines}\n}}\n"
    for port, name in zip((80, 443), names, strict=True):
        text += f"virtual_server {VIP} {port} {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\ndelay_loop 1\n"
        text += f"name {name}\n" if name else ""
        text += f"real_server 10.0.0.1 {port} {{\nTCP_CHECK {{\nretry 0\n}}\n}}\n}}\n"
    return text


async def state_after(lb, seconds=7):
    await lb.advance(seconds)
    return lb.announcer.status()["vips"][VIP]["state"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "names", "expected", "needs_choice"),
    [
        (RENDERED, ("", ""), "last_resort", False),
        (RENDERED, ("shop", "shop"), "last_resort", False),
        (RENDERED, ("shop", "blog"), "announced", False),
        (RENDERED, ("shop", ""), "announced", False),
        (RENDERED + "rule all", ("shop", "blog"), "not_announced", False),
        (RENDERED + f"vip {VIP} {{\nrule all\n}}", ("", ""), "not_announced", False),
        ("rule any", ("", ""), "announced", False),
        ("", ("shop", "blog"), "announced", False),
        ("", ("", ""), "not_announced", True),
    ],
)
async def test_one_port_fails_and_then_both(mock_daemon, lines, names, expected, needs_choice):
    lb = await mock_daemon(config(lines, names))
    assert (
        "address-without-rule" in [each.code for each in lint(lb.balancer.running.config)]
    ) == needs_choice
    assert await state_after(lb) == "announced"
    lb.fail(WEB)
    assert await state_after(lb) == expected
    lb.fail(API)
    assert await state_after(lb) == "not_announced"
    lb.recover(API)
    assert await state_after(lb) == expected
    lb.recover(WEB)
    assert await state_after(lb) == "announced"


@pytest.mark.slow
@pytest.mark.parametrize("lines", [RENDERED, RENDERED + "rule any", ""])
async def test_restarts_of_an_application_cause_no_damping(mock_daemon, lines):
    lb = await mock_daemon(config(lines))
    await lb.advance(5)
    for _ in range(6):
        lb.fail("10.0.0.1")
        assert await state_after(lb, 5) == "not_announced"
        lb.recover("10.0.0.1")
        assert await state_after(lb, 4) == "announced"


async def test_the_last_resort_outlasts_a_crash_and_a_drain(mock_daemon):
    lb = await mock_daemon(config(RENDERED))
    lb.fail(WEB)
    assert await state_after(lb) == "last_resort"
    await lb.kill()
    await lb.start()
    assert await state_after(lb) == "last_resort"
    await lb.drain()
    assert await state_after(lb, 15) == "withdrawn"
    await lb.undrain()
    assert await state_after(lb) == "last_resort"
    assert "vip_announced" not in [event.kind for event in lb.history]


async def test_a_team_sees_that_its_address_is_withdrawn_but_not_whose_fault_it_is(mock_daemon):
    lb = await mock_daemon(config("rule all", ("shop", "blog")))
    lb.fail(API)
    await lb.advance(5)
    problems = lb.runtime.components.problems()
    (problem,) = problems_of(problems, lambda service: False, [VIP])
    assert (problem.kind, problem.where) == ("address_withheld", f"VIP {VIP}")
    assert "443" not in str(problem.as_json())
    assert problems_of(problems, lambda service: False, ["192.0.2.11"]) == []


@pytest.mark.parametrize("marks", [True, False])
@pytest.mark.parametrize(
    ("lines", "is_adopted"),
    [("", True), (f"router_id {VIP}", False), (f"peer tor {{\naddress 10.0.1.1\nlocal {VIP}\n}}", False)],
)
async def test_an_address_of_the_host_is_adopted_unless_the_router_needs_it(
    mock_daemon, marks, lines, is_adopted
):
    lb = await mock_daemon("global_defs {\n}\n", packaged=False)
    lb.network.marks = marks
    lb.network.add_address(VIP, "lo")
    lb.network.add_address("192.0.2.99", "lo")
    await lb.reload(config(f"interface lo\n{lines}"))
    assert await state_after(lb) == "announced"
    assert lb.network.requests == 0
    lb.fail(WEB)
    await lb.advance(5)
    assert ("lo" not in lb.network.links_with(VIP)) == is_adopted
    assert not lb.network.links()["kahold"].up
    problems = [each.severity.value for each in lb.announcer.problems() if each.kind == "address_misplaced"]
    assert problems == ([] if is_adopted else ["critical"])
    await lb.stop()
    assert lb.network.links_with(VIP) == (set() if is_adopted else {"lo"})
    assert lb.network.links_with("192.0.2.99") == {"lo"}


async def test_a_withdrawn_address_that_the_host_adds_again_is_removed(mock_daemon):
    lb = await mock_daemon(config("interface lo"))
    await lb.drain()
    assert await state_after(lb, 15) == "withdrawn"
    lb.network.add_address(VIP, "lo")
    await lb.advance(2)
    assert lb.network.links_with(VIP) == {"kahold"}


async def with_adopted_address(mock_daemon):
    lb = await mock_daemon("global_defs {\n}\n", packaged=False)
    lb.network.add_address(VIP, "lo")
    await lb.reload(config("interface lo"))
    assert await state_after(lb) == "announced"
    return lb


@pytest.mark.slow
@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize(
    "text",
    [
        config().partition("}\n")[2],
        config("interface lo").replace("192.0.2.0/24", "198.51.100.0/24"),
        config(f"interface lo\nrouter_id {VIP}"),
    ],
    ids=["no block", "another prefix", "router id"],
)
async def test_the_host_gets_its_address_back_if_the_announcer_lets_go_of_it(mock_daemon, text, has_moved):
    lb = await with_adopted_address(mock_daemon)
    if has_moved:
        lb.fail(WEB)
        assert await state_after(lb) == "not_announced"
    await lb.reload(text)
    await lb.advance(20)
    await lb.stop()
    assert lb.network.links_with(VIP) == {"lo"}


@pytest.mark.slow
async def test_an_adopted_address_follows_a_change_of_the_interface(mock_daemon):
    lb = await with_adopted_address(mock_daemon)
    await lb.reload(config())
    assert await state_after(lb) == "announced"
    assert lb.network.links_with(VIP) == {"kavip"}


async def test_a_withdrawn_address_on_another_interface_is_a_problem(mock_daemon):
    lb = await mock_daemon(config())
    lb.network.add_address(VIP, "lo")
    lb.fail(WEB)
    await lb.advance(5)
    (problem,) = [each for each in lb.announcer.problems() if each.kind == "address_misplaced"]
    assert problem.evidence.endswith(f"{VIP} is also on lo")


@pytest.mark.slow
async def test_a_script_that_keeps_adding_a_drained_address_is_a_problem(mock_daemon):
    lb = await mock_daemon(config("interface lo\nrule any"))
    await lb.drain()
    assert await state_after(lb, 15) == "withdrawn"
    for expected in ([], ["address_misplaced"], ["address_misplaced"]):
        lb.network.add_address(VIP, "lo")
        await lb.advance(60)
        assert [each.kind for each in lb.announcer.problems()] == expected
    await lb.advance(300)
    assert list(lb.announcer.problems()) == []


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("  redistribute connected route-map OUT", True),
        ("  redistribute connected route-map OTHER", False),
        ("  redistribute connected route-map OUT\n  redistribute connected route-map OUT6", False),
        (f"  network {VIP}/32", False),
        (f"  network {VIP}/32\n  redistribute connected route-map OUT", False),
        (" bgp router-id 10.0.0.9\n  network 10.0.0.9/32\n  redistribute connected route-map OUT", True),
    ],
)
def test_frr_is_meant_to_lower_a_route_if_a_route_map_can_see_its_interface(lines, expected):
    route_maps = (
        b"route-map: OUT Invoked: 0\n permit, sequence 5 Invoked 0\n  Match clauses:\n    interface kadrain\n"
        b"  Set clauses:\n    community graceful-shutdown\n  Call clause:\n"
    )
    assert frr.parse_settings(lines.encode(), route_maps, "kadrain").lowers_preference == expected
    assert not frr.parse_settings(lines.encode(), route_maps, "other").lowers_preference
    denying = route_maps.replace(b"permit", b"deny")
    assert not frr.parse_settings(lines.encode(), denying, "kadrain").lowers_preference
