"""What a node costs while it has no etcd."""

from __future__ import annotations

import gc

import pytest
from lab.cluster_nodes import Nodes
from lab.etcd import Etcd
from until import until

from keepalive_py.cluster import follower


async def test_failed_attempts_keep_no_memory(
    nodes: Nodes, etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Frozen garbage is not collected."""
    await nodes.start("lvs1")
    frozen: list[int] = []
    monkeypatch.setattr(follower, "next_pause", lambda *_: 0.01)
    monkeypatch.setattr(follower.Follower, "_on_lost", lambda *_: frozen.append(gc.get_freeze_count()))
    etcd.stop()
    await until(lambda: len(frozen) >= 20)
    assert frozen[-1] <= frozen[0]
