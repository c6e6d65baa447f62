"""Failures that long connections have to survive, one after the other, with the same connections.

They survive by session replication: each node sends copies of its connections to another node.

A step starts and ends with a healthy cluster, and raises LabError if a long connection was lost. Short
connections that are too young to have been copied are lost with their node, which is only reported. The
docstring of a step is its heading in the report.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from keepalive_py.config.blocks.session_replication import PORT
from keepalive_py.lab.cluster import Cluster
from keepalive_py.lab.long_connections import LongConnections
from keepalive_py.lab.network import DR_VIP, TUN_VIP, VIP, VIP6
from keepalive_py.lab.scenarios import client_impact, heading
from keepalive_py.lab.traffic import Client
from keepalive_py.lab.waiting import LabError, eventually

SHORT_RATE: Final = 150  # connections per second
SHORT_PAUSE: Final = 0.04  # s between two batches of them
TIMEOUT: Final = 120.0  # s for a condition


@dataclass(frozen=True, slots=True)
class Load:
    """The client's long connections by the kind of their service, and its short ones."""

    long: Mapping[str, LongConnections]
    short: Client

    def check_alive(self) -> None:
        """Check that all long connections continue, and wait until short ones succeed. Raises LabError."""
        for connections in self.long.values():
            connections.check_alive()
        self.short.wait_servers("rs101", "rs102", limit=TIMEOUT)


@contextlib.contextmanager
def open_load(cluster: Cluster) -> Iterator[Load]:
    """Open long connections to each kind of service that the cluster has, and start the short ones."""
    client = cluster.network.client
    # Numbers of connections: `echoing` ones send a byte each second, and `silent` ones only receive.
    # `streams` send more data, which is counted, and `flows` are UDP.
    long = {
        "FULLNAT": LongConnections(client, VIP, echoing=500, silent=100, streams=10, flows=50),
        "FULLNAT IPv6": LongConnections(client, VIP6, echoing=80, silent=20, streams=5, flows=20),
        "DR": LongConnections(client, DR_VIP, echoing=40, silent=10, streams=3, flows=10),
        "TUN": LongConnections(client, TUN_VIP, echoing=40, silent=10, streams=3, flows=10),
    }
    served = {address for address, *_ in cluster.services}
    long = {kind: connections for kind, connections in long.items() if connections.address in served}
    with contextlib.ExitStack() as stack:
        for connections in long.values():
            stack.enter_context(connections)
        short = Client(client, VIP, 80, rate=SHORT_RATE, pause=SHORT_PAUSE)
        yield Load(long, stack.enter_context(short))


def kill_first_node(cluster: Cluster, load: Load) -> None:
    """Node 1 loses all its links at once, and comes back."""
    _kill_node(cluster, load, 1)


def kill_second_node(cluster: Cluster, load: Load) -> None:
    """Node 2, which took over the copies of node 1, loses all its links and comes back."""
    _kill_node(cluster, load, 2)


def _kill_node(cluster: Cluster, load: Load, number: int) -> None:
    others = [i for i in cluster.numbers if i != number]
    with cluster.network.cut_all_links(number):
        cluster.wait_next_hops(*others)  # until the switches route only to these nodes
        load.check_alive()
        with Client(cluster.network.client, VIP, 80, lanes=4) as client:  # four connections at a time
            client.wait_connections(200, limit=300)
        if errors := client.errors():
            raise LabError(f"connections failed that began after the switches knew it: {errors}")
        # The remaining nodes must replicate to each other again. A single one has no node to copy to.
        if len(others) > 1:
            cluster.wait_copied(*others)


def cut_replication_link(cluster: Cluster, load: Load) -> None:
    """Node 1 cannot send copies. It says that it must not stop, and copies everything when it can again."""
    with cluster.network.drop_output(1, f"tcp dport {PORT}"):
        eventually(
            lambda: not cluster.daemons[1].status()["session_replication"]["can_stop"],
            within=TIMEOUT,
            what="node1 notices that it has no copies",
        )
        load.check_alive()


def drain_and_stop_node(cluster: Cluster, load: Load) -> None:
    """The last node is drained and stopped, and starts again with empty tables."""
    *others, last = cluster.numbers
    daemon = cluster.daemons[last]
    cluster.network.route_ipv6(*others)  # BGP withdraws only IPv4 here
    cluster.drain(last)
    cluster.wait_next_hops(*others)
    load.check_alive()
    if status := daemon.stop():
        raise LabError(f"the daemon of node{last} ended with status {status}\n{daemon.tail()}")
    load.check_alive()
    daemon.start_and_wait()
    cluster.undrain(last)
    cluster.wait_healthy()
    cluster.network.route_ipv6(*cluster.numbers)


def kill_daemon(cluster: Cluster, load: Load) -> None:
    """keepalive-py is killed on node 1 and started again."""
    cluster.daemons[1].kill()
    load.check_alive()
    cluster.daemons[1].start_and_wait()


def kill_replicator(cluster: Cluster, load: Load) -> None:
    """The process that copies connections is killed on node 1. The daemon starts it again."""

    def find_pid() -> int:
        return int(cluster.daemons[1].status()["session_replication"]["pid"])

    killed = find_pid()
    os.kill(killed, signal.SIGKILL)
    load.check_alive()
    eventually(lambda: find_pid() != killed, within=TIMEOUT, what="a new process")


def count_bytes(_cluster: Cluster, load: Load) -> None:
    """The streams pause. The servers have answered each of their bytes."""
    for connections in load.long.values():
        connections.check_complete()


Step = Callable[[Cluster, Load], None]
STEPS: Final[tuple[Step, ...]] = (
    kill_first_node,
    drain_and_stop_node,
    kill_daemon,
    kill_replicator,
    cut_replication_link,
    kill_second_node,
    count_bytes,
)


def run_step(step: Step, cluster: Cluster, load: Load) -> list[str]:
    """Run one step and return the lines of its report. Raises LabError."""
    cluster.wait_copied()
    for connections in load.long.values():
        connections.forget_silence()  # the report has the longest silence of this step alone
    started = time.monotonic()
    opened = load.short.opened
    step(cluster, load)
    cluster.wait_healthy()
    load.check_alive()
    impact = client_impact(load.short.attempts, started)
    rate = (load.short.opened - opened) / (time.monotonic() - started)
    return [
        *(f"{kind}: {connections}" for kind, connections in load.long.items()),
        f"{impact}, {rate:.0f} a second",
    ]


def run_steps(cluster: Cluster, output: Callable[[str], None]) -> None:
    """Run all steps and report each. Raises LabError at the first lost connection."""
    with open_load(cluster) as load:
        for step in STEPS:
            output(f"\n{heading(step)}")
            for line in run_step(step, cluster, load):
                output(f"    {line}")
