"""Which addresses a node gives up, and that it takes them again."""

import asyncio
import errno
from ipaddress import ip_address

import pytest
from lab.dpvs_agent import DpvsAgent as Agent
from strategies import loaded
from until import until

from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.dataplane.dpvs import DpvsDataplane
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.diagnosis import component
from keepalive_py.diagnosis.blockers import HostFaults, may_serve_clients
from keepalive_py.kernel.listeners import Listener
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.node.component import Node
from keepalive_py.plan.fwmarks import NO_MARKS
from keepalive_py.testing import run_daemon

A, B = "192.0.2.10", "192.0.2.11"
ANNOUNCER = "bgp_announcer {\nprefix 192.0.2.0/24\nannounce_after 0\nhold_down 0\n}\n"
VIP_OF_MARK = f"bgp_announcer {{\nvip {B} {{\nservice fwmark 7\n}}\n}}\n"


def service(head, method="NAT", *servers, more=""):
    blocks = "".join(f"real_server {each} 80 {{\n{more}}}\n" for each in servers or ["10.0.0.1"])
    protocol = "" if "fwmark" in head else "protocol TCP\n"
    return f"virtual_server {head} {{\nlvs_sched rr\nlvs_method {method}\n{protocol}{blocks}}}\n"


def kinds(lb):
    return [problem.kind for problem in lb.runtime.components.problems()]


def blockers(lb):
    return sorted(map(str, lb.runtime.components.get(Node).blockers))


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(component, "INTERVAL", 0.01)


@pytest.fixture
def kernel(monkeypatch):
    """A table that counts as the kernel's, on a host without forwarding and without connections."""
    monkeypatch.setattr(component, "is_forwarding_off", lambda family: True)
    monkeypatch.setattr(component, "read_sample", lambda dataplane: [])
    monkeypatch.setattr(component, "traffic_fingerprint", lambda dataplane, table: "")
    monkeypatch.setattr(component, "INSPECTION_INTERVAL", 1e6)
    monkeypatch.setattr(
        "keepalive_py.dataplane.nftables.component.NftablesOptions._update", lambda *_: asyncio.sleep(0)
    )
    dataplane = MemoryDataplane()
    dataplane.name = "nftables"
    return dataplane


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "given_up"),
    [
        (service(f"{A} 80"), [A]),
        (service(f"{A} 80", "DR"), []),
        (service(f"{A} 80") + service(f"{B} 80", "TUN"), [A]),
        (service(f"{A} 81") + service(f"{A} 80", "DR"), []),
        (service(f"{A} 80", "NAT", "127.0.0.1"), []),
        (service(f"{A} 80", "NAT", "127.0.0.1", "10.0.0.1") + service(f"{B} 80"), [B]),
        (service(f"{A} 80", "NAT", "127.0.0.1", "10.0.0.1"), []),
        (f"virtual_server_group g {{\n{A}-11 80\n}}\n" + service("group g"), [A, B]),
        (service(f"{A} 80") + service("fwmark 7", "DR").replace("1 80", "1 0"), []),
        (VIP_OF_MARK + service("fwmark 7"), [B]),
        ("", []),
    ],
)
async def test_without_forwarding(kernel, config, given_up):
    async with run_daemon(config, sockets=False, dataplane=kernel) as lb:
        assert blockers(lb) == given_up
        assert bool(lb.runtime.backend.unready_reasons()) == bool(given_up)


@pytest.mark.parametrize(
    ("dataplane", "method", "given_up"),
    [("ipvs", "NAT", []), ("ipvs", "FNAT", [A]), ("nftables", "NAT", [A])],
)
def test_ipvs_delivers_udp_by_nat_without_forwarding(dataplane, method, given_up):
    pool = "local_address_group p {\n10.9.0.1\n}\n"
    config = loaded(pool + service(f"{A} 514", method).replace("TCP", "UDP\nladdr_group_name p")).config
    faults = HostFaults(forwarding_off=frozenset(Family))
    problems, fitness = component._find_blockers(config, NO_MARKS, faults, dataplane)
    assert list(map(str, fitness.blockers)) == given_up
    assert [each.severity.value for each in problems] == ["critical" if given_up else "warning"]


@pytest.mark.parametrize(
    ("protocol", "address", "port", "given_up"),
    [
        (Protocol.TCP, "0.0.0.0", 443, []),
        (Protocol.UDP, "::", 53, []),
        (Protocol.TCP, A, 22, [B]),
        (Protocol.TCP, B, 50000, [A]),
        (Protocol.TCP, "::", 22, [A, B]),
        (Protocol.UDP, A, 50000, [A, B]),
        (Protocol.TCP, "127.0.0.1", 443, [A, B]),
    ],
)
def test_a_program_keeps_the_addresses_on_which_it_listens(protocol, address, port, given_up):
    listener = Listener(protocol, Endpoint(ip_address(address), port), 0)
    programs = frozenset(filter(may_serve_clients, [listener]))
    faults = HostFaults(forwarding_off=frozenset(Family), listeners=programs)
    config = loaded(service(f"{A} 80") + service(f"{B} 80")).config
    _, fitness = component._find_blockers(config, NO_MARKS, faults, "nftables")
    assert list(map(str, fitness.blockers)) == given_up


@pytest.mark.slow
async def test_an_idle_node_skips_samples_and_inspections_until_a_client_comes(kernel, monkeypatch):
    calls = []
    monkeypatch.setattr(component, "INSPECTION_INTERVAL", 0.01)
    monkeypatch.setattr(component, "IDLE_INSPECTION_INTERVAL", 1e6)
    monkeypatch.setattr(component, "IDLE_TIME", 0.05)
    monkeypatch.setattr(component.Pace, "after", lambda pace, cost: pace.pause)
    monkeypatch.setattr(component, "traffic_fingerprint", lambda *_: calls.append("look") or "none")
    monkeypatch.setattr(component, "read_sample", lambda _: calls.append("sample") or [])
    monkeypatch.setattr(component, "_inspect", lambda *_: calls.append("inspect") or [])
    async with run_daemon(service(f"{A} 80", "DR"), sockets=False, dataplane=kernel):
        await until(lambda: "inspect" in calls and calls[-30:] == ["look"] * 30)
        assert calls.count("sample") == 1
        calls.clear()
        monkeypatch.setattr(component, "traffic_fingerprint", lambda *_: str(len(calls)))
        await until(lambda: {"sample", "inspect"} <= set(calls))


async def test_an_explicit_memory_dataplane_asks_nothing_of_the_host(kernel):
    async with run_daemon(ANNOUNCER + service(f"{A} 80"), sockets=False) as lb:
        assert (blockers(lb), kinds(lb)) == ([], [])


async def test_memory_in_place_of_a_missing_dataplane_announces_nothing():
    dataplane = MemoryDataplane()
    dataplane.stands_in_because = "no IPVS"
    async with run_daemon(ANNOUNCER + service(f"{A} 80", "DR"), sockets=False, dataplane=dataplane) as lb:
        assert (blockers(lb), kinds(lb)) == ([A], ["no_dataplane"])
        assert await lb.announcements() == {A: "not_announced"}
        assert await lb.reload(ANNOUNCER)
        assert (blockers(lb), kinds(lb)) == ([], [])


@pytest.mark.needs("CAP_NET_ADMIN")
async def test_a_refused_service_counts_until_it_is_accepted(kernel):
    kernel.refuse_next(errno.ENOMEM, A)
    config = service(f"{A} 80", "DR") + service(f"{B} 80", "DR")
    async with run_daemon(config, sockets=False, dataplane=kernel) as lb:
        assert (blockers(lb), kinds(lb)) == ([A], ["step_refused"])
        lb.balancer.writer.schedule_read()
        await until(lambda: not blockers(lb) and not kinds(lb))


@pytest.mark.slow
async def test_dead_dpvs_withdraws_and_a_dead_agent_does_not():
    agent = Agent()
    url = await agent.start()
    dataplane = DpvsDataplane(DpvsAgent(agent=url))
    await dataplane.open()
    async with run_daemon(ANNOUNCER + service(f"{A} 80", "DR"), sockets=False, dataplane=dataplane) as lb:
        node = lb.runtime.components.get(Node)

        def states():
            return [state.value for state in node.states().values()]

        await until(lambda: states() == ["announced"])
        await agent.stop()
        await until(lambda: "dpvs_unknown" in kinds(lb))
        assert (blockers(lb), states()) == ([], ["announced"])
        agent.dead = True
        await agent.start(int(url.rpartition(":")[2]))
        await until(lambda: states() == ["not_announced"])
        assert "no_dataplane" in kinds(lb)
        agent.services.clear()
        agent.dead = False
        await until(lambda: states() == ["announced"] and kinds(lb) == ["dpvs_network_unknown"])
        assert len(agent.services) == 1
    await agent.stop()


@pytest.mark.slow
async def test_a_check_that_cannot_run_is_in_status_and_metrics():
    check = "TCP_CHECK {\nbindto 198.51.100.77\nwarmup 0\ndelay_loop 0.1\n}\n"
    async with run_daemon(service(f"{A} 80", "NAT", "127.0.0.1", "127.0.0.2", more=check)) as lb:
        await until(lambda: "and 1 more" in str(lb.runtime.backend.status()["problems"]))
        (problem,) = lb.runtime.backend.status()["problems"]
        assert (problem["kind"], problem["evidence"][:10]) == ("check_cannot_run", "TCP_CHECK:")
        metrics = b"".join(await lb.runtime.backend.metrics()).decode()
        assert 'keepalive_problem{kind="check_cannot_run",severity="warning"} 1\n' in metrics
        assert 'keepalive_problems{severity="critical"} 0\n' in metrics


@pytest.mark.parametrize(
    ("config", "kind"),
    [
        (service(f"{A} 80").replace("protocol TCP\n", ""), "protocol_missing"),
        (service(f"{A} 81", "DR"), "port_not_mapped"),
        (service(f"{A} 80", "FNAT"), "no_local_addresses"),
    ],
)
async def test_a_repaired_setting_is_a_problem_until_it_is_corrected(config, kind):
    async with run_daemon(config, sockets=False, strict=False) as lb:
        assert kinds(lb) == [kind]
        assert await lb.reload(config + service(f"{B} 80"))
        assert kinds(lb) == [kind]
        assert await lb.reload(service(f"{A} 80"))
        assert kinds(lb) == []


@pytest.mark.parametrize(
    ("bound_to", "fault", "is_kept"),
    [
        ("0.0.0.0", "forwarding_off", False),
        ("::", "forwarding_off", False),
        (A, "forwarding_off", True),
        ("0.0.0.0", "lacking_default_route", False),
        (A, "lacking_default_route", False),
    ],
)
def test_only_a_bound_program_with_a_route_keeps_an_address_of_bgp(bound_to, fault, is_kept):
    listener = Listener(Protocol.TCP, Endpoint(ip_address(bound_to), 10050), 0)
    faults = HostFaults(listeners=frozenset([listener]), **{fault: frozenset(Family)})
    config = loaded(f"bgp_announcer {{\nprefix {A}/32\n}}\n" + service(f"{A} 80")).config
    problems, fitness = component._find_blockers(config, NO_MARKS, faults, "nftables")
    assert list(map(str, fitness.blockers)) == ([] if is_kept else [A])
    named = [each.evidence for each in problems if each.kind == "address_kept"]
    assert [f"TCP {A}:10050" in evidence for evidence in named] == [True] * is_kept
