"""Session replication finds its members in etcd."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from lab.cluster_nodes import SERVERS, Node, Nodes
from lab.etcd import Etcd
from until import until

from keepalive_py.config.blocks.session_replication import SessionReplication
from keepalive_py.net import Address
from keepalive_py.sessions.replication import component
from keepalive_py.sessions.replication.component import SessionReplicator

REPLICATION = """\
session_replication {
    member_network 10.2.0.%s/32
    certificate /cluster.pem
    key /cluster.key
}
"""


class Worker:
    """Stands in for the process that replicates, and keeps its last settings."""

    def __init__(self, title: str, module: str, on_message: object, on_start: Callable[[], None]) -> None:
        self.settings: Any = None
        self._on_start = on_start

    async def start(self) -> None:
        self._on_start()

    def send(self, message: object) -> None:
        self.settings = message

    def watch(self) -> None: ...

    async def stop(self) -> None: ...


def members(node: Node) -> tuple[str, ...]:
    worker: Any = node.daemon.runtime.components.get(SessionReplicator)._worker
    return () if worker is None or worker.settings is None else worker.settings.members


async def test_nodes_find_each_other(monkeypatch: pytest.MonkeyPatch, nodes: Nodes, etcd: Etcd) -> None:
    """A node that stops stays a member, and all know each other after a restart without etcd."""

    def own_address(block: SessionReplication) -> Address:
        assert block.member_network is not None
        return block.member_network.network_address

    async def change_nothing(*_: object) -> None: ...

    monkeypatch.setattr(component, "WorkerProcess", Worker)
    monkeypatch.setattr(component, "own_address", own_address)
    monkeypatch.setattr(component, "digest_of_certificates", lambda settings: b"digest")
    monkeypatch.setattr(component, "read_validity", lambda path: None)
    monkeypatch.setattr(component, "KERNEL_DATAPLANES", {"memory"})
    monkeypatch.setattr(SessionReplicator, "_wait_for_copies", change_nothing)
    monkeypatch.setattr(component, "NamedTable", mock.MagicMock())

    started = [await nodes.start(f"lvs{i}", SERVERS + REPLICATION % i) for i in (1, 2)]
    both = ("10.2.0.1", "10.2.0.2")
    await until(lambda: all(members(node) == both for node in started))

    await nodes.stop("lvs2")
    await until(lambda: set(started[0].membership.status()["nodes"]) == {"lvs1"})
    assert members(started[0]) == both

    await nodes.stop("lvs1")
    etcd.stop()
    restarted = await nodes.start("lvs1", SERVERS + REPLICATION % 1)
    assert members(restarted) == both
