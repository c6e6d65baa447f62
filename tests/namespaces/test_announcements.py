"""The switch has a node's route exactly while the node can serve, also with the user's BIRD or FRR file."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest
from lab.announcements.histories import NETWORK_FAULTS, Step, World, generate
from lab.announcements.neighbour import neighbour_losses
from lab.announcements.properties import play
from lab.announcements.routers import UNCONDITIONAL
from lab.announcements.site import TIMEOUT, Setup, Site, answers

from keepalive_py.lab.waiting import eventually

SEEDS = (1, 9, 49, 98)


@pytest.fixture
def start():
    with contextlib.ExitStack() as stack:

        def start(router, release=None, **options):
            site = stack.enter_context(Site(Setup(router, **{"nodes": 1, **options}), release=release))
            site.start()
            return site

        yield start


def wait_critical(site, kind):
    def matching():
        problems = site.daemons[1].status()["problems"]
        return [each for each in problems if (each["kind"], each["severity"]) == (kind, "critical")]

    return eventually(matching, within=TIMEOUT, what=site.tails, every=0.3)[0]


@pytest.mark.release(but=["9"])  # CI has other cases
@pytest.mark.parametrize("seed", SEEDS)
def test_a_generated_history(seed):
    assert play(replace(generate(seed), incidents=())).violations == []


@pytest.mark.release(but=["4-no_route_back-*"])  # CI has other cases
@pytest.mark.parametrize(
    ("seed", "incident", "alert"),
    [
        (4, "no_route_back", "ServerFailsClients"),
        (4, "static_route", "StaticRouteOverFailedUplink"),
        (15, "same_local_addresses", "CriticalProblem"),
    ],
)
def test_a_fault_that_fails_clients_pages(seed, incident, alert):
    record = play(generate(seed).without_steps(incident))
    assert record.violations == []
    assert any(alert in check for check in record.counts), record.counts


@pytest.mark.release  # too long for CI
@pytest.mark.parametrize("incident", ["blinking_default", "new_groups", "scan", "flood"])
def test_a_harmless_incident_fails_no_client_and_pages_nobody(incident):
    history = generate(4).without_steps(incident)
    assert play(replace(history, setup=replace(history.setup, router="bird-rendered"))).violations == []


def test_these_histories_have_each_kind_of_network_and_fault():
    histories = [generate(seed) for seed in SEEDS]
    fabrics = [history.fabric for history in histories]
    assert {each.numbering for each in fabrics} == {"shared", "own", "internal"}
    assert {each.sessions for each in fabrics} == {"single", "dual", "unnumbered"}
    assert any(each.needs_community for each in fabrics)
    assert any(each.replicates and each.checks_via_service for each in fabrics)
    actions = {step.action for history in histories for step in history.steps}
    assert actions >= {*NETWORK_FAULTS, "pools", "drain", "upgrade", "reboot", "add_port"}


@pytest.mark.release  # CI has generated histories, and a case of this kind
def test_the_oracle_notices_a_route_that_stays():
    step = Step("lose_default", 1, World(without_default=frozenset({1})))
    history = replace(generate(3), steps=(step,), incidents=())
    violations = play(history, release="7f074a8").violations
    assert {each.kind for each in violations} == {"wrong route", "failed client"}


@pytest.mark.release  # too long for CI
@pytest.mark.parametrize("rule", ["names", "any"])
def test_a_failing_port_costs_its_neighbour_nothing(start, rule):
    losses = neighbour_losses(start("bird-rendered", rule=rule, nodes=3))
    assert (losses.new, losses.open) == (0, 0)


@pytest.mark.release(only=["bird-with*", "frr-with*"])  # CI has generated histories, and a case of this kind
@pytest.mark.parametrize("router", ["bird-with-drain", "frr-with-drain", "frr-rendered"])
def test_a_partly_working_node_is_the_last_resort(start, router):
    site = start(router, nodes=2)
    site.set_dead_pools({(1, 80)})
    site.wait_next_hops(2)
    site.set_dead_pools({(1, 80), (2, 80)})
    site.wait_next_hops(1, 2)
    assert site.serves_all(443)
    site.set_dead_pools({(2, 80)})
    site.wait_next_hops(1)


@pytest.mark.release(only=["4"])  # CI has generated histories, and a case of this kind
@pytest.mark.parametrize("family", [4, 6])
def test_packets_to_a_withdrawn_address_are_served(start, family):
    site = start("frr-connected", family=family, is_preset=True)
    node = site.daemons[1].namespace
    with site.connect(80) as connection:
        assert site.drain(1, f"--vip {site.vip.upper()}").stdout.endswith("\nno longer announced\n")
        site.wait_next_hops()
        site.switch.ip(f"route add {site.vip} via {site.address(1)}")
        assert answers(connection)
    assert site.serves_all(80)
    node.sysctl("net.ipv6.conf.all.keep_addr_on_down", 1)
    node.ip("link set kahold up")
    eventually(lambda: "Interface kahold" in site.tails(), within=TIMEOUT, what=site.tails)
    assert "state DOWN" in node.output(["ip", "link", "show", "kahold"])
    lookup = ["ip", "route", "get", site.vip]
    eventually(lambda: node.output(lookup).startswith("local "), within=TIMEOUT, what="the local route")


@pytest.mark.release(only=["bird*"])  # CI has generated histories, and a case of this kind
@pytest.mark.parametrize("router", UNCONDITIONAL)
def test_a_drain_fails_while_the_address_is_exported(start, router):
    site = start(router)
    site.daemons[1].drain()
    wait_critical(site, "export_mismatch")
    done = site.drain(1, seconds=1)
    assert (done.returncode, site.next_hops()) == (1, {1})
    assert f"{site.vip} ({site.setup.file.kind} exports it to " in done.stderr


def test_a_drain_that_is_undone_half_way_brings_the_route_back(start):
    site = start("frr-match-lo")
    daemon = site.daemons[1]
    side_file = daemon.config.with_name("keepalive_py.conf")
    side_file.write_text(side_file.read_text().replace("drain_time 1", "drain_time 600\ndrain_quiet 600"))
    daemon.reload_and_wait()
    daemon.drain()
    site.wait_next_hops()
    daemon.undrain()
    site.wait_next_hops(1)


def test_a_drain_of_the_node_names_an_exported_address_outside_the_prefix(start):
    site = start("bird-direct-lo", is_preset=True)
    side_file = site.daemons[1].config.with_name("keepalive_py.conf")
    side_file.write_text(side_file.read_text().replace("192.0.2.0/24", f"{site.vip}/32"))
    site.daemons[1].reload_and_wait()
    assert f"not verified: {site.bystander} is still exported" in site.drain(1).stdout
    site.wait_next_hops()
    assert site.next_hops(site.bystander) == {1}


def test_a_silent_routing_daemon_fails_the_wait(start):
    site = start("bird-direct-lo")
    site.routers[1].control.unlink()
    done = site.drain(1, seconds=10)
    assert (done.returncode, "(bird does not answer)" in done.stderr) == (1, True), done


@pytest.mark.release(only=["*-True-router id*", "frr-*"])  # CI has other cases
@pytest.mark.parametrize(
    ("router", "is_asked", "line"),
    [
        ("bird-direct-lo", False, "local 10.2.0.1"),
        ("bird-direct-lo", True, "router id 10.2.0.1"),
        ("frr-connected", True, "router-id 10.2.0.1"),
    ],
)
def test_the_address_of_the_router_or_of_a_session_is_not_taken(start, router, is_asked, line):
    site = start(router, is_asked=is_asked, is_preset=True)
    daemon = site.daemons[1]
    daemon.kill()
    own = site.routers[1]
    own.kill()
    site.wait_next_hops()
    own.config.write_text(own.config.read_text().replace(line, line.replace("10.2.0.1", site.vip)))
    own.start()
    if is_asked:
        site.wait_next_hops(1)
    else:  # the switch has no return path to this source, so the session keeps connecting
        sockets = ["ss", "-Htn", "src", site.vip]
        eventually(lambda: daemon.namespace.output(sockets), within=TIMEOUT, what="a BGP socket")
    daemon.start_and_wait()
    daemon.drain()
    assert "router's own address" in wait_critical(site, "address_misplaced")["evidence"]
    assert site.drain(1, seconds=1).returncode == 1
    daemon.stop()
    on_lo = daemon.namespace.output(["ip", "address", "show", "lo"])
    assert (site.vip in on_lo, site.bystander in on_lo) == (True, False)
