"""Clients of three nodes notice nothing while the members of a real etcd die one by one and return.

Each node is a network namespace with an IPVS table, real servers and a client. The daemons run in this
process.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path

import pytest
from lab.cluster_nodes import Node, Nodes
from lab.etcd import Etcd

from keepalive_py.dataplane import choose
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.traffic import Client
from keepalive_py.lab.web_server import WebServer

pytestmark = pytest.mark.release  # CI has this subject with nftables

NAMES = ("lvs1", "lvs2", "lvs3")
VIP, PORT = "192.0.2.10", 8000  # without IPVS nothing listens on this port
SERVICE = f"TCP {VIP}:{PORT}"
SERVERS = ("10.0.0.1", "10.0.0.2")
CONFIG = f"""\
net_namespace_ipvs NODE
virtual_server {VIP} {PORT} {{
    lb_kind NAT
    lb_algo rr
    protocol TCP
    real_server {SERVERS[0]} 80 {{ weight 1 }}
    real_server {SERVERS[1]} 80 {{ weight 1 }}
}}
"""
MEMBERS = 3
SAMPLE_SIZE = 10  # connections of each client between two events
LIMIT = 300.0  # seconds for a condition; this kernel is slow


async def wait(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(LIMIT):
        while not condition():  # noqa: ASYNC110  there is no event
            await asyncio.sleep(0.05)


@pytest.fixture
def clients() -> Iterator[dict[str, Client]]:
    """A client in the namespace of each node, whose name the namespace has."""
    with ExitStack() as stack:
        clients = {}
        for name in NAMES:
            namespace = Namespace(name)
            stack.callback(namespace.close)
            namespace.ip(*(f"addr add {address}/32 dev lo" for address in (VIP, *SERVERS)))
            namespace.publish(name)
            WebServer(namespace, name).start()
            clients[name] = Client(namespace, VIP, PORT, lanes=1, pause=0.05, timeout=60)
        yield clients


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Etcd]:
    etcd = Etcd(tmp_path, MEMBERS)
    etcd.start()
    try:
        etcd.wait_ready()
        yield etcd
    finally:
        etcd.close()


@pytest.fixture
async def nodes(tmp_path: Path, etcd: Etcd, clients: Mapping[str, Client]) -> AsyncIterator[list[Node]]:
    nodes = Nodes(tmp_path, etcd)
    started = []
    for name in clients:
        dataplane = await choose("ipvs", namespace=name, warn=print)
        started.append(await nodes.start(name, CONFIG.replace("NODE", name), dataplane=dataplane))
    yield started
    await nodes.stop()


def is_following(node: Node) -> bool:
    return not node.membership.status()["error"]


async def test_etcd_dies_and_returns(nodes: list[Node], etcd: Etcd, clients: Mapping[str, Client]) -> None:
    async def wait_connections() -> None:
        counts = {name: len(client.attempts) + SAMPLE_SIZE for name, client in clients.items()}
        await wait(lambda: all(len(clients[name].attempts) >= count for name, count in counts.items()))

    expected = {SERVICE: {f"{SERVERS[0]}:80": 0, f"{SERVERS[1]}:80": 1}}
    key = f"/keepalive_py/web/overrides/{SERVERS[0]}"
    await wait(lambda: all(map(is_following, nodes)))
    await asyncio.to_thread(etcd.control, "put", key, '{"action": "drain"}')
    await wait(lambda: all(node.daemon.balancer.overrides.overrides.by_key for node in nodes))
    tables = [await node.daemon.table() for node in nodes]
    assert tables == [expected] * len(nodes)

    with ExitStack() as stack:
        for client in clients.values():
            stack.enter_context(client)
        recorder = asyncio.create_task(record_changes(nodes, tables))
        await wait_connections()
        for number in range(MEMBERS):
            await asyncio.to_thread(etcd.kill, number)
            await wait_connections()
        await wait(lambda: not any(map(is_following, nodes)))
        await wait_connections()
        etcd.start()
        await wait(lambda: all(map(is_following, nodes)))
        await wait_connections()
        recorder.cancel()
    assert tables == [expected] * len(nodes)
    for client in clients.values():
        assert client.errors() == []


async def record_changes(nodes: list[Node], tables: list[dict[str, dict[str, int]]]) -> None:
    """Append each table that differs from the first one."""
    while True:
        for node in nodes:
            table = await node.daemon.table()
            if table != tables[0]:
                tables.append(table)
        await asyncio.sleep(0.05)
