"""A real etcd, and daemons that use it with the capabilities of their unit."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from lab.capabilities import those_of_the_unit
from lab.cluster_nodes import Node, Nodes
from lab.etcd import Etcd
from until import until

pytest_plugins = ["keepalive_py.pytest_plugin"]


@pytest.fixture
def etcd(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Etcd]:
    """An etcd of one member, or of as many as the test's parameter says."""
    etcd = Etcd(tmp_path, getattr(request, "param", 1))
    etcd.start()
    try:
        etcd.wait_ready()
        yield etcd
    finally:
        etcd.close()


@pytest.fixture
async def nodes(tmp_path: Path, etcd: Etcd) -> AsyncIterator[Nodes]:
    nodes = Nodes(tmp_path, etcd)
    with those_of_the_unit():
        yield nodes
        await nodes.stop()


@pytest.fixture
async def cluster(nodes: Nodes) -> list[Node]:
    """Three nodes that know each other."""
    started = [await nodes.start(name) for name in ("lvs1", "lvs2", "lvs3")]
    await until(lambda: all(len(node.membership.status()["nodes"]) == 3 for node in started))
    return started
