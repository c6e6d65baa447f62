"""Two replicators with the connection tracking of the kernel, each in a namespace. A third member is dead."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepalive_py.config.blocks.session_replication import PORT
from keepalive_py.kernel.codecs.conntrack import TCP_STATES, Flow
from keepalive_py.kernel.codecs.conntrack_changes import RECORDS
from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.net import Protocol
from keepalive_py.sessions.replication import peer, replicator, rules, server
from keepalive_py.sessions.replication.messages import MAX_RECORDS, Settings, Status
from keepalive_py.sessions.replication.replicator import Replicator
from keepalive_py.sessions.replication.table import ConnectionTable

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")

FIRST, SECOND, DEAD = MEMBERS = ("10.9.0.1", "10.9.0.2", "10.9.1.3")  # there is no route to the third
CLIENT, VIP, LOCAL, SERVER = map(socket.inet_aton, ("10.1.0.2", "192.0.2.10", "10.200.1.1", "10.3.0.2"))
TIMEOUT = 60.0  # s


def records(count: int, state: str = "ESTABLISHED", server_port: int = 80) -> bytes:
    flows = (
        Flow(Protocol.TCP, CLIENT, port, VIP, 80, LOCAL, port, SERVER, server_port)
        for port in range(1024, 1024 + count)
    )
    return b"".join(RECORDS[4].pack(*flow, TCP_STATES.index(state)) for flow in flows)


class Node:
    def __init__(self, address: str, certificate: Path, key: Path) -> None:
        services = ((VIP, int(Protocol.TCP), 80),)
        self.settings = Settings(
            address, MEMBERS, PORT, str(certificate), str(key), "", services, (), (), 0.0, b""
        )
        self.namespace = Namespace(address)
        self.namespace.output(["nft", "-f", "-"], stdin=rules.ruleset(self.settings))
        self.namespace.sysctl("net.netfilter.nf_conntrack_tcp_be_liberal", 1)
        self.table = self.namespace.call(ConnectionTable)

    def start(self) -> None:
        self.replicator = self.namespace.call(Replicator, self.settings, self.table)
        self.namespace.run(self.replicator.start())

    def add(self, entries: bytes) -> None:
        self.namespace.call(self.table.add, 4, entries)

    def status(self) -> Status:
        return self.namespace.call(self.replicator.status)

    def count(self, event: str) -> int:
        return self.status().counters.get(event, 0)


Pair = tuple[Node, Node]


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    files = create_certificate(tmp_path)
    nodes = Node(FIRST, *files), Node(SECOND, *files)
    link(nodes[0].namespace, "peer", nodes[1].namespace, "peer")
    for node in nodes:
        node.namespace.ip(f"addr add {node.settings.own}/24 dev peer")
    yield nodes
    for node in nodes:
        if hasattr(node, "replicator"):
            node.namespace.run(node.replicator.close())
        node.namespace.close()
        node.table.close()


def connect(pair: Pair) -> None:
    for node in pair:
        node.start()
    eventually(lambda: all(node.status().is_copied for node in pair), within=TIMEOUT, what="copies")


def test_attempts_to_reach_a_dead_member_copy_nothing(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[str] = []
    attempt = peer.Peer._connect
    monkeypatch.setattr(peer, "MAX_RETRY_DELAY", 0.05)
    monkeypatch.setattr(peer.Peer, "_connect", lambda self: attempts.append(self.address) or attempt(self))
    first, second = pair
    first.add(records(10))
    connect(pair)
    equal(lambda: second.count("received"), 10, within=TIMEOUT, what="copies")
    copied = first.count("copied")
    attempts.clear()
    eventually(lambda: attempts.count(DEAD) >= 20, within=TIMEOUT, what="attempts")
    assert first.count("copied") == copied


def test_the_number_of_copies_follows_the_table(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicator, "MIN_COUNT_INTERVAL", 0.1)
    monkeypatch.setattr(replicator, "MAX_COUNT_DUTY_CYCLE", 0.1)
    connect(pair)
    pair[0].add(records(7))
    equal(lambda: pair[0].status().copies_held, 7, within=TIMEOUT, what="copies")


def test_copies_that_the_kernel_refuses_are_counted(pair: Pair) -> None:
    first, second = pair
    first.add(records(10))
    second.add(records(3, server_port=81))  # the same clients
    connect(pair)
    equal(lambda: (second.count("received"), second.count("refused")), (7, 3), within=TIMEOUT, what="counts")


def test_other_tasks_run_while_closed_connections_are_read(pair: Pair) -> None:
    """They are most of a busy node's table, and a member that answers no pings counts as dead."""
    node = pair[0]
    node.add(records(10 * MAX_RECORDS, "TIME_WAIT"))

    async def read() -> bool:
        has_run = asyncio.Event()
        asyncio.get_running_loop().call_soon(has_run.set)
        assert [entry async for batch in node.table.read_all() for entry in batch] == []
        return has_run.is_set()

    assert node.namespace.run(read())


def test_a_silent_member_is_disconnected(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "IDLE_TIMEOUT", 0.2)
    first, second = pair
    first.start()
    context, _ = peer.create_contexts(second.settings)
    plain = second.namespace.call(socket.create_connection, (FIRST, PORT), TIMEOUT)
    with context.wrap_socket(plain) as connection:
        assert connection.recv(1) == b""


def test_a_member_that_has_closed_is_no_buddy(pair: Pair) -> None:
    first, second = pair
    connect(pair)
    second.namespace.run(second.replicator.close())
    equal(lambda: first.status().buddy, "", within=TIMEOUT, what="the buddy")
    assert not first.status().is_copied
