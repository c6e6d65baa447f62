"""The daemon with the peculiarities of dpvs-agent 1.10.2, and the imitation against the recording."""

import asyncio
import contextlib
import errno
import json
from dataclasses import replace
from ipaddress import ip_address

import aiohttp
import pytest
from contract.dataplane_contract import accept
from contract.values import endpoint, service, virtual
from lab.dpvs_agent import ACCEPTANCE, RECORDING, Served
from lab.dpvs_agent import DpvsAgent as Agent
from strategies import loaded

from keepalive_py.cli import dpvs_note
from keepalive_py.cli.commands import table as table_command
from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.config.model import Forwarding
from keepalive_py.dataplane import agent_of, dpvs_client
from keepalive_py.dataplane.dpvs import DpvsDataplane
from keepalive_py.diagnosis.doctor import Doctor
from keepalive_py.diagnosis.report import Step, untested
from keepalive_py.errors import KernelError
from keepalive_py.plan.diff import diff
from keepalive_py.plan.steps import AddDestination, AddService, DeleteService, EditDestination, EditService
from keepalive_py.plan.table import Destination, ServiceEntry, ServiceOptions
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.testing import run_daemon

KEY, NAME = virtual(), "192.0.2.1-80-tcp"
RS = Destination(endpoint("10.0.0.1", 8080), Forwarding.FNAT, 3)
CONFIG = """
local_address_group pool {
    10.0.0.200-201 dpdk1
}
virtual_server 192.0.2.1 80 {
    lvs_sched wrr
    lvs_method FNAT
    laddr_group_name pool
    protocol TCP
    real_server 10.0.0.1 8080 {
    }
}
"""


def fullnat(*keys, **options):
    return {
        key: ServiceEntry(
            service(key, options=ServiceOptions(**options)), {RS.endpoint: RS}, (ip_address("10.0.0.200"),)
        )
        for key in keys or [KEY]
    }


@pytest.fixture
async def agent():
    served = Agent()
    served.url = await served.start()
    yield served
    await served.stop()


@pytest.fixture
async def connect(agent):
    """Opens a dataplane, as a start of the daemon does."""
    async with contextlib.AsyncExitStack() as stack:

        async def opened(state=None, **settings):
            plane = DpvsDataplane(
                DpvsAgent(**{"agent": agent.url, "device": "dpdk0", "timeout": 30, **settings})
            )
            await plane.open()
            stack.push_async_callback(plane.close)
            if state:
                await plane.remember_in(state)
            return plane

        yield opened


async def sync(plane, wanted):
    steps = diff(wanted, await plane.read())
    await accept(plane, *steps)
    return steps


def by_key(listing):
    return {(item["Addr"], item["Port"], item["Proto"]): item for item in listing["Items"]}


@pytest.mark.slow
@pytest.mark.parametrize("recording", [RECORDING, ACCEPTANCE], ids=["requests", "acceptance"])
async def test_the_imitation_gives_the_recorded_answers(agent, recording):
    records = [json.loads(line) for line in recording.read_text().splitlines()]
    assert "dpvs-stopped" in {record["phase"] for record in records}
    phase = "fresh"
    for line, record in enumerate(records, 1):
        if record["phase"] != phase:
            phase = record["phase"]
            if phase == "dpvs-restarted":
                agent.restart_dpvs()
            elif recording == RECORDING:
                agent.restart_agent()
            agent.dead = phase == "dpvs-stopped"
        try:
            async with aiohttp.request(
                record["method"], agent.url + record["path"], json=record["body"]
            ) as got:
                status, answer = got.status, json.loads(await got.text() or "null")
        except aiohttp.ServerDisconnectedError:
            status = answer = None
        assert status == record["status"], f"line {line}"
        if status == 200 and record["path"].endswith("/nic"):  # the rest describes the hardware
            assert answer["Items"][0]["detail"].items() <= record["answer"]["Items"][0]["detail"].items()
        elif status == 200 and record["path"].startswith("/v2/vs?"):  # in the order of DPVS's hash table
            assert by_key(answer) == by_key(record["answer"]), f"line {line}"
        else:
            assert answer == record["answer"], f"line {line}"


async def test_the_daemon_fills_an_empty_dpvs_again_after_its_restart(agent, connect):
    async with run_daemon(CONFIG, sockets=False, dataplane=await connect()) as lb:
        writer = lb.runtime.balancer.writer
        await writer.wait_synced()
        assert agent.forwards(NAME)
        agent.restart_dpvs()
        writer.schedule_read()
        await writer.wait_synced()
        assert agent.forwards(NAME)
    assert (agent.services, agent.addresses) == ({}, {})


async def test_open_connections_are_unknown_not_zero(connect):
    async with run_daemon(CONFIG, sockets=False, dataplane=await connect()) as lb:
        backend, names = lb.runtime.backend, {"service": "", "server": "10.0.0.1"}
        await lb.wait_synced()
        more = {"weight": None, "seconds": 0, "reason": "", "force": True, "local": True}
        await backend.create_override({**names, "vip": "", "node": False, "action": "drain", **more}, "me")
        await lb.wait_synced()
        (row,) = (await backend.list_overrides(names))["overrides"]
        assert (row["remaining"], row["active_connections"]) == (None, None)
        assert row["obstacle"] == "dpvs does not report open connections"
        metrics = b"".join(await lb.runtime.backend.metrics()).decode()
        assert "keepalive_server_connections_total{" in metrics
        assert "keepalive_server_active_connections{" not in metrics


async def test_an_address_stays_on_the_device_while_any_service_has_it(agent, connect):
    await sync(await connect(), fullnat(KEY, virtual(port=443)))
    plane = await connect()
    await plane.read()
    await accept(plane, EditService(service()), DeleteService(KEY))
    assert agent.forwards("192.0.2.1-443-tcp")


@pytest.mark.parametrize(
    ("settings", "devices"),
    [({}, ["dpdk0"]), ({"vip_device": "dpdk1"}, ["dpdk1"]), ({"manual_vips": True}, [])],
)
async def test_the_device_of_virtual_addresses(agent, connect, settings, devices):
    await sync(await connect(**settings), fullnat())
    assert [device for device, address in agent.addresses if address == "192.0.2.1"] == devices


def test_a_backup_of_vrrp_gets_no_virtual_addresses():
    vrrp = "vrrp_instance a {\ninterface lo\nvirtual_router_id 1\nvirtual_ipaddress {\n192.0.2.1\n}\n}\n"
    assert [agent_of(loaded("dpvs {\n}\n" + more).config).manual_vips for more in ("", vrrp)] == [False, True]


async def test_a_service_is_refused_if_its_device_is_missing(agent, connect):
    (refusal,) = await (await connect(vip_device="bond9")).apply([AddService(service())])
    assert "192.0.2.1 to bond9" in refusal.hint
    assert agent.services == {}


async def test_a_start_without_saved_state_writes_each_service_once_and_no_server(agent, connect):
    await sync(await connect(), fullnat(proxy_protocol="v2"))
    agent.addresses.clear()
    plane = await connect()
    assert await sync(plane, fullnat()) == [EditService(service())]
    assert agent.services[NAME].spec["ProxyProtocol"] == "disable"
    assert agent.forwards(NAME)
    assert await sync(plane, fullnat()) == []


@pytest.fixture
async def state(connect, tmp_path):
    """The state directory of a daemon that wrote a service with the options that the agent does not tell."""
    directory = StateDirectory(str(tmp_path))
    plane = await connect(directory)
    await sync(plane, fullnat(proxy_protocol="v2", limit_proportion=50))
    await plane.close()
    return directory


@pytest.mark.slow
async def test_a_restart_writes_nothing_and_still_owns_the_addresses(agent, connect, state):
    agent.requests.clear()
    plane = await connect(state)
    assert await sync(plane, fullnat(proxy_protocol="v2", limit_proportion=50)) == []
    assert {method for method, _, _ in agent.requests} == {"GET"}
    agent.restart_agent()
    await accept(plane, EditDestination(KEY, replace(RS, weight=7)))
    assert agent.services[NAME].spec["ProxyProtocol"] == "v2"
    await accept(plane, DeleteService(KEY))
    assert agent.addresses == {}


@pytest.mark.slow
async def test_a_restart_notices_what_changed_in_the_configuration_meanwhile(agent, connect, state):
    plane = await connect(state)
    (refusal,) = await plane.apply(diff(fullnat(proxy_protocol="v2"), await plane.read()))
    assert "limit_proportion" in refusal.hint
    assert len(await sync(plane, fullnat(limit_proportion=50))) == 1
    assert agent.services[NAME].spec["ProxyProtocol"] == "disable"


@pytest.mark.slow
async def test_a_crash_after_a_write_leaves_no_old_value(agent, connect, state, monkeypatch):
    monkeypatch.setattr(state, "save", lambda *_: False)
    await sync(await connect(state), fullnat(limit_proportion=50))
    await sync(await connect(state), fullnat(proxy_protocol="v2", limit_proportion=50))
    assert agent.services[NAME].spec["ProxyProtocol"] == "v2"


@pytest.mark.slow
async def test_a_write_without_an_answer_leaves_no_old_value(agent, connect, state):
    plane = await connect(state)
    await plane.read()
    send = plane._client.send

    async def lose_the_answer(method, path, body=None):
        reply = await send(method, path, body)
        if path.endswith(NAME):
            raise KernelError("ask", errno.ETIMEDOUT)
        return reply

    plane._client.send = lose_the_answer
    with pytest.raises(KernelError):
        await sync(plane, fullnat(limit_proportion=50))
    await plane.close()
    await sync(await connect(state), fullnat(proxy_protocol="v2", limit_proportion=50))
    assert agent.services[NAME].spec["ProxyProtocol"] == "v2"


@pytest.mark.slow
async def test_a_restart_with_another_device_adds_the_addresses_there(agent, connect, state):
    await sync(await connect(state, vip_device="dpdk1"), fullnat(proxy_protocol="v2", limit_proportion=50))
    assert ("dpdk1", "192.0.2.1") in agent.addresses


@pytest.mark.slow
async def test_a_damaged_record_costs_one_write(connect, state, tmp_path):
    file = tmp_path / "dpvs_services.json"
    file.write_text(file.read_text().replace("50", '"50"'))
    assert len(await sync(await connect(state), fullnat(proxy_protocol="v2", limit_proportion=50))) == 1


@pytest.mark.parametrize(("is_dead", "table"), [(False, "servers that get connections"), (True, "cannot")])
async def test_the_doctor_reads_dpvs_and_names_what_it_cannot_examine(agent, connect, is_dead, table):
    await sync(await connect(), fullnat())
    agent.dead = is_dead
    config = loaded(f"dpvs {{\nagent {agent.url}\n}}\n{CONFIG}").config
    result = await asyncio.to_thread(Doctor(config, (), None, 1).examine, config.virtual_servers)
    findings = {each.step: each for each in result.reports[0].findings}
    assert table in findings[Step.TABLE].note
    assert findings[Step.CLIENT_ADDRESS] == untested(Step.CLIENT_ADDRESS, "DPVS sends it")
    assert result.gaps[-1] == "the packets of the dataplane dpvs do not pass this kernel"
    assert len(result.gaps) == 1 + is_dead


async def test_servers_are_changed_after_a_restart_of_the_agent(agent, connect):
    plane = await connect()
    await sync(plane, fullnat(proxy_protocol="v1"))
    agent.restart_agent()
    await accept(plane, EditDestination(KEY, replace(RS, weight=7)))
    served = agent.services[NAME]
    assert (served.servers["10.0.0.1", 8080]["weight"], served.spec["ProxyProtocol"]) == (7, "v1")


async def test_limits_are_no_drift_and_cannot_change_under_servers(connect):
    plane = await connect()
    await sync(plane, fullnat(bps=5, limit_proportion=50))
    assert await sync(plane, fullnat(bps=5, limit_proportion=50)) == []
    (refusal,) = await plane.apply(diff(fullnat(), await plane.read()))
    assert "limit_proportion" in refusal.hint


async def test_ipv6_servers_concern_their_service_alone(agent, connect):
    six = virtual("2001:db8::1")
    server = {"ip": "2001:db8::11", "port": 80, "weight": 1, "mode": "FNAT"}
    agent.services["2001:db8::1-80-tcp"] = Served({}, {("2001:db8::11", 80): server})
    plane = await connect()
    steps = diff({**fullnat(), six: ServiceEntry(service(six))}, await plane.read())
    refusals = await plane.apply(
        [*steps, AddDestination(six, replace(RS, endpoint=endpoint("2001:db8::12")))]
    )
    assert [type(refusal.step) for refusal in refusals] == [EditService, AddDestination]
    assert all("IPv6 real servers" in refusal.hint for refusal in refusals)
    assert agent.forwards(NAME)
    assert (await plane.counters())[six].destinations == {}


async def test_an_inhibited_server_is_written_again(agent, connect):
    plane = await connect()
    await sync(plane, fullnat())
    agent.services[NAME].servers["10.0.0.1", 8080]["inhibited"] = True
    assert await sync(plane, fullnat()) == [EditDestination(KEY, RS)]
    assert agent.forwards(NAME)


async def test_what_the_agent_fails_to_read_is_not_absent(agent, connect):
    plane, wanted = await connect(), fullnat(KEY, virtual(port=443))
    await sync(plane, wanted)
    agent.unreadable.add(NAME)
    agent.lost_readings = 1
    assert [await plane.read(), await plane.read()] == [wanted, wanted]


async def test_an_unreadable_foreign_service_does_not_hide_that_ours_is_gone(agent, connect):
    agent.services["192.0.2.9-80-tcp"] = Served({})
    agent.unreadable.add("192.0.2.9-80-tcp")
    plane = await connect()
    await sync(plane, fullnat())
    del agent.services[NAME]
    assert await plane.read() == {}


@pytest.mark.slow
async def test_requests_never_overlap(agent, connect):
    plane, wanted = await connect(), fullnat(*(virtual(port=port) for port in range(1, 21)))
    await asyncio.gather(sync(plane, wanted), *(plane.is_dead() for _ in range(20)))
    assert (len(agent.services), agent.most_at_once) == (20, 1)


async def test_another_program_at_the_default_address_is_no_empty_table(connect, agent, monkeypatch):
    monkeypatch.setattr(dpvs_client, "DEFAULT_AGENT", agent.url)
    monkeypatch.setattr(dpvs_client.wire, "TABLE", "/elsewhere")
    with pytest.raises(KernelError, match=r"another program.*no fixed port"):
        await (await connect()).read()


async def test_the_table_command_reads_dpvs(agent, connect):
    await sync(await connect(), fullnat())
    shown = table_command.lines(*await table_command.read(None, DpvsAgent(agent=agent.url)))
    assert [line.split() for line in shown][2:] == [
        ["TCP", "192.0.2.1:80", "rr"],
        ["->", "10.0.0.1:8080", "FNAT", "3", "-", "-"],
        ["local", "address", "10.0.0.200"],
    ]


def test_commands_that_read_the_kernel_say_so_beside_dpvs(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(dpvs_note, "CONTROL_SOCKET", tmp_path / "dpvs.ipc")
    dpvs_note.note_dpvs("dpip")
    assert capsys.readouterr().err == ""
    (tmp_path / "dpvs.ipc").touch()
    dpvs_note.note_dpvs("dpip")
    assert "for DPVS use dpip" in capsys.readouterr().err
