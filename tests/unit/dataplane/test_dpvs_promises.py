"""What the daemon refuses and names with DPVS. `lab accept` shows with real connections why."""

import asyncio
import contextlib
import re
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest
from lab.dpvs_agent import DpvsAgent as Agent
from strategies import loaded
from until import until

from keepalive_py.cli.config_test import fullnat_notes
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.config.reasons import Reason, ReasonKind
from keepalive_py.control.http.errors import ApiError
from keepalive_py.daemon import dpvs_start
from keepalive_py.daemon.options import Options
from keepalive_py.dataplane import agent_of
from keepalive_py.dataplane.capabilities import Capabilities, find_misfits
from keepalive_py.dataplane.dpvs import DpvsDataplane
from keepalive_py.dataplane.dpvs_process import DpvsProcess, Life
from keepalive_py.diagnosis import component
from keepalive_py.health.decision import Decision
from keepalive_py.lab.acceptance_promises import Promises
from keepalive_py.node.component import Node
from keepalive_py.plan.desired import desired
from keepalive_py.testing import run_daemon

A = "10.0.0.1"
B = "10.0.0.2"
NAME = "192.0.2.1-80-tcp"
PERSISTENT = "persistence_timeout 300"
DPVS = "dpvs {\ndevice dpdk0\n}\n"
ANNOUNCER = "bgp_announcer {\nprefix 192.0.2.0/24\nannounce_after 0\nhold_down 0\n}\n"
CHECK = "TCP_CHECK {\nretry 0\n}"


def service(lines="", *, head="192.0.2.1 80", local="10.0.0.200-201", protocol="TCP", first=""):
    return (
        f"local_address_group pool {{\n{local}\n}}\nvirtual_server {head} {{\nlvs_sched wrr\n"
        f"lvs_method FNAT\nladdr_group_name pool\nprotocol {protocol}\n{lines}\n"
        f"real_server {A} 80 {{\n{first}\n}}\nreal_server {B} 80 {{\n}}\n}}\n"
    )


@pytest.fixture
async def agent():
    served = Agent()
    served.url = await served.start()
    yield served
    await served.stop()


@pytest.fixture
async def start(agent, tmp_path, monkeypatch):
    """Runs a daemon. `lines` are those of its dpvs block."""
    monkeypatch.setattr(component, "INTERVAL", 0.01)
    async with contextlib.AsyncExitStack() as stack:

        async def started(text, lines="", **more):
            block = f"dpvs {{\nagent {agent.url}\ndevice dpdk0\ncontrol_socket {tmp_path}/ipc\n{lines}\n}}\n"
            dataplane = DpvsDataplane(agent_of(loaded(block).config))
            await dataplane.open()
            stack.push_async_callback(dataplane.close)
            daemon = run_daemon(DPVS + text, sockets=False, dataplane=dataplane, reach=[tmp_path], **more)
            return await stack.enter_async_context(daemon)

        yield started


def weights(agent):
    (served,) = agent.services.values()
    return {address: server["weight"] for (address, _), server in served.servers.items()}


def kinds(lb):
    return [problem.kind for problem in lb.runtime.components.problems()]


def is_announced(lb):
    return [state.value for state in lb.runtime.components.get(Node).states().values()] == ["announced"]


async def override(lb, action, weight=None, *, force=False):
    target = {"service": "", "server": A, "vip": "", "node": False}
    request = {**target, "action": action, "weight": weight, "seconds": 0, "reason": "", "local": True}
    await lb.runtime.backend.create_override({**request, "force": force}, "me")


# ---------------------------------------------------------------- overrides


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "action", "weight", "refusal", "result"),
    [
        (service(), "drain", None, "", {A: 0, B: 1}),
        (service(), "weight", 0, "", {A: 0, B: 1}),
        (service(), "disable", None, "leaves open connections", {B: 1}),
        (service("expire_quiescent_conn"), "disable", None, "", {B: 1}),
        (service(protocol="UDP"), "drain", None, "leaves flows of UDP", {A: 0, B: 1}),
        (service(PERSISTENT), "drain", None, "resets the open connections", {B: 1}),
        (service(PERSISTENT), "weight", 0, "resets the open connections", {B: 1}),
        (service(PERSISTENT), "weight", 7, "", {A: 7, B: 1}),
        (service(PERSISTENT), "disable", None, "", {B: 1}),
    ],
    ids=lambda value: "" if "{" in str(value) else None,
)
async def test_an_override_that_would_break_its_promise_needs_force(
    agent, start, text, action, weight, refusal, result
):
    lb = await start(text)
    if refusal:
        with pytest.raises(ApiError, match=rf"{refusal}.*192\.0\.2\.1") as caught:
            await override(lb, action, weight)
        assert (caught.value.status, weights(agent)) == (409, {A: 1, B: 1})
    await override(lb, action, weight, force=bool(refusal))
    assert weights(agent) == result


@pytest.mark.slow
@pytest.mark.parametrize(("lines", "action"), [(PERSISTENT, "drain"), ("", "disable")])
async def test_a_failed_server_is_taken_out_of_service_without_force(agent, start, lines, action):
    lb = await start(service(lines, first=CHECK))
    lb.fail(f"{A}:80")
    await lb.check_now(f"{A}:80")
    await until(lambda: weights(agent) == {B: 1})
    await override(lb, action)
    lb.recover(f"{A}:80")
    await lb.check_now(f"{A}:80")
    assert weights(agent) == {B: 1}


async def test_a_weight_that_dpvs_lacks_cannot_be_forced(agent, start):
    lb = await start(service())
    with pytest.raises(ApiError, match="up to 32767"):
        await override(lb, "weight", 32768, force=True)
    await override(lb, "weight", 32767)
    assert weights(agent) == {A: 32767, B: 1}


@pytest.mark.slow
@pytest.mark.parametrize(("lines", "table"), [("", {A: 0, B: 1}), (PERSISTENT, {B: 1})])
async def test_a_failed_server_of_a_persistent_service_leaves_the_table(agent, start, lines, table):
    lb = await start(service(f"inhibit_on_failure\n{lines}", first=CHECK))
    lb.fail(f"{A}:80")
    await lb.check_now(f"{A}:80")
    await until(lambda: weights(agent) == table)
    assert agent.forwards(NAME)
    assert ("not_implemented" in kinds(lb)) == bool(lines)


# ---------------------------------------------------------------- reloads


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (service(local="10.0.0.200"), "cannot remove the local address 10.0.0.201"),
        (service(local="10.0.0.200-201 dpdk1"), "cannot move the local address 10.0.0.200"),
        (service("limit_proportion 50"), "first limit_proportion"),
    ],
    ids=["fewer", "moved", "limit"],
)
async def test_an_impossible_change_is_refused_and_its_remedy_works(agent, start, text, reason):
    other = service(head="192.0.2.2 80", local="10.0.0.210").replace("pool", "other")
    lb = await start(service() + other)
    assert not await lb.reload(DPVS + text + other)
    assert reason in lb.refusal
    assert await lb.reload(DPVS + other)
    assert await lb.reload(DPVS + text + other)
    assert "step_refused" not in kinds(lb)


@pytest.mark.slow
async def test_a_confirmation_applies_the_rest_of_a_file(agent, start):
    lb = await start(service())
    assert not await lb.reload(DPVS + service(local="10.0.0.200", first="weight 5"))
    assert await lb.reload(confirm=True)
    assert weights(agent) == {A: 5, B: 1}
    assert "step_refused" in kinds(lb)


async def test_a_rollback_is_not_refused(agent, start, tmp_path):
    options = Options(state_directory=str(tmp_path / "state"))
    lb = await start(service(PERSISTENT, local="10.0.0.200", first="weight 0"), options=options)
    good = lb.runtime.reloader.history.current.number
    assert await lb.reload(DPVS + service(PERSISTENT))
    assert weights(agent) == {A: 1, B: 1}
    assert (await lb.runtime.backend.config_state().rollback(good))["refused"] is None
    assert weights(agent) == {B: 1}


@pytest.mark.slow
async def test_a_pool_can_be_emptied_although_its_local_addresses_stay(agent, start):
    lb = await start(service("allow_empty"))
    assert await lb.reload(DPVS + re.sub(r"real_server.*?}\n", "", service("allow_empty"), flags=re.S))
    assert weights(agent) == {}
    assert "step_refused" not in kinds(lb)


@pytest.mark.slow
async def test_weight_0_in_the_file_of_a_persistent_service_needs_a_confirmation(agent, start):
    lb = await start(service(PERSISTENT))
    assert not await lb.reload(DPVS + service(PERSISTENT, first="weight 0"))
    assert "resets the open connections" in lb.refusal
    assert await lb.reload(confirm=True)
    assert weights(agent) == {B: 1}


@pytest.mark.slow
async def test_weight_0_needs_no_confirmation_if_the_persistence_ends_too(agent, start):
    lb = await start(service(PERSISTENT))
    assert await lb.reload(DPVS + service(first="weight 0"))
    assert weights(agent) == {A: 0, B: 1}


@pytest.mark.slow
async def test_a_confirmation_that_would_close_a_service_is_not_recommended(agent, start):
    lb = await start(service())
    assert not await lb.reload(DPVS + service(first="uthreshold 5"))
    assert "--confirm" in lb.runtime.life_cycle.rejected.verdict.remedy
    assert not await lb.reload(
        DPVS + "deny_address_group bad {\n10.9.9.9\n}\n" + service("daddr_group_name bad")
    )
    remedy = lb.runtime.life_cycle.rejected.verdict.remedy
    assert "--confirm" not in remedy
    assert "would close TCP 192.0.2.1:80" in remedy
    assert await lb.reload(confirm=True)
    assert weights(agent) == {}


@pytest.mark.parametrize(
    ("forwarder", "text"),
    [
        ("the FULLNAT kernel", "deny_address_group bad {\n10.9.9.9\n}\n" + service("daddr_group_name bad")),
        ("memory", service("daddr_group_name misspelt")),
        ("nftables", service().replace("FNAT", "DR").replace("real_server 10.0.0", "real_server 10.0.1")),
    ],
    ids=["list", "unknown list", "servers"],
)
async def test_other_dataplanes_know_the_services_that_would_close(forwarder, text):
    capabilities = Capabilities(forwarder)
    await capabilities.prepare(loaded(service()).config)
    assert Reason(ReasonKind.OUTAGE, "TCP 192.0.2.1:80") in await capabilities.review_reload(
        loaded(text).config
    )
    assert await capabilities.review_reload(loaded(service("lvs_sched rr")).config) == []


# ---------------------------------------------------------------- keywords


def test_a_default_route_of_the_block_fulfils_require_default_route():
    text = "global_defs {\nrequire_default_route\n}\n" + service()
    for route, count in (("", 1), ("route default via 2001:db8::1", 1), ("route default via 10.0.0.9", 0)):
        assert len(find_misfits(loaded(f"dpvs {{\n{route}\n}}\n{text}").config, "dpvs")[1]) == count


def test_checks_from_local_addresses_are_refused_with_their_cause():
    (refusal,), _ = find_misfits(loaded(service("check_from_local_address")).config, "dpvs")
    assert "the local addresses belong to DPVS" in refusal


def test_dpvs_needs_no_insertion_of_the_client_address():
    config = loaded(service()).config
    assert [len(fullnat_notes(config, name)) for name in ("ipvs", "dpvs")] == [1, 0]


@pytest.mark.parametrize(
    "line",
    [
        "address 10.0.0.2",
        "address here/24",
        "address 10.0.0.2/24 dpdk1",
        "address 10.0.0.2/24 dev",
        "route default",
        "route default via",
        "route 10.0.0.1/8 via 10.0.0.9",
        "route 10.0.0.0/8 via ::1",
    ],
)
def test_a_wrong_address_or_route_is_an_error(line):
    assert [
        diagnostic.code for diagnostic in loaded(f"dpvs {{\n{line}\n}}\n").diagnostics if diagnostic.is_loss
    ] == ["bad-value"]


def test_each_promise_has_a_row_in_the_table_of_features():
    manual = (Path(__file__).parents[3] / "docs/commands.md").read_text()
    assert [name for name in Promises(Mock(), ()).steps() if f"\n| {name}: " not in manual] == []


# ---------------------------------------------------------------- NAT64

SIX = service("sorry_server 10.0.0.9 80", head="2001:db8::1 80", local="10.0.0.200\n2001:db8::200")
GROUP = "virtual_server_group both {\n192.0.2.1 80\n2001:db8::1 80\n}\n" + service(head="group both")


@pytest.mark.parametrize("text", [SIX, GROUP], ids=["address", "group"])
async def test_an_ipv6_address_has_ipv4_servers_and_local_addresses(agent, start, text):
    lb = await start(text)
    assert all(agent.forwards(name) for name in agent.services)
    assert not any(":" in address for address in agent.services["2001:db8::1-80-tcp"].local)
    assert kinds(lb) == []


@pytest.mark.parametrize("text", [SIX, GROUP], ids=["address", "group"])
@pytest.mark.parametrize("dataplane", ["ipvs", "nftables", "the FULLNAT kernel"])
def test_other_dataplanes_refuse_nat64(text, dataplane):
    notes = [note for diagnostic in loaded(text).diagnostics for note in diagnostic.notes]
    assert any("NAT64 needs FNAT, `--dataplane dpvs`" in note for note in notes)
    config = loaded(text + DPVS).config
    assert find_misfits(config, dataplane)[0][-1].endswith("it needs DPVS")
    table = desired(config, [Decision([1, 1])], dataplane=dataplane)
    assert [entry.destinations for key, entry in table.items() if key.endpoint.address.version == 6] == [{}]


# ---------------------------------------------------------------- the life of DPVS


class Process:
    """The control socket of a DPVS."""

    def __init__(self, path):
        self.path = path
        self.listener = socket.socket(socket.AF_UNIX)

    def start(self):
        """The old file is replaced last, so that its inode is not used again within a tick of the clock."""
        self.kill()
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(f"{self.path}.new")
        self.listener.listen(1)
        Path(f"{self.path}.new").rename(self.path)

    def kill(self):
        self.listener.close()


@pytest.fixture
def process(tmp_path):
    dpvs = Process(tmp_path / "ipc")
    dpvs.start()
    yield dpvs
    dpvs.kill()


NETWORK = "address 10.0.0.254/24\nroute default via 10.0.0.9\nroute default via fe80::1 dev dpdk1"


@pytest.mark.slow
async def test_the_end_of_dpvs_is_seen_without_its_agent(agent, start, process):
    lb = await start(ANNOUNCER + service(), NETWORK)
    await until(lambda: is_announced(lb))
    await agent.stop()
    await until(lambda: "dpvs_unknown" in kinds(lb))
    assert is_announced(lb)
    process.kill()
    await until(lambda: not is_announced(lb))
    agent.restart_dpvs()
    process.start()
    await until(
        lambda: any("lacks its table" in problem.what for problem in lb.runtime.components.problems())
    )
    assert not is_announced(lb)
    await agent.start(int(agent.url.rpartition(":")[2]))
    await until(lambda: is_announced(lb) and not kinds(lb))
    assert agent.routes == {("dpdk0", "0.0.0.0/0"): "10.0.0.9"}


@pytest.mark.slow
async def test_a_restart_between_two_looks_is_seen(agent, start, process):
    await start(service(), NETWORK)
    agent.restart_dpvs()
    process.start()
    await until(lambda: agent.forwards(NAME))
    assert ("dpdk0", "10.0.0.254") in agent.addresses


@pytest.mark.slow
async def test_a_service_waits_for_the_routes_of_its_family(agent, start):
    agent.devices.remove("dpdk1")
    lb = await start(GROUP, NETWORK)
    assert list(agent.services) == [NAME]
    await until(lambda: lb.runtime.components.get(Node).blockers)
    (blocker,) = lb.runtime.components.get(Node).blockers.values()
    assert "did not add the route to ::/0 to dpdk1" in blocker
    agent.devices.add("dpdk1")
    lb.balancer.writer.schedule_read()
    await until(lambda: agent.forwards("2001:db8::1-80-tcp"))


@pytest.mark.parametrize(("url", "listens"), [("http://127.0.0.1:1", False), ("http://192.0.2.9:1", True)])
async def test_the_socket_of_another_dpvs_proves_nothing(process, url, listens):
    watched = DpvsProcess(DpvsAgent(agent=url, control_socket=str(process.path)))
    if not listens:
        process.kill()
    await watched.confirm()
    process.kill()
    assert await watched.life() is Life.UNKNOWN


async def test_the_socket_of_an_earlier_dpvs_proves_nothing(process):
    """A container that has the file mounted keeps the old one when DPVS restarts."""
    watched = DpvsProcess(DpvsAgent(control_socket=str(process.path)))
    await watched.confirm()
    assert await watched.life() is Life.RUNNING
    process.kill()
    assert await watched.life() is Life.ENDED
    assert not await watched.confirm()
    assert await watched.life() is Life.UNKNOWN


async def test_a_look_at_the_socket_makes_no_connection(process):
    assert await DpvsProcess(DpvsAgent(control_socket=str(process.path))).is_listening()
    process.listener.setblocking(False)
    with pytest.raises(BlockingIOError):
        process.listener.accept()


@pytest.mark.parametrize(
    ("listens", "managers", "withdrawals"), [(True, [], 0), (False, ["another daemon"], 0), (False, [], 1)]
)
async def test_a_start_without_the_agent_withdraws_only_if_nothing_forwards(
    agent, process, monkeypatch, listens, managers, withdrawals
):
    withdraw = Mock(return_value=(Mock(moved=[], refused=[]), False))
    monkeypatch.setattr(dpvs_start.LeftAddresses, "withdraw", withdraw)
    monkeypatch.setattr(dpvs_start, "find_managers", lambda: managers)
    clock = Mock(monotonic=Mock(return_value=0.0))
    monkeypatch.setattr(dpvs_start, "time", clock)
    await agent.stop()
    if not listens:
        process.kill()
    dataplane = DpvsDataplane(DpvsAgent(agent=agent.url, control_socket=str(process.path)))
    await dataplane.open()
    waiting = dpvs_start.DpvsStart(dataplane, BgpAnnouncer())
    stopping = asyncio.Event()
    stopping.set()  # each wait looks once
    try:
        assert not await waiting.wait(stopping, Mock())
        assert not withdraw.called
        clock.monotonic.return_value = dpvs_start.MAX_SILENCE + 1
        assert not await waiting.wait(stopping, Mock())
        assert withdraw.call_count == withdrawals
    finally:
        await dataplane.close()
