"""The rules of the limits for IPVS, with a list of connections that is too long to read.

The rules and the datagrams are real. The files of IPVS are made up, and a socket stands for the service."""

import asyncio
import contextlib
import errno
import socket
from types import SimpleNamespace

import pytest
from strategies import loaded

from keepalive_py.dataplane.limits import audit, component, connections, rules
from keepalive_py.dataplane.limits.services import find_limited
from keepalive_py.dataplane.limits.table import LimitTable
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs.nft_objects import Chain, Objects
from keepalive_py.kernel_resources import LIMITS_TABLE
from keepalive_py.lab.host import Host
from keepalive_py.lab.waiting import eventually
from keepalive_py.sessions import kernel
from keepalive_py.system.interruption import Interruption

TEXT = """
virtual_server 127.0.0.9 53 {
    protocol UDP
    lvs_method DR
    max_connections 2
    real_server 10.0.0.1 53 {
    }
}
"""
CONFIG = loaded(TEXT).config
SERVICES = find_limited(CONFIG, in_ipvs=True)
IDLE = rules.IdleTimes(900, 300)
PLACES = rules.open_set(SERVICES[0], SERVICES[0].families[0], IDLE)
OTHER_FLOWS = "UDP 0A010001 1388 7F00000A 0035 0A000001 0035 UDP 299\n" * 100


class Node:
    def __init__(self, host, directory, stack):
        self.host = host
        self.directory = directory
        self.stack = stack
        self.interruption = Interruption()
        self.wanted = component._build(CONFIG, SERVICES, IDLE, Objects(), self.interruption, in_ipvs=True)
        self.table = stack.enter_context(contextlib.closing(host.call(LimitTable, LIMITS_TABLE)))
        self.service = stack.enter_context(host.call(socket.socket, type=socket.SOCK_DGRAM))
        self.service.bind(("127.0.0.9", 53))
        self.service.settimeout(30)

    def list_flows(self, *ports):
        """Let IPVS have the flows of these clients, behind those of another service."""
        lines = [f"UDP 7F000001 {port:04X} 7F000009 0035 0A000001 0035 UDP 299\n" for port in ports]
        (self.directory / "ip_vs_conn").write_text("Pro FromIP\n" + OTHER_FLOWS + "".join(lines))
        services = f"UDP  7F000009:0035 rr\n  -> 0A000001:0035 Route 1 0 {len(ports)}\n"
        (self.directory / "ip_vs").write_text(services)

    def remove_server(self):
        (self.directory / "ip_vs").write_text("UDP  7F000009:0035 rr\n")

    def restart(self, text=TEXT):
        """Do what the next daemon does with the table that this one leaves."""
        config = loaded(text).config
        services = find_limited(config, in_ipvs=True)
        self.wanted = component._build(config, services, IDLE, Objects(), self.interruption, in_ipvs=True)
        self.table = self.stack.enter_context(contextlib.closing(self.host.call(LimitTable, LIMITS_TABLE)))
        self.host.call(self.table.keep, self.wanted, adopts=False)

    def audit(self):
        async def use(work):
            return work(self.table)

        auditor = audit.Auditor(SimpleNamespace(use=use), audit.Crowding())
        auditor.suspect([SERVICES[0].number])
        self.host.run(auditor.audit_if_due(self.wanted.connections))
        return auditor

    def install(self):
        self.host.call(self.table.keep, self.wanted)

    def send(self, port):
        with self.host.call(socket.socket, type=socket.SOCK_DGRAM) as client:
            client.bind(("127.0.0.1", port))
            client.sendto(b"?", ("127.0.0.9", 53))

    def assert_passes(self, *ports):
        for port in ports:
            self.send(port)
            assert self.service.recvfrom(9)[1][1] == port

    def assert_dropped(self, port):
        self.send(port)
        expected = {(SERVICES[0].number, "max_connections"): 1}
        eventually(lambda: self.table.dropped() == expected, within=30, what="the drop")


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(kernel.namespaces, "thread_net", lambda: tmp_path)
    monkeypatch.setattr(kernel, "_are_tracked", lambda: False)
    with contextlib.ExitStack() as stack:
        yield Node(stack.enter_context(contextlib.closing(Host("node"))), tmp_path, stack)


def test_after_a_complete_reading_the_limit_holds_at_once(node):
    node.list_flows(5001, 5002, 5003)
    node.install()
    assert not node.table.learning()
    node.assert_passes(5001, 5002, 5003)
    node.assert_dropped(5004)


def test_flows_that_were_not_read_pass_and_are_known_afterwards(node, monkeypatch):
    monkeypatch.setattr(connections, "MAX_FILLING_TIME", 0)
    node.list_flows(5001, 5002, 5003)
    node.install()
    assert node.table.learning() == {SERVICES[0].number}
    node.assert_passes(5001, 5002, 5003)
    [(key, left)] = node.table.expirations(rules.LEARNING)
    assert left > (IDLE.udp - 60) * 1000
    node.table.free(rules.LEARNING, {key})  # as its timeout does
    node.assert_passes(5001, 5002, 5003)
    node.assert_dropped(5004)


@pytest.mark.parametrize("are_tracked", [False, True])
@pytest.mark.parametrize("seconds", [0, 3600])
def test_the_flows_of_a_removed_server_pass_a_new_limit(node, monkeypatch, seconds, are_tracked):
    monkeypatch.setattr(connections, "MAX_FILLING_TIME", seconds)
    monkeypatch.setattr(kernel, "_are_tracked", lambda: are_tracked)
    node.list_flows(5001, 5002, 5003)
    node.remove_server()
    node.install()
    assert bool(node.table.learning()) == (seconds == 0)
    node.assert_passes(5001, 5002, 5003)


def test_the_flows_of_a_removed_server_keep_their_places_in_an_audit(node):
    node.list_flows(5001, 5002)
    node.install()
    node.remove_server()
    node.audit()
    assert len(node.table.keys(PLACES)) == 2


def test_a_limit_that_was_in_force_holds_after_a_restart(node, monkeypatch):
    node.list_flows(5001, 5002, 5003)
    node.install()
    monkeypatch.setattr(connections, "MAX_FILLING_TIME", 0)
    node.restart()
    assert not node.table.learning()
    node.assert_dropped(5004)
    node.assert_passes(5001, 5002, 5003)


@pytest.mark.parametrize("seconds", [0, 3600])
def test_learning_goes_on_after_a_restart_unless_all_flows_are_read(node, monkeypatch, seconds):
    monkeypatch.setattr(connections, "MAX_FILLING_TIME", 0)
    node.list_flows(5001, 5002, 5003)
    node.install()
    [key] = node.table.keys(rules.LEARNING)
    node.table._begin_learning({key: (IDLE.udp, 100)})  # as time does
    monkeypatch.setattr(connections, "MAX_FILLING_TIME", seconds)
    node.restart()
    periods = [left for _, left in node.table.expirations(rules.LEARNING)]
    assert len(periods) == (seconds == 0)
    assert all(left <= 100_000 for left in periods)
    node.assert_passes(5001, 5002, 5003)


@pytest.mark.parametrize("chain", [rules.BEFORE_IPVS, rules.follow_chain(SERVICES[0])])
def test_a_restart_learns_the_flows_that_no_rule_has_noted(node, monkeypatch, chain):
    node.list_flows()
    node.install()
    node.table.apply(Objects({chain: node.wanted.chains[chain]}), Objects({chain: Chain(())}))
    node.list_flows(5001, 5002, 5003)
    monkeypatch.setattr(connections, "MAX_FILLING_TIME", 0)
    node.restart()
    node.assert_passes(5001, 5002, 5003)


def test_a_restart_learns_the_flows_of_a_further_address(node, monkeypatch):
    node.list_flows()
    node.install()
    monkeypatch.setattr(connections, "MAX_FILLING_TIME", 0)
    group = "virtual_server_group both {\n127.0.0.9 53\n127.0.0.10 53\n}\n"
    node.restart(group + TEXT.replace("127.0.0.9 53", "group both"))
    assert node.table.learning() == {SERVICES[0].number}


def test_a_second_reading_that_is_cut_short_frees_no_place(node, monkeypatch):
    node.list_flows(5001, 5002)
    create = node.table._create

    def create_and_get_busy(sets):
        monkeypatch.setattr(connections, "MAX_FILLING_TIME", 0)
        create(sets)

    monkeypatch.setattr(node.table, "_create", create_and_get_busy)
    node.install()
    assert len(node.table.keys(PLACES)) == 2


@pytest.mark.parametrize(("seconds", "places"), [(0, 2), (3600, 1)])
def test_only_a_complete_audit_frees_places(node, monkeypatch, seconds, places):
    node.list_flows(5001, 5002)
    node.install()
    node.list_flows(5001)
    monkeypatch.setattr(connections, "MAX_AUDIT_TIME", seconds)
    auditor = node.audit()
    assert len(node.table.keys(PLACES)) == places
    assert auditor.is_incomplete == (seconds == 0)


def test_a_stop_interrupts_the_reading_for_a_new_limit(node):
    async def close_table(*, keep_table):
        with pytest.raises(KernelError) as raised:
            node.install()
        assert raised.value.errno == errno.ECANCELED

    node.list_flows(5001)
    limits = component.ServiceLimits(SimpleNamespace(name="ipvs"), None, None)
    limits._interruption = node.interruption
    limits._table = SimpleNamespace(close=close_table)
    asyncio.run(limits.close(keep_table=False))
