"""FULLNAT kernels: their IPVS messages, byte for byte, and a stand-in that answers as one did.

The stand-in holds what a 3.10 kernel with the FULLNAT patches was seen to do: local
addresses are commands 18 to 20 with a nested attribute 7, adding one twice is EEXIST, to an
unknown service ESRCH, removing an unknown one ENOENT, and forwarding method 5 is taken.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

import pytest
from strategies import loaded

from keepalive_py.client_address.ebpf.inserter import InsertProgram, OptionInserter
from keepalive_py.config.model import Forwarding
from keepalive_py.daemon.components import Components
from keepalive_py.dataplane import ipvs, ipvs_socket, kernel_settings, table_sizes
from keepalive_py.dataplane.access.component import AccessLists
from keepalive_py.dataplane.capabilities import Capabilities
from keepalive_py.dataplane.fullnat import patched_kernel, snat
from keepalive_py.dataplane.fullnat.snat import FullnatSnatDataplane
from keepalive_py.dataplane.fullnat.sysctl import FullnatSysctls
from keepalive_py.dataplane.table_reconciler import TableReconciler
from keepalive_py.diagnosis import doctor, report, setup_checks
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs import ipvs as wire
from keepalive_py.kernel.codecs.ipvs import FULLNAT, MAINLINE, Command, Flavour
from keepalive_py.kernel.codecs.netlink import Outcome, attribute, attributes
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.diff import diff
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.plan.steps import (
    AddDestination,
    AddLocalAddress,
    AddService,
    DeleteLocalAddress,
    DeleteService,
    EditDestination,
    EditService,
    Step,
)
from keepalive_py.plan.table import Destination, Service, ServiceEntry, ServiceKey
from keepalive_py.sessions.replication.component import SessionReplicator
from keepalive_py.system import registry
from keepalive_py.system.state_directory import StateDirectory

KEY = ServiceKey(Family.INET, Protocol.TCP, Endpoint(ip_address("192.0.2.1"), 80))
LOCAL = ip_address("10.0.0.2")
SERVER = Destination(Endpoint(ip_address("10.1.0.10"), 8080), Forwarding.FNAT, 3)
EVERY = set(range(1, 21)) - {14}


class FullnatKernel:
    """Keeps what it is sent, by the bytes of a service's key; answers with the same bytes."""

    commands = EVERY

    def __init__(self, *_: object, **__: object) -> None:
        self.services: dict[bytes, bytes] = {}
        self.destinations: dict[bytes, dict[bytes, bytes]] = {}
        self.locals: dict[bytes, list[bytes]] = {}

    def bind_family(self, name: str) -> bool:
        return name == "IPVS"

    def close(self) -> None: ...

    def ask(self, command: int, payload: bytes = b"") -> memoryview:
        assert command == Command.GET_INFO

        return memoryview(
            bytes(4) + attribute(1, struct.pack("=I", 0x010201)) + attribute(2, struct.pack("=I", 4194304))
        )

    def batch(self, requests: Sequence[tuple[int, bytes]]) -> dict[int, Outcome]:
        found = {at: self.run(*request) for at, request in enumerate(requests)}
        return {at: outcome for at, outcome in found.items() if outcome.errno}

    def run(self, command: int, payload: bytes = b"") -> Outcome:
        return Outcome(self._do(command, attributes(memoryview(payload))), "")

    def _do(self, command: int, found: dict[int, memoryview]) -> int:
        key = _identity(found[1])
        if command == Command.NEW_SERVICE:
            if key in self.services:
                return errno.EEXIST
            self.services[key] = bytes(found[1])
            self.destinations[key], self.locals[key] = {}, []
            return 0
        if key not in self.services:
            return errno.ESRCH
        if command == Command.SET_SERVICE:
            self.services[key] = bytes(found[1])
            return 0
        if command == Command.DEL_SERVICE:
            del self.services[key], self.destinations[key], self.locals[key]
            return 0
        if command in (Command.NEW_LOCAL, Command.DEL_LOCAL):
            return self._local(command, key, found)
        return self._server(command, key, found)

    def _local(self, command: int, key: bytes, found: dict[int, memoryview]) -> int:
        if 7 not in found:
            return errno.EINVAL
        address, held = bytes(attributes(found[7])[1]), self.locals[key]
        if command == Command.NEW_LOCAL:
            if address in held:
                return errno.EEXIST
            held.append(address)
        elif address not in held:
            return errno.ENOENT
        else:
            held.remove(address)
        return 0

    def _server(self, command: int, key: bytes, found: dict[int, memoryview]) -> int:
        parts = attributes(found[2])
        identity = bytes(parts[1]) + bytes(parts[2])
        held = self.destinations[key]
        if command == Command.NEW_DEST and identity in held:
            return errno.EEXIST
        if command == Command.SET_DEST and identity not in held:
            return errno.ENOENT
        # It reports no attribute that came to mainline later.
        held[identity] = b"".join(attribute(kind, bytes(value)) for kind, value in parts.items() if kind <= 6)
        return 0

    def dump(self, command: int, payload: bytes = b"") -> Iterator[memoryview]:
        if command == Command.GET_SERVICE:
            yield from (_answer(attribute(1, one)) for one in self.services.values())
            return
        key = _identity(attributes(memoryview(payload))[1])
        if command == Command.GET_DEST:
            yield from (_answer(attribute(2, one)) for one in reversed(self.destinations[key].values()))
        else:
            assert command == Command.GET_LOCAL
            yield from (_answer(attribute(7, _used(one))) for one in self.locals[key])


def _identity(service: memoryview) -> bytes:
    found = attributes(service)
    return b"".join(bytes(found[kind]) for kind in (1, 2, 3, 4, 5) if kind in found)


def _used(address: bytes) -> bytes:
    return attribute(1, address) + attribute(2, struct.pack("=Q", 5)) + attribute(3, struct.pack("=I", 7))


def _answer(payload: bytes) -> memoryview:
    return memoryview(bytes(4) + payload)


@pytest.fixture
async def plane(monkeypatch: pytest.MonkeyPatch) -> FullnatSnatDataplane:
    """The dataplane `ipvs` on such a kernel; nf_tables must not be touched."""

    def forbidden(*_: object) -> None:
        raise AssertionError("nf_tables was opened")

    monkeypatch.setattr(ipvs_socket, "GenericNetlink", FullnatKernel)
    monkeypatch.setattr(snat, "SnatTable", forbidden)
    made = FullnatSnatDataplane()
    await made.open()
    return made


def test_a_local_address_is_encoded_as_the_patched_header_has_it() -> None:
    assert wire.encode_local_address(LOCAL).hex() == (
        "1800" "0700" "1400" "0100" "0a000002" + 12 * "00"
    )  # fmt: skip


def test_a_local_address_comes_back_with_its_use() -> None:
    answer = _answer(attribute(7, _used(LOCAL.packed.ljust(16, b"\0"))))

    assert wire.decode_local_address(answer, Family.INET) == wire.LocalAddress(LOCAL, 5, 7)


def test_the_service_is_encoded_as_such_a_kernel_dumps_it() -> None:
    found = attributes(attributes(memoryview(wire.encode_service(Service(KEY, "rr"), FULLNAT)))[1])

    assert {kind: bytes(value).hex() for kind, value in found.items()} == {
        1: "0200", 2: "0600", 3: "c0000201" + 24 * "0", 4: "0050", 6: b"rr\0".hex(),
        7: "00000000ffffffff", 8: "00000000", 9: "ffffffff",
    }  # fmt: skip


def test_fullnat_is_forwarding_method_5() -> None:
    found = attributes(attributes(memoryview(wire.encode_destination(SERVER, FULLNAT)))[2])

    assert bytes(found[3]) == struct.pack("=I", 5)


@pytest.mark.parametrize(
    ("commands", "flavour"),
    [(EVERY, FULLNAT), (set(range(1, 18)), MAINLINE), (set(), MAINLINE), ({18}, MAINLINE)],
)
def test_the_flavour_is_known_by_the_commands_listed(commands: set[int], flavour: Flavour) -> None:
    assert wire.flavour_of(commands) is flavour


async def test_a_service_with_local_addresses_is_read_back(plane: FullnatSnatDataplane) -> None:
    steps: list[Step] = [
        AddService(Service(KEY, "rr")),
        AddLocalAddress(KEY, LOCAL),
        AddDestination(KEY, SERVER),
    ]

    assert await plane.apply(steps) == []

    entry = (await plane.read())[KEY]
    assert entry.local_addresses == (LOCAL,)
    assert list(entry.destinations.values()) == [SERVER]


async def test_an_existing_entry_is_not_a_refusal(plane: FullnatSnatDataplane) -> None:
    await plane.apply([AddService(Service(KEY, "rr")), AddLocalAddress(KEY, LOCAL)])

    again = await plane.apply([AddLocalAddress(KEY, LOCAL), EditDestination(KEY, SERVER)])
    gone = await plane.apply([DeleteLocalAddress(KEY, LOCAL), DeleteLocalAddress(KEY, LOCAL)])

    assert (again, gone) == ([], [])
    assert (await plane.read())[KEY].local_addresses == ()


async def test_a_deleted_service_takes_its_local_addresses_along(plane: FullnatSnatDataplane) -> None:
    await plane.apply([AddService(Service(KEY, "rr")), AddLocalAddress(KEY, LOCAL)])

    assert await plane.apply([DeleteService(KEY)]) == []
    assert await plane.read() == {}


async def test_a_mainline_kernel_refuses_politely(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        ipvs_socket, "GenericNetlink", type("Mainline", (FullnatKernel,), {"commands": set(range(1, 18))})
    )
    plane = ipvs.IpvsDataplane()
    await plane.open()

    refused = await plane.apply(
        [AddService(Service(KEY, "rr")), AddLocalAddress(KEY, LOCAL), AddDestination(KEY, SERVER)]
    )

    assert [(type(one.step), one.errno) for one in refused] == [
        (AddLocalAddress, errno.EOPNOTSUPP), (AddDestination, errno.EOPNOTSUPP),
    ]  # fmt: skip
    assert all(one.hint for one in refused)


class LimitingKernel(FullnatKernel):
    """With the patch for rate limits: it demands the service attributes 10 and 11, and counts in 12."""

    def _do(self, command: int, found: dict[int, memoryview]) -> int:
        if command in (Command.NEW_SERVICE, Command.SET_SERVICE):
            service = attributes(found[1])
            if [bytes(service.get(kind, b"")) for kind in (10, 11)] != [bytes(4)] * 2 or len(service[6]) > 16:
                return errno.EINVAL
            counts = b"".join(attribute(kind, struct.pack("=Q", kind)) for kind in range(1, 11))
            found = {**found, 1: memoryview(bytes(found[1]) + attribute(12, counts))}
        return super()._do(command, found)


@pytest.mark.parametrize("first", [AddService, EditService])
async def test_a_kernel_that_demands_rate_limits_gets_them(first, monkeypatch) -> None:
    monkeypatch.setattr(ipvs_socket, "GenericNetlink", LimitingKernel)
    plane = ipvs.IpvsDataplane()
    await plane.open()
    invalid = AddService(Service(replace(KEY, protocol=Protocol.UDP), "s" * 20))

    (refusal,) = await plane.apply([invalid, first(Service(KEY, "rr")), AddLocalAddress(KEY, LOCAL)])

    assert (refusal.step, "15 letters" in refusal.hint) == (invalid, True)
    assert await plane.read() == {KEY: ServiceEntry(Service(KEY, "rr"), {}, (LOCAL,))}
    assert (await plane.counters())[KEY].service.bytes_in == 4


class RecordedKernel(FullnatKernel):
    """The dumps of Linux 3.10.0-514 with all four patches of arikachen/lbmanager, after one connection."""

    def dump(self, command: int, payload: bytes = b"") -> Iterator[memoryview]:
        for line in Path(__file__).with_name("fullnat-3.10-with-limits.txt").read_text().splitlines():
            name, answer = line.split()
            if Command[name] == command:
                yield memoryview(bytes.fromhex(answer))


async def test_the_table_of_a_real_kernel_with_rate_limits_is_read(monkeypatch) -> None:
    monkeypatch.setattr(ipvs_socket, "GenericNetlink", RecordedKernel)
    plane = ipvs.IpvsDataplane()
    await plane.open()

    ((key, entry),) = (await plane.read()).items()
    counted = (await plane.counters())[key].service

    assert (str(key), entry.service) == ("TCP 198.18.2.1:80", Service(key, "wrr"))
    assert [(each.forwarding, each.weight) for each in entry.destinations.values()] == [
        (Forwarding.FNAT, weight) for weight in (1, 3, 2)
    ]
    assert list(map(str, entry.local_addresses)) == ["198.18.1.201", "198.18.1.202"]
    assert (counted.connections, counted.packets_in, counted.bytes_in) == (1, 6, 261)


async def test_an_invalid_service_is_no_sign_of_rate_limits(monkeypatch) -> None:
    monkeypatch.setattr(ipvs_socket, "GenericNetlink", FullnatKernel)
    monkeypatch.setattr(FullnatKernel, "_do", lambda *_: errno.EINVAL)
    plane = ipvs.IpvsDataplane()
    await plane.open()

    (refusal,) = await plane.apply([AddService(Service(KEY, "rr"))])

    assert plane.flavour is FULLNAT
    assert "does not say" in refusal.hint


NEEDS_MORE = """
toa {
    insert {
    }
}
session_replication {
    member 192.0.2.8
    member 192.0.2.9
    certificate /etc/node.pem
    key /etc/node.key
}
local_address_group pool {
    10.0.0.2
}
""" + "".join(
    f"virtual_server 192.0.2.1 53 {{\nlvs_sched rr\nlvs_method FNAT\nladdr_group_name pool\n"
    f"protocol {protocol}\nreal_server 10.1.0.10 53 {{\n}}\n}}\n"
    for protocol in ("TCP", "UDP")
)


async def test_problems_come_from_the_kernel_in_use(plane, monkeypatch) -> None:
    settings = {patched_kernel.DROPS_UDP: "1", patched_kernel.SENDS_TOA: "1"}
    monkeypatch.setattr(patched_kernel, "read_sysctl", settings.get)
    name, state = patched_kernel.forwarder_of(plane), StateDirectory("")
    inserter, replicator = OptionInserter(name, state), SessionReplicator(name, state)
    components = (Capabilities(name), patched_kernel.PatchedKernel(plane), inserter, replicator)
    for component in components:
        await component.prepare(loaded(NEEDS_MORE).config)
        await component.configure(loaded(NEEDS_MORE).config)

    def problems():
        return [(each.kind, each.where) for each in Components(*components).problems()]

    assert (inserter.status(), replicator.status()) == ({}, {})
    assert problems() == [("udp_dropped", "UDP 192.0.2.1:53"), ("not_implemented", "")]
    name, value = Components(*components).problems()[0].remedy.removeprefix("sysctl -w ").split("=")
    settings[name.replace(".", "/")] = value
    assert problems() == [("not_implemented", "")]
    settings.update(dict.fromkeys(settings, "0"))
    assert problems() == [("toa_not_inserted", ""), ("not_implemented", "")]


@pytest.mark.parametrize(
    ("setting", "finding"),
    [
        ("1", report.untested(report.Step.CLIENT_ADDRESS, "the kernel sends it, as option 254 or 200")),
        ("0", report.failed(report.Step.CLIENT_ADDRESS, patched_kernel.toa_switched_off("TCP 192.0.2.1:53"))),
    ],
)
def test_the_doctor_asks_the_kernel_whether_it_sends_the_client(setting, finding, monkeypatch) -> None:
    monkeypatch.setattr(setup_checks, "read_sysctl", {patched_kernel.SENDS_TOA: setting}.get)
    config, daemon = loaded(NEEDS_MORE).config, doctor.DaemonView(dataplane="memory")
    result = doctor.Doctor(config, (), daemon, 1).examine(config.virtual_servers[:1])
    assert result.reports[0].findings[-1] == finding


async def test_an_option_that_cannot_be_inserted_is_a_problem_of_the_inserter(monkeypatch) -> None:
    def refuse(_program):
        raise OSError("no eBPF")

    monkeypatch.setattr(InsertProgram, "update", refuse)
    inserter = OptionInserter("ipvs", StateDirectory(""))
    await inserter.prepare(loaded(NEEDS_MORE).config)
    (problem,) = registry.current().problems()
    await inserter.close(keep_table=True)
    assert (problem.kind, problem.evidence.endswith("no eBPF")) == ("toa_not_inserted", True)


class StockKernel(FullnatKernel):
    commands = set(range(1, 18))


class NoNat:
    """The nf_tables table on a kernel without the nat chain of the family inet."""

    def __init__(self, *_: object) -> None: ...

    def close(self) -> None: ...

    async def read(self) -> snat.Contents:
        return snat.Contents()

    async def change(self, *_: object) -> snat.Contents:
        raise KernelError("create the nf_tables table", errno.ENOENT, "needs CONFIG_NF_TABLES_INET")

    async def check(self, _: object) -> None:
        await self.change()


async def test_refused_local_addresses_are_no_change_by_another_program(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ipvs_socket, "GenericNetlink", StockKernel)
    monkeypatch.setattr(snat, "SnatTable", NoNat)
    monkeypatch.setattr(FullnatSysctls, "_read", lambda *_: "1")
    monkeypatch.setattr("keepalive_py.kernel.sysctls.read", lambda _: "1")
    plane = FullnatSnatDataplane()
    await plane.open()
    service = Service(KEY, "rr")
    desired = {KEY: ServiceEntry(service, {SERVER.endpoint: SERVER}, (LOCAL,))}

    refused = await plane.apply(diff(desired, {}))

    assert [(refusal.step, refusal.hint) for refusal in refused] == [
        (AddLocalAddress(KEY, LOCAL), "needs CONFIG_NF_TABLES_INET")
    ]
    assert diff(desired, await plane.read()) == [AddLocalAddress(KEY, LOCAL)]
    (lacking,) = await plane.unmet_requirements(desired)
    assert "CONFIG_NF_TABLES_INET" in lacking

    nat = replace(SERVER, forwarding=Forwarding.NAT)
    assert await plane.apply([EditDestination(KEY, nat)]) == []
    assert (await plane.read())[KEY].destinations == {nat.endpoint: nat}


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"net/ipv4/vs/conntrack": "0", "net/ipv4/ip_forward": "1"}, []),
        (
            {"net/ipv4/vs/conntrack": "0", "net/ipv4/ip_forward": "0"},
            ["FULLNAT needs net.ipv4.ip_forward=1, run `sysctl -w net.ipv4.ip_forward=1`"],
        ),
        ({"net/ipv4/ip_forward": "1"}, ["FULLNAT needs a kernel with CONFIG_IP_VS_NFCT"]),
    ],
)
def test_missing_settings_are_named_and_not_changed(
    settings: dict[str, str], words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FullnatSysctls, "_read", lambda _, name: settings.get(name, ""))
    monkeypatch.setattr("keepalive_py.kernel.sysctls.write", lambda *_: pytest.fail("a setting was changed"))

    assert FullnatSysctls(None).unmet_requirements([Family.INET]) == words
    assert FullnatSysctls(None).unmet_requirements([]) == []


async def test_capacity_needs_no_conntrack_and_no_module_parameter(monkeypatch):
    monkeypatch.setattr(table_sizes.growth, "enlarge", lambda _: pytest.fail("conntrack was changed"))
    monkeypatch.setattr(table_sizes, "read_sizes", lambda **_: table_sizes.Sizes(0, 4096, 0, 65536, 16384))
    sizes = table_sizes.TableSizes(patched_kernel.NAME)
    await sizes.configure(loaded("global_defs {\nexpected_sessions 1000000\n}\n" + NEEDS_MORE).config)
    (problem,) = registry.current().problems()
    await sizes.close(keep_table=False)
    assert "CONFIG_IP_VS_TAB_BITS=20" in problem.remedy


def test_the_sync_threshold_stays_where_there_is_no_refresh_period(plane, monkeypatch):
    monkeypatch.setattr("keepalive_py.kernel.sysctls.read", lambda name: "3 50" * name.endswith("threshold"))
    assert kernel_settings.KernelSettings(plane, StateDirectory(""))._sync_sysctls() == {}


async def test_a_list_closes_its_service_also_before_the_kernel_was_asked(plane):
    text = "deny_address_group bad {\n192.0.2.66\n}\n" + NEEDS_MORE.replace(
        "rr\n", "rr\ndaddr_group_name bad\n", 1
    )
    writer = SimpleNamespace(dataplane=plane, mark_all_dirty=lambda: None)
    lists = AccessLists(
        writer, FwmarkAllocation, Capabilities(patched_kernel.NAME), TableReconciler(writer.dataplane)
    )
    await lists.prepare(loaded(text).config)
    assert list(map(str, lists.withheld())) == ["TCP 192.0.2.1:53"]
