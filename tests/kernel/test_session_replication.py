"""Connections survive the death of their node: three nodes with BIRD, two switches with plain ECMP.

The steps follow each other on one cluster with the same connections. A connection that is lost in one of them
fails the test there.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from lab.daemons import PreloadedKeepalivePy
from lab.needs import without_nat_by_nftables
from lab.preload import Preload

from keepalive_py.lab.cluster import NO_SYSLOG, Cluster
from keepalive_py.lab.long_connections import LongConnections
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.network import VIP
from keepalive_py.lab.requirements import lacking
from keepalive_py.lab.scenarios import title
from keepalive_py.lab.survival import STEPS, Load, Step, count_bytes, open_load, run_step
from keepalive_py.lab.waiting import eventually

IN_CI = ["drain and stop node"]  # no other step depends on it
pytestmark = [pytest.mark.release(but=IN_CI), pytest.mark.real_clock(but=IN_CI)]  # clients that never wait


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    if without_nat_by_nftables():
        pytest.skip(without_nat_by_nftables())
    if needs := lacking("bird"):
        pytest.fail(f"lacking: {', '.join(needs)}")
    preload = Preload()
    with tempfile.TemporaryDirectory(prefix="cluster.", dir="/run") as directory:
        make = partial(PreloadedKeepalivePy, preload=preload, options=NO_SYSLOG)
        built = Cluster(Path(directory), nodes=3, make=make)
        try:
            built.start()
            built.wait_healthy()
            built.wait_copied()
            yield built
        finally:
            built.close()
            preload.close()


@pytest.fixture(scope="module")
def connections(cluster: Cluster) -> Iterator[Load]:
    with open_load(cluster) as load:
        yield load


@pytest.mark.parametrize("step", STEPS, ids=title)
def test_step(cluster: Cluster, connections: Load, step: Step, capsys: pytest.CaptureFixture[str]) -> None:
    report = run_step(step, cluster, connections)
    with capsys.disabled():
        print("".join(f"\n  {title(step)}: {line}" for line in report), end="")


def test_copies_of_closed_connections_are_deleted(cluster: Cluster, connections: Load) -> None:
    """The kernel keeps the connections for two more minutes."""

    def deleted() -> int:
        statuses = [cluster.daemons[i].status()["session_replication"] for i in cluster.numbers]
        return sum(status["events"].get("ended", 0) for status in statuses)

    def delete_some() -> int:
        """On a busy machine connections may end before they are copied."""
        with LongConnections(cluster.network.client, VIP, echoing=20):
            time.sleep(1)
        return deleted()

    before = deleted()
    eventually(lambda: delete_some() >= before + 20, within=60, what="deleted copies")


def test_a_reload_without_it_keeps_the_connections(cluster: Cluster, connections: Load) -> None:
    """IPVS goes on with them, and FULLNAT needs their entries in conntrack."""
    daemon, node = cluster.daemons[1], cluster.network.nodes[1]
    before, _, rest = daemon.config.read_text().partition("session_replication {")
    daemon.config.write_text(before + rest.partition("}\n")[2])
    daemon.reload_and_wait()
    eventually(lambda: not has_rules(node), within=60, what="removal of the rules")
    assert daemon.status()["session_replication"] is None
    connections.check_alive()


def has_rules(node: Namespace) -> bool:
    return "keepalive_py_replication" in node.output(["nft", "list", "tables"])


def test_a_start_without_it_removes_what_a_killed_daemon_left(cluster: Cluster, connections: Load) -> None:
    daemon, node = cluster.daemons[2], cluster.network.nodes[2]
    assert has_rules(node)
    daemon.kill()
    before, _, rest = daemon.config.read_text().partition("session_replication {")
    daemon.config.write_text(before + rest.partition("}\n")[2])
    daemon.start_and_wait()
    eventually(lambda: not has_rules(node), within=60, what="removal of the rules")
    connections.check_alive()
    count_bytes(cluster, connections)
