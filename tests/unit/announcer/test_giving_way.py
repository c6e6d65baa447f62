"""When a node lowers a route and does not withdraw it, and what a start does without the announcer."""

from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from lab.writing_requests import ANNOUNCER, VIP, A, B, service

from keepalive_py.diagnosis import component
from keepalive_py.diagnosis.blockers import HostFaults
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement
from keepalive_py.net import Family
from keepalive_py.node.component import Node
from keepalive_py.plan.fwmarks import NO_MARKS

pytestmark = pytest.mark.slow

CANNOT_LOWER = "bgp_announcer {\nprefix 192.0.2.0/24\n}\n"
LOCAL = """\
session_replication {
    member 10.1.1.2
    member 10.1.1.3
    local_range 10.200.0.0/16
    certificate /c.pem
    key /c.key
}
local_address_group local {
    10.200.1.1
}
"""


def with_line(line, announcer=ANNOUNCER):
    return announcer.replace("{\n", f"{{\n{line}\n", 1)


async def interface(lb, seconds=12):
    await lb.advance(seconds)
    return "".join(lb.network.links_with(VIP))


async def run(lb, *words):
    result = await lb.ctl(*words)
    assert result.status == 0, result
    return result.stdout


async def kinds(lb):
    return [problem.kind for problem in await lb.control.problems()]


# ------------------------------------------------------------ a drain and a failure


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (ANNOUNCER + service(), "kadrain"),
        (CANNOT_LOWER + service(), "kavip"),
        (with_line("rule all") + service() + service(port=81), "kadrain"),
        (with_line("rule any") + service() + service(port=81), "kavip"),
        (with_line("rule all", CANNOT_LOWER) + service() + service(port=81), "kavip"),
    ],
    ids=["alone", "cannot lower", "rule all", "rule any", "rule all cannot lower"],
)
@pytest.mark.parametrize("fails_first", [False, True])
async def test_a_service_with_only_drained_servers_left_at_worst_lowers(
    mock_daemon, text, expected, fails_first
):
    lb = await mock_daemon(text)
    assert await interface(lb) == "kavip"
    if fails_first:
        lb.fail(B, service=f"{VIP}:80")
        await lb.advance(5)
    await run(lb, "drain", A, "--force")
    lb.fail(B, service=f"{VIP}:80")

    assert await interface(lb, 3) == expected
    assert ("address_withheld" in await kinds(lb)) == (expected == "kadrain")
    await run(lb, "undrain", A)
    assert await interface(lb) == "kavip"


async def test_a_pool_that_is_wholly_drained_moves_nothing(mock_daemon):
    lb = await mock_daemon(ANNOUNCER + service())
    assert await interface(lb) == "kavip"
    await run(lb, "drain", A, B, "--force")
    assert await interface(lb) == "kavip"
    lb.fail(B)
    assert await interface(lb) == "kavip"


async def test_the_route_returns_with_the_failed_server(mock_daemon):
    lb = await mock_daemon(ANNOUNCER + service())
    assert await interface(lb) == "kavip"
    await run(lb, "drain", A, "--force")
    for _ in range(5):  # so often that a penalty would damp the address
        lb.fail(B)
        assert await interface(lb, 3) == "kadrain"
        lb.recover(B)
        assert await interface(lb, 7) == "kavip"


# ------------------------------------------------------------ the learned default route

LEARNS = with_line("learn_default_route")
FULLNAT = LOCAL + service().replace("lb_kind NAT", "lb_kind FNAT\nladdr_group_name local")


@pytest.mark.parametrize(
    ("text", "other_faults", "expected"),
    [
        (LEARNS, {}, "kadrain"),
        (with_line("learn_default_route", CANNOT_LOWER), {}, "kahold"),
        ("global_defs {\nrequire_default_route\n}\n" + LEARNS, {}, "kahold"),
        (LEARNS, {"no_dataplane_reason": "there is no dataplane"}, "kahold"),
    ],
    ids=["learned", "cannot lower", "required", "another blocker"],
)
async def test_a_missing_learned_default_route_lowers(mock_daemon, text, other_faults, expected):
    lb = await mock_daemon(text + FULLNAT)
    assert await interface(lb) == "kavip"
    faults = HostFaults(lacking_default_route=frozenset({Family.INET}), **other_faults)
    node = lb.runtime.components.get(Node)
    fit = node.fitness

    node.set_fitness(component._find_blockers(lb.balancer.running.config, NO_MARKS, faults, "ipvs")[1])

    assert await interface(lb, 0.5) == expected
    assert lb.network.links()["kalocal"].up == (expected == "kadrain")
    await run(lb, "drain", "--node")
    assert await interface(lb) == "kahold"
    assert lb.network.links()["kalocal"].up == (expected == "kadrain")
    await run(lb, "undrain", "--node")
    node.set_fitness(fit)
    assert await interface(lb) == "kavip"


async def test_without_its_default_route_a_node_does_not_tie_with_those_that_lack_a_service(mock_daemon):
    lb = await mock_daemon(LEARNS + service() + service(port=81))
    assert await interface(lb) == "kavip"
    for server in (A, B):
        lb.fail(server, service=f"{VIP}:81")
    assert await interface(lb) == "kadrain"
    faults = HostFaults(lacking_default_route=frozenset({Family.INET}))
    node = lb.runtime.components.get(Node)
    fit = node.fitness

    node.set_fitness(component._find_blockers(lb.balancer.running.config, NO_MARKS, faults, "ipvs")[1])

    assert await interface(lb, 0.5) == "kahold"
    node.set_fitness(fit)
    assert await interface(lb, 30) == "kadrain"


# ------------------------------------------------------------ a start without the block


async def restart_with(lb, text):
    await lb.stop()
    lb.config_file.write_text(text)
    await lb.start()


@pytest.mark.parametrize("marks", [False, True])
@pytest.mark.parametrize("is_the_hosts", [False, True])
@pytest.mark.parametrize("rest", [service(), service().replace(VIP, "192.0.2.11")], ids=["served", "gone"])
async def test_a_start_without_the_announcer_ends_as_a_reload_does(mock_pair, marks, is_the_hosts, rest):
    pair = await mock_pair(with_line("interface lo") + service(), "reloaded", "started", start=False)
    for node in pair:
        node.network.marks = marks
        if is_the_hosts:
            node.network.add_address(VIP, "lo")
        await node.start()
    assert await interface(pair["started"]) == "lo"

    await pair["reloaded"].reload(rest)
    await restart_with(pair["started"], rest)

    expected = "lo" if is_the_hosts and VIP in rest else ""
    assert [await interface(node) for node in pair] == [expected, expected]


async def test_incomplete_files_leave_the_addresses_until_a_reload(mock_daemon, monkeypatch):
    lb = await mock_daemon(ANNOUNCER + service(), strict=False)
    assert await interface(lb) == "kavip"
    # Without the saved generation, the start has to run the damaged files.
    monkeypatch.setattr(
        "keepalive_py.daemon.reload.history.ConfigHistory.last_accepted", lambda _: (None, None)
    )

    await restart_with(lb, ANNOUNCER.replace("bgp_announcer", "bgp_anouncer") + service())

    assert (await interface(lb), "announcer_off" in await kinds(lb)) == ("kavip", True)
    await lb.reload(service())
    assert (await interface(lb), "announcer_off" in await kinds(lb)) == ("", False)


async def test_an_upgrade_in_place_only_reports_them(mock_daemon, monkeypatch):
    lb = await mock_daemon(ANNOUNCER + service())
    assert await interface(lb) == "kavip"
    monkeypatch.setattr("keepalive_py.daemon.assembly.upgrade", SimpleNamespace(IS_SUCCESSOR=True))
    await restart_with(lb, service())
    assert (await interface(lb), "announcer_off" in await kinds(lb)) == ("kavip", True)


@pytest.mark.parametrize("by_reload", [False, True])
async def test_a_later_start_leaves_the_interfaces_to_another_announcer(mock_daemon, by_reload):
    lb = await mock_daemon(ANNOUNCER + service())
    assert await interface(lb) == "kavip"
    await (lb.reload(service()) if by_reload else restart_with(lb, service()))
    AddressPlacement(lb.network, Ownership(""), {0: "kavip"}).place({ip_address(VIP): 0})

    await restart_with(lb, service())

    assert await interface(lb) == "kavip"


async def test_the_addresses_of_another_daemon_stay(mock_daemon):
    lb = await mock_daemon(ANNOUNCER + service())
    assert await interface(lb) == "kavip"
    await lb.stop()
    owner = lb.environment.directory / "announcer" / "daemon.json"
    owner.write_text(owner.read_text().replace('/state"', '/another"'))

    lb.config_file.write_text(service())
    await lb.start()

    assert lb.network.links_with(ip_address(VIP)) == {"kavip"}
