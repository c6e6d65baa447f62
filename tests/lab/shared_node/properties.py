"""Plays histories on our node and on the plain kernel at once, and compares what the quiet services lose.

One node has eight services: short web and API requests, idle database and WebSocket connections, downloads
over a bad link, half-closed connections, DNS and telephones. A seeded history overloads one service with
clients, unfinished handshakes or UDP, or fills the conntrack table with foreign traffic, and kills a web
server meanwhile. The table has 512 entries.

The test has one exemption, which the output counts. While both kernels drop packets, chance decides which new
client gets a free entry, and which half-closed connections the kernel itself deletes, as its events show.
There a difference counts only beyond three standard deviations. Other broken connections always count
exactly. CI plays three histories.

All nodes of this test share one kernel. A drop on any node makes it delete half-closed connections on every
node whose table is nearly full. A node that has dropped nothing itself would keep them on a machine of its
own, so there the output counts them separately, on both sides. `tests/kernel/test_early_drop.py` shows that
the kernel behaves so. The nodes also share the hash buckets, so at most six pairs play at a time. With more,
the kernel drops connections because their bucket is too long.
"""

import asyncio
import contextlib
import json
import math
import os
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from isolation import OUTSIDE

from keepalive_py.kernel.namespaces import run_in
from keepalive_py.lab.daemons import installed_program
from lab.shared_node.clients import Clients
from lab.shared_node.history import END, TABLE_SIZE, History
from lab.shared_node.node import PLAIN_DAEMON, SharedNode
from lab.shared_node.overloads import Overload
from lab.shared_node.servers import Servers

SETTINGS = Path("/proc/sys/net/netfilter")
# All nodes share the buckets of conntrack, and each adds two entries to every one. The kernel drops a new
# connection whose bucket has more than 50, on any node, and does not count that as a drop.
MAX_PAIRS = 6
RECOVERY_TIME = 120.0  # s in which a node must be as new after a history


class Outcome(NamedTuple):
    """What one history did on one node. The counters have quiet clients by their service."""

    visits: Counter
    not_served: Counter
    broken: Counter
    deleted_by_kernel: Counter  # half-closed connections that broke because the kernel took their entry
    most_entries: int
    dropped_packets: int
    deleted_entries: int  # by the daemon
    broken_by_other_nodes: int  # see `Side.play`

    @property
    def losses(self):
        return self.not_served + self.broken + self.deleted_by_kernel


class Comparison(NamedTuple):
    """The outcomes of one history on both nodes.

    The test has one exemption. While a kernel drops packets, chance decides which new client gets the next
    free entry, and which half-closed connections the kernel deletes. So even two equal nodes differ, and
    there a difference in these two counts only beyond three standard deviations. All other broken
    connections, and all clients of a kernel that drops nothing, count exactly."""

    history: History
    ours: Outcome
    plain: Outcome

    @property
    def worse_services(self):
        more_broken = self.ours.broken - self.plain.broken
        more_lost = self.ours.losses - self.plain.losses
        return sorted({*more_broken, *(name for name in more_lost if not self._is_chance(name))})

    @property
    def exempt_services(self):
        return sorted(set(self.ours.losses - self.plain.losses) - set(self.worse_services))

    def _is_chance(self, name):
        if not (self.ours.dropped_packets and self.plain.dropped_packets):
            return False
        ours = self.ours.not_served[name] + self.ours.deleted_by_kernel[name]
        plain = self.plain.not_served[name] + self.plain.deleted_by_kernel[name]
        return ours - plain <= 3 * math.sqrt(ours + plain)

    @property
    def has_filled_the_table(self):
        """Otherwise the machine was too slow, and the history has shown nothing."""
        return self.plain.most_entries >= 0.95 * TABLE_SIZE

    def __str__(self):
        verdict = "ok"
        if self.worse_services:
            verdict = f"WORSE for {', '.join(self.worse_services)}"
        elif self.exempt_services:
            verdict = f"within chance for {', '.join(self.exempt_services)}"
        lines = [f"{verdict}: {self.history}"]
        for name, outcome in (("ours", self.ours), ("plain", self.plain)):
            lines.append(
                f"  {name}: not served {dict(outcome.not_served)}, broken {dict(outcome.broken)}, "
                f"deleted by the kernel {dict(outcome.deleted_by_kernel)}, "
                f"{outcome.dropped_packets} packets dropped, {outcome.deleted_entries} entries deleted"
            )
        return "\n".join(lines)


class Side:
    """One of the two nodes with its servers."""

    def __init__(self, node):
        self.node = node
        self._servers = Servers(node.server)

    async def wait_ready(self):
        """Wait until all servers are in their pools, and the daemon has no problem left."""
        async with asyncio.timeout(RECOVERY_TIME):
            while not await asyncio.to_thread(self._is_ready):  # noqa: ASYNC110
                await asyncio.sleep(1)
        self.node.flush_conntrack()

    def _is_ready(self):
        services = json.loads(self.node.daemon._request("GET", "/v1/snapshot"))["virtual_servers"]
        states = {server["state"] for service in services for server in service["real_servers"]}
        return states == {"up"} and not self._capacity().get("shortened_timeouts")

    def _capacity(self):
        return self.node.daemon.status().get("capacity") or {}

    async def _deleted_entries(self):
        capacity = await asyncio.to_thread(self._capacity)
        return sum(capacity.get("evicted_sessions", {}).values())

    async def play(self, history):
        deleted_before = await self._deleted_entries()
        dropped_before = self.node.dropped_packets()
        clients = Clients(self.node.client, self._servers, history)
        with contextlib.closing(Overload(self.node.client, history)) as overload:
            *_, most_entries = await asyncio.gather(
                clients.play(), overload.play(), self._kill_server(clients, history), self._watch(clients)
            )
        dropped = self.node.dropped_packets() - dropped_before
        deleted = await self._deleted_entries() - deleted_before
        victims = self.node.take_victims_of_the_kernel()
        broken = Counter(service for service, ports in clients.broken if ports not in victims)
        deleted_by_kernel = Counter(service for service, ports in clients.broken if ports in victims)
        broken_by_other_nodes = 0
        if not dropped:
            # A kernel deletes such entries only after it has dropped a packet, but then in every namespace
            # whose table is nearly full. With a kernel of its own, this node would have kept them.
            broken_by_other_nodes = deleted_by_kernel.total()
            deleted_by_kernel.clear()
        self._servers.reset()
        self.node.flush_conntrack()
        return Outcome(
            visits=clients.visits,
            not_served=clients.not_served,
            broken=broken,
            deleted_by_kernel=deleted_by_kernel,
            most_entries=most_entries,
            dropped_packets=dropped,
            deleted_entries=deleted,
            broken_by_other_nodes=broken_by_other_nodes,
        )

    async def _kill_server(self, clients, history):
        if history.death:
            await clients.sleep_until(history.death_time)
            self._servers.kill(history.death)

    async def _watch(self, clients):
        """Return the highest number of entries that the table has had."""
        counts = []
        for moment in range(int(END)):
            await clients.sleep_until(moment)
            counts.append(self.node.entries())
        return max(counts)

    def close(self):
        self._servers.close()


@contextlib.contextmanager
def small_table():
    """Shrink the conntrack table of the whole kernel for a while."""
    paths = [SETTINGS / "nf_conntrack_buckets", SETTINGS / "nf_conntrack_max"]
    before = [path.read_text() for path in paths]

    def write(texts):
        for path, text in zip(paths, texts, strict=True):
            path.write_text(text)

    # Only the first network namespace may write them. In a test kernel, that is the one of init.
    first_namespace = "" if os.environ.get("KEEPALIVE_BOOTED") else os.environ[OUTSIDE]
    run_in(first_namespace, lambda: write([str(TABLE_SIZE)] * 2))
    try:
        yield
    finally:
        run_in(first_namespace, lambda: write(before))


def compare(histories, directory, dataplane, *, pairs=1, program=None, report=lambda comparison: None):
    """Return a `Comparison` for each history. So many `pairs` of nodes play at a time."""
    with small_table(), contextlib.ExitStack() as stack:
        nodes = []
        for number in range(pairs):
            for name, command in (("ours", [program or installed_program()]), ("plain", PLAIN_DAEMON)):
                node = SharedNode(directory / f"{name}{number}", command, dataplane)
                stack.callback(node.close)
                node.daemon.start_and_wait()
                nodes.append(node)
        return asyncio.run(_play_all(list(histories), nodes, report))


async def _play_all(waiting, nodes, report):
    comparisons = []

    async def work(ours, plain, delay):
        await asyncio.sleep(delay)
        while waiting:
            history = waiting.pop(0)
            await asyncio.gather(ours.wait_ready(), plain.wait_ready())
            comparison = Comparison(history, *await asyncio.gather(ours.play(history), plain.play(history)))
            comparisons.append(comparison)
            report(comparison)

    with contextlib.ExitStack() as stack:
        sides = [stack.enter_context(contextlib.closing(Side(node))) for node in nodes]
        # The pairs begin one after the other, so that their busiest moments do not coincide.
        await asyncio.gather(*(work(sides[n], sides[n + 1], delay=n) for n in range(0, len(sides), 2)))
    return comparisons
