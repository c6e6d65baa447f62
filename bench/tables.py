"""Compares keepalive_py with ipvsadm: writing 1,000 services with 10 real servers each to the kernel.

    CLOCK=real tests/kernel/boot python bench/tables.py [SERVICES [SERVERS [ROUNDS]]]

Run inside the kernel that tests/kernel/boot starts (it makes network namespaces). Every figure is the best
of ROUNDS. Both programs alternate, because times on a busy machine vary from minute to minute.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

from isolated import isolate

from keepalive_py.dataplane.ipvs import IpvsDataplane
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.steps import AddDestination, AddService, DeleteService, EditDestination, Step
from keepalive_py.plan.table import Destination, Service, ServiceEntry, ServiceKey, Table

TABLE = Path("/proc/net/ip_vs")
MAX_RATIO = 0.1  # to the time of ipvsadm -R


def build_table(services: int, servers: int) -> Table:
    table: Table = {}
    for number in range(services):
        high, low = divmod(number, 250)
        where = Endpoint(ip_address(f"192.0.{high}.{low + 1}"), 80)
        key = ServiceKey(Family.INET, Protocol.TCP, where)
        ends = [Endpoint(ip_address(f"10.{high}.{low}.{i + 1}"), 80) for i in range(servers)]
        table[key] = ServiceEntry(Service(key, "wrr"), {end: Destination(end, weight=1) for end in ends})
    return table


def additions(table: Table) -> list[Step]:
    steps: list[Step] = []
    for key, entry in table.items():
        steps.append(AddService(entry.service))
        steps += [AddDestination(key, each) for each in entry.destinations.values()]
    return steps


def reweighted(table: Table, weight: int) -> list[Step]:
    return [
        EditDestination(key, replace(each, weight=weight))
        for key, entry in table.items()
        for each in entry.destinations.values()
    ]


def as_ipvsadm(table: Table) -> str:
    lines = []
    for key, entry in table.items():
        lines.append(f"-A -t {key.endpoint} -s {entry.service.scheduler}")
        lines += [
            f"-a -t {key.endpoint} -r {end} -m -w {each.weight}" for end, each in entry.destinations.items()
        ]
    return "\n".join(lines) + "\n"


def ipvsadm(namespace: str, *arguments: str, stdin: str = "") -> None:
    """Run ipvsadm from a thread in the namespace, which is faster than `ip netns exec`."""
    command = ["ipvsadm", *arguments]
    run_in(
        namespace, lambda: subprocess.run(command, input=stdin, text=True, capture_output=True, check=True)
    )


async def timed(work: Callable[[], Awaitable[object]]) -> float:
    start = time.perf_counter()
    await work()
    return time.perf_counter() - start


async def longest_delay(work: Callable[[], Awaitable[object]]) -> float:
    """Return the longest time that another task had to wait during `work`."""
    longest, latest = 0.0, time.perf_counter()

    async def other_task() -> None:
        nonlocal longest, latest
        while True:
            await asyncio.sleep(0)
            now = time.perf_counter()
            longest, latest = max(longest, now - latest), now

    task = asyncio.create_task(other_task())
    await asyncio.sleep(0)
    await work()
    await asyncio.sleep(0)
    task.cancel()
    return longest


class Measurements:
    """The best time of each operation."""

    def __init__(self) -> None:
        self.best: dict[str, float] = {}

    def add(self, name: str, seconds: float) -> None:
        self.best[name] = min(seconds, self.best.get(name, seconds))


async def ipvsadm_round(namespace: str, table: Table, measurements: Measurements) -> None:
    text = as_ipvsadm(table)
    measurements.add(
        "ipvsadm -R", await timed(lambda: asyncio.to_thread(ipvsadm, namespace, "-R", stdin=text))
    )
    measurements.add("ipvsadm -Sn", await timed(lambda: asyncio.to_thread(ipvsadm, namespace, "-Sn")))
    dataplane = IpvsDataplane(namespace=namespace)
    await dataplane.open()
    assert await dataplane.read() == table, "ipvsadm has written another table"
    await dataplane.close()


async def our_round(namespace: str, table: Table, measurements: Measurements) -> None:
    dataplane = IpvsDataplane(namespace=namespace)
    await dataplane.open()
    steps = additions(table)
    measurements.add("add all", await timed(lambda: dataplane.apply(steps)))
    measurements.add("read back", await timed(dataplane.read))
    assert await dataplane.read() == table, "keepalive_py has written another table"
    measurements.add("counters", await timed(dataplane.counters))
    every, one = reweighted(table, 5), reweighted(table, 6)[:1]
    measurements.add("edit every weight", await timed(lambda: dataplane.apply(every)))
    measurements.add("edit one weight", await timed(lambda: dataplane.apply(one)))
    measurements.add("add all, all there", await timed(lambda: dataplane.apply(steps)))
    measurements.add(
        "delete all", await timed(lambda: dataplane.apply([DeleteService(key) for key in table]))
    )
    await dataplane.close()


async def waiting_round(namespace: str, table: Table, measurements: Measurements) -> None:
    dataplane = IpvsDataplane(namespace=namespace)
    await dataplane.open()
    steps = additions(table)
    measurements.add("longest delay, adding", await longest_delay(lambda: dataplane.apply(steps)))
    measurements.add("longest delay, reading", await longest_delay(dataplane.read))
    measurements.add("flush", await timed(dataplane.flush))
    await dataplane.close()


@contextlib.contextmanager
def new_namespace() -> Iterator[str]:
    """Create a namespace for one measurement. The kernel keeps deleted servers for two minutes and searches
    them at every addition, so a second measurement in the same namespace would be slower."""
    name = f"bench-{os.getpid()}"
    subprocess.run(["ip", "netns", "add", name], check=True)
    try:
        # Without loopback the kernel takes no address for a unicast address.
        subprocess.run(["ip", "-n", name, "link", "set", "lo", "up"], check=True)
        yield name
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


def report(measurements: Measurements, services: int, servers: int) -> float:
    print(f"{services} services x {servers} real servers, best of each, ms")
    for name, seconds in measurements.best.items():
        print(f"  {name:24}{seconds * 1000:10.2f}")
    ratio = measurements.best["add all"] / measurements.best["ipvsadm -R"]
    print(f"add all / ipvsadm -R: {ratio:.3f} (goal {MAX_RATIO})")
    print(f"read back / ipvsadm -Sn: {measurements.best['read back'] / measurements.best['ipvsadm -Sn']:.3f}")
    return ratio


ROUNDS = (ipvsadm_round, our_round, waiting_round)


def main(services: int = 1000, servers: int = 10, rounds: int = 3) -> int:
    if not TABLE.exists():
        print(
            f"no IPVS here; run: CLOCK=real tests/kernel/boot {sys.executable} bench/tables.py",
            file=sys.stderr,
        )
        return 2
    measurements, table = Measurements(), build_table(services, servers)
    for _ in range(rounds):
        for measure in ROUNDS:
            with new_namespace() as name:
                asyncio.run(measure(name, table, measurements))
    return 0 if report(measurements, services, servers) <= MAX_RATIO else 1


if __name__ == "__main__":
    isolate()
    sys.exit(main(*map(int, sys.argv[1:])))
