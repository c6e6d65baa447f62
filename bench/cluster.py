"""Measures one etcd with many nodes and registered real servers, all simulated on this machine.

    bench/cluster.py [--nodes 100] [--servers 100000]

Each simulated node publishes its state, renews its lease and watches all keys over a connection of its own.
One of them also applies the keys as the daemon does. It needs `etcd` and `etcdctl`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import structlog
from isolated import isolate

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from lab.etcd import Etcd  # noqa: E402

from keepalive_py.cluster.etcd import EtcdClient, _decode, _encode  # noqa: E402
from keepalive_py.cluster.gateway import Gateway  # noqa: E402
from keepalive_py.cluster.membership import PREFIX  # noqa: E402
from keepalive_py.cluster.overrides import OVERRIDES  # noqa: E402
from keepalive_py.cluster.presence import Presence  # noqa: E402
from keepalive_py.cluster.registrations import SERVERS, Registrations  # noqa: E402
from keepalive_py.config.blocks.cluster import Cluster  # noqa: E402
from keepalive_py.system.state_directory import StateDirectory  # noqa: E402

TICK = 0.001  # seconds
BATCH = 100  # keys in a transaction; etcd takes 128
CHANGES = 20
OVERRIDE = json.dumps({"action": "drain", "by": "anna", "reason": "new kernel", "created_at": 1700000000.123})


class SimulatedNode:
    """Watches all keys, and counts the bytes of the messages."""

    def __init__(self, block: Cluster, number: int) -> None:
        self.gateway = Gateway(block)
        self.client = EtcdClient(self.gateway, f"{PREFIX}{block.name}/")
        self.is_watching = asyncio.Event()
        self.seen = asyncio.Queue[int]()  # one entry for each override
        self.bytes = 0
        status = {"version": "1.0", "digest": "0" * 16, "servers": 100000, "down": [], "number": number}

        async def describe() -> dict[str, Any]:
            return status

        self.presence = Presence(self.client, f"lvs{number}", describe)

    async def watch(self, revision: int) -> None:
        body = {"create_request": {"key": _encode(self.client.prefix), "range_end": _encode(PREFIX + "~"),
                                   "start_revision": revision}}  # fmt: skip
        async for message in self.gateway.stream("watch", body):
            self.is_watching.set()
            for event in message["result"].get("events", ()):
                if _decode(event["kv"]["key"]).startswith(f"{self.client.prefix}{OVERRIDES}"):
                    self.bytes += len(json.dumps(message))
                    self.seen.put_nowait(1)


async def register(client: EtcdClient, count: int) -> None:
    """Write the keys of all servers."""
    names = [f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}:80" for n in range(count)]
    for start in range(0, count, BATCH):
        puts = [
            {"request_put": client._put(f"{SERVERS}web{start // 1000}/{name}", '{"weight": 1}', "0")}
            for name in names[start : start + BATCH]
        ]
        await client.gateway.call("kv/txn", {"success": puts})


async def longest_pause(work: Any) -> tuple[float, float]:
    """Return the CPU time of `work` and the longest time in which it held the event loop, in seconds."""
    task, started, last, longest = asyncio.ensure_future(work), time.process_time(), time.perf_counter(), 0.0
    while not task.done():
        await asyncio.sleep(TICK)
        now = time.perf_counter()
        last, longest = now, max(longest, now - last - TICK)
    await task
    return time.process_time() - started, longest


async def measure(etcd: Etcd, directory: Path, nodes: int, servers: int) -> None:
    block = Cluster(name="bench", endpoints=tuple(etcd.urls))
    first, *others = [SimulatedNode(block, number) for number in range(nodes)]
    started = time.perf_counter()
    await register(first.client, servers)
    print(f"{servers} servers registered in {time.perf_counter() - started:.1f} s")
    size = sum(file.stat().st_size for file in etcd.data(0).rglob("db"))
    print(f"database of etcd: {size / 1e6:.0f} MB")

    started = time.perf_counter()
    snapshot = await first.client.read()
    print(f"a node reads {len(snapshot.items)} keys in {time.perf_counter() - started:.1f} s", end=", ")
    took, pause = await longest_pause(first.client.read())
    print(f"with {took:.1f} s of CPU time and pauses up to {pause * 1000:.0f} ms")
    registrations = Registrations(StateDirectory(str(directory)), AsyncMock(return_value={}))
    items = {name.removeprefix(SERVERS): item for name, item in snapshot.items.items()}
    took, pause = await longest_pause(registrations.update(items, is_complete=True))
    print(f"and applies them with {took:.1f} s of CPU time and pauses up to {pause * 1000:.0f} ms")

    everyone = [first, *others]
    tasks = [asyncio.create_task(node.presence.run()) for node in everyone]
    await asyncio.sleep(5)
    revision = (await first.client.read("nodes/")).revision
    tasks += [asyncio.create_task(node.watch(revision + 1)) for node in everyone]
    await asyncio.gather(*(node.is_watching.wait() for node in everyone))
    before = [node.bytes for node in everyone]
    delays = []
    for number in range(CHANGES):
        started = time.perf_counter()
        await first.client.put(f"overrides/10.0.0.{number}:80", OVERRIDE)
        await asyncio.gather(*(node.seen.get() for node in everyone))
        delays.append((time.perf_counter() - started) * 1000)
    size = sum(node.bytes - old for node, old in zip(everyone, before, strict=True)) / CHANGES
    print(
        f"an override reaches all {nodes} nodes in {statistics.median(delays):.0f} ms "
        f"(at most {max(delays):.0f} ms), {size / nodes:.0f} bytes for each node"
    )
    cpu, started = cpu_time(etcd), time.perf_counter()
    await asyncio.sleep(10)
    share = (cpu_time(etcd) - cpu) / (time.perf_counter() - started)
    print(f"without changes etcd uses {share * 100:.1f} % of a processor")
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await asyncio.gather(*(node.gateway.close() for node in everyone))


def cpu_time(etcd: Etcd) -> float:
    """Return the CPU time of the first member in seconds."""
    fields = Path(f"/proc/{etcd.pid(0)}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--servers", type=int, default=100000)
    args = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with tempfile.TemporaryDirectory() as name:
        etcd = Etcd(Path(name))
        etcd.start()
        try:
            etcd.wait_ready()
            asyncio.run(measure(etcd, Path(name), args.nodes, args.servers))
        finally:
            etcd.stop()


if __name__ == "__main__":
    isolate()
    main()
