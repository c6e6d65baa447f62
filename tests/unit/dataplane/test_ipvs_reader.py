"""A reading of IPVS decodes little, lets changes pass, and ends at once."""

import asyncio
import errno
from dataclasses import replace
from ipaddress import ip_address

import pytest

from keepalive_py.config.model import Forwarding, Tunnel, TunnelType
from keepalive_py.dataplane import ipvs_socket
from keepalive_py.dataplane.fullnat import snat
from keepalive_py.dataplane.fullnat.snat_table import Contents
from keepalive_py.dataplane.writer import TableWriter
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs import ipvs as wire
from keepalive_py.kernel.codecs.ipvs import Command
from keepalive_py.kernel.codecs.netlink import Outcome, attribute, attributes
from keepalive_py.kernel.generic_netlink import NetlinkError
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.diff import diff
from keepalive_py.plan.steps import DeleteService
from keepalive_py.plan.table import Destination, Service, ServiceEntry, ServiceKey
from keepalive_py.system.tasks import cancel_and_wait

SERVICES = 40


class Kernel:
    """Keeps the attributes that it gets, and returns them in the order of Linux."""

    commands = frozenset(range(1, 18))

    def __init__(self):
        self.services = {}
        self.servers = {}
        self.dumped = 0  # lists of servers
        self.half_is_read = asyncio.Event()
        self.reordered_dumps = 0

    def bind_family(self, name):
        return True

    def close(self):
        pass

    def batch(self, requests):
        outcomes = {at: self.run(*request) for at, request in enumerate(requests)}
        return {at: outcome for at, outcome in outcomes.items() if outcome.errno}

    def run(self, command, payload):
        key, parts = wire.decode_key(answer(payload)), attributes(memoryview(payload))
        if command == Command.NEW_SERVICE:
            self.services[key] = payload
            self.servers[key] = {}
        elif key not in self.services:
            return Outcome(errno.ESRCH, "")
        elif command == Command.DEL_SERVICE:
            del self.services[key], self.servers[key]
        elif command == Command.DEL_DEST:
            del self.servers[key][wire.decode_endpoint(answer(payload), key.family)]
        else:
            endpoint = wire.decode_endpoint(answer(payload), key.family)
            self.servers[key][endpoint] = attribute(wire.DEST, bytes(parts[wire.DEST]))
        return Outcome(0, "")

    def ask(self, command, payload=b""):
        if command == Command.GET_INFO:
            return answer(b"")
        if service := self.services.get(wire.decode_key(answer(payload))):
            return answer(service)
        raise NetlinkError(Outcome(errno.ESRCH, ""))

    def dump(self, command, payload):
        if command == Command.GET_SERVICE:
            services = list(self.services.values())
            if self.reordered_dumps:
                self.reordered_dumps -= 1
                services[-1] = services[0]
            yield from map(answer, services)
            return
        self.dumped += 1
        if self.dumped == SERVICES // 2:
            self.half_is_read.set()
        yield from map(answer, reversed(self.servers.get(wire.decode_key(answer(payload)), {}).values()))


def answer(payload):
    return memoryview(bytes(4) + payload)


def entry_of(number, servers=(1, 2, 3)):
    key = ServiceKey(Family.INET, Protocol.TCP, Endpoint(ip_address(f"192.0.2.{number + 1}"), 80))
    ends = [Endpoint(ip_address(f"10.0.{number}.{server}"), 80) for server in servers]
    return ServiceEntry(Service(key, "rr"), {end: Destination(end) for end in ends})


def table_of(entries):
    return {entry.service.key: entry for entry in entries}


@pytest.fixture
def kernel(monkeypatch):
    made = Kernel()
    monkeypatch.setattr(ipvs_socket, "GenericNetlink", lambda *_, **__: made)
    monkeypatch.setattr(ipvs_socket, "_is_loaded", lambda: True)
    monkeypatch.setattr("keepalive_py.system.switch_interval.SLICE_TIME", 0)
    return made


@pytest.fixture
async def plane(kernel, monkeypatch):
    async def no_rules(self):
        return Contents()

    monkeypatch.setattr(snat.SnatDataplane, "_read_contents", no_rules)
    made = snat.FullnatSnatDataplane()
    await made.open()
    return made


@pytest.fixture
def entries():
    return [entry_of(number) for number in range(SERVICES)]


@pytest.fixture
async def writer(plane, entries):
    def desired(indexes):
        for index in range(len(entries)) if indexes is None else indexes:
            yield table_of([entries[index]])

    made = TableWriter(plane, desired, lambda events: None, print, interval=0)
    task = asyncio.create_task(made.run())
    made.mark_all_dirty()
    await made.wait_synced()
    yield made
    await cancel_and_wait([task])


async def test_the_first_reading_returns_the_servers_that_were_written(plane, entries, monkeypatch):
    decoded, decode = [], wire.decode_destination
    monkeypatch.setattr(wire, "decode_destination", lambda *args: decoded.append(args) or decode(*args))
    written = table_of(entries)
    await plane.apply(diff(written, {}))
    table = await plane.read()
    assert table == written
    assert len(decoded) == 1
    for key, entry in table.items():
        assert all(server is written[key].destinations[end] for end, server in entry.destinations.items())


@pytest.mark.parametrize(
    "change",
    [
        {"weight": 9},
        {"forwarding": Forwarding.DR},
        {"u_threshold": 5},
        {"l_threshold": 5},
        {"tunnel": Tunnel(TunnelType.GRE)},
        {"endpoint": Endpoint(ip_address("10.0.0.1"), 81)},
        {"endpoint": Endpoint(ip_address("a00:1::"), 80)},
    ],
)
async def test_a_reading_shows_what_the_kernel_has_and_not_what_was_written(plane, kernel, entries, change):
    await plane.apply(diff(table_of(entries), {}))
    key = entries[0].service.key
    server = replace(next(iter(entries[0].destinations.values())), **change)
    kernel.run(Command.SET_DEST, wire.encode_key(key) + wire.encode_destination(server))
    assert (await plane.read())[key].destinations == entries[0].destinations | {server.endpoint: server}


@pytest.mark.parametrize("cause", ["schedule_read", "force_repair", "differences"])
@pytest.mark.parametrize("failed", [0, SERVICES - 1], ids=["read already", "not read yet"])
async def test_a_failed_server_leaves_during_a_reading(writer, kernel, entries, cause, failed):
    reading = getattr(writer, cause)()
    reading = reading and asyncio.ensure_future(reading)
    await kernel.half_is_read.wait()
    entries[failed] = entry_of(failed, servers=(1, 3))
    writer.mark_dirty(failed)
    await writer.wait_written()
    assert list(kernel.servers[entries[failed].service.key]) == list(entries[failed].destinations)
    assert kernel.dumped < SERVICES
    assert not (reading and await reading)
    await writer.wait_synced()
    assert writer.mirror.entries == table_of(entries)
    assert not writer.drift.counts


async def test_a_reload_repairs_a_service_that_changes_during_its_reading(writer, kernel, entries):
    key = entries[0].service.key
    kernel.servers[key].popitem()
    writer.force_repair()
    await kernel.half_is_read.wait()
    entries[0] = entry_of(0, servers=(2, 3))
    writer.mark_dirty(0)
    await writer.wait_synced()
    assert list(kernel.servers[key]) == list(entries[0].destinations)
    assert writer.drift.counts == {"destination-missing": 1}


async def test_no_step_of_a_reload_is_refused_because_its_service_is_missing(writer, kernel, entries):
    errors = []
    writer.step_error_log.on_error = lambda *error: errors.append(error)
    kernel.run(Command.DEL_SERVICE, wire.encode_key(entries[0].service.key))
    entries[0] = entry_of(0, servers=(1, 2, 3, 4))
    writer.mark_dirty(0)
    writer.force_repair()
    await writer.wait_synced()
    assert await writer.dataplane.read() == table_of(entries)
    assert errors == []


async def test_a_reading_has_the_services_that_came_and_went_meanwhile(plane, kernel, entries):
    await plane.apply(diff(table_of(entries), {}))
    reading = asyncio.ensure_future(plane.read())
    await kernel.half_is_read.wait()
    added = entry_of(SERVICES)
    await plane.apply([*diff(table_of([added]), {}), DeleteService(entries[0].service.key)])
    assert not reading.done()
    assert await reading == table_of([*entries[1:], added])


async def test_a_cancelled_reading_ends_at_once(plane, kernel, entries):
    await plane.apply(diff(table_of(entries), {}))
    reading = asyncio.ensure_future(plane.read())
    await kernel.half_is_read.wait()
    await cancel_and_wait([reading])
    assert kernel.dumped == SERVICES // 2
    assert await plane.read() == table_of(entries)


async def test_a_dump_that_has_a_service_twice_is_repeated(plane, kernel, entries):
    await plane.apply(diff(table_of(entries), {}))
    kernel.reordered_dumps = ipvs_socket.MAX_DUMP_ATTEMPTS - 1
    assert await plane.read() == table_of(entries)


async def test_services_that_change_their_order_in_each_dump_are_an_error(plane, kernel, entries):
    await plane.apply(diff(table_of(entries), {}))
    kernel.reordered_dumps = ipvs_socket.MAX_DUMP_ATTEMPTS
    with pytest.raises(KernelError, match="change their order"):
        await plane.read()
