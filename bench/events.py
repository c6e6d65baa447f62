"""What the events of one service cost on a node with 200 and with 2,000 services, beside release 0.6.0.

    python bench/events.py [--services 200 2000] [--runs 3] [--parts costs clients checks memory]
    LIMIT=3000 CLOCK=real tests/kernel/boot python bench/events.py --dataplane ipvs --services 100

It needs root, the git history, and a machine with two idle processors. cloud_node.py describes the node.
Each part starts each program once, and repeats its events --runs times. A figure goes to standard error as
it comes. The table has the medians, and for lost clients the sums.

costs    CPU time of an idle node without checks, and of each event beyond that. The longest answer to a
         trivial request during such events stands for the longest turn of the event loop.
clients  Clients that are lost when a rack falls silent, and by `nft flush ruleset`.
checks   Clients that are lost in two minutes without a fault, and the entries of conntrack. It may not grow.
memory   The daemon's memory at the start, in the middle and at the end of --minutes of events.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import socket
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from cloud_node import PATIENCE, CloudNode, server_of
from isolated import isolate
from releases.installation import Installation

from keepalive_py.lab.daemons import installed_program
from keepalive_py.lab.waiting import eventually

RELEASE: Final = "6e4e183"
MAX_ADDED: Final = 20  # servers from DNS
EVENT_TIME: Final = 2.0  # s for the work that follows an event
FAULT_TIME: Final = 15.0  # s
CHECKS_TIME: Final = 120.0  # s for which the kernel usually keeps a closed connection
LOST: Final = "clients lost"

Figures = Iterator[tuple[str, float]]
Event = Callable[[CloudNode, int], None]


def change_weight(node: CloudNode, turn: int) -> None:
    node.daemon.override("weight", server_of(1, 1), "app-1", 2 + turn % 2)


def change_pool(node: CloudNode, turn: int) -> None:
    """Add one server. After MAX_ADDED of them, the additional ones leave."""
    node.publish((turn + 1) % (MAX_ADDED + 1))


def reload_one_service(node: CloudNode, turn: int) -> None:
    done = node.daemon.lines().count("Reload complete")
    node.weight = 2 + turn % 2
    node.write()
    node.daemon.reload()
    eventually(
        lambda: node.daemon.lines().count("Reload complete") > done,
        within=PATIENCE,
        every=0.2,
        what="a reload",
    )


EVENTS: Final[dict[str, Event]] = {
    "a weight": change_weight,
    "one server from DNS": change_pool,
    "a reload of one service": reload_one_service,
}


# The events of one run, and the seconds after each. A single small one would vanish in the routine work.
SERIES: Final[dict[Event, tuple[int, float]]] = {
    change_weight: (20, 0.2),
    change_pool: (6, 1.2),
    reload_one_service: (1, 1.0),
}


def play_events(node: CloudNode, turns: Mapping[Event, Iterator[int]]) -> None:
    for event, numbers in turns.items():
        event(node, next(numbers))
        time.sleep(EVENT_TIME)


def time_request(node: CloudNode) -> float:
    """Ask for a resource that does not exist, so that the answer itself takes no time."""
    began = time.monotonic()
    with socket.socket(socket.AF_UNIX) as control:
        control.connect(str(node.daemon.control))
        control.sendall(b"GET /v1/missing HTTP/1.0\r\nHost: localhost\r\n\r\n")
        control.recv(1)
    return time.monotonic() - began


def measure_costs(node: CloudNode, given: argparse.Namespace) -> Figures:
    node.hold_connections()
    node.wait_until_calm()
    shares = []
    for _ in range(max(1, round(given.idle / EVENT_TIME))):
        before = node.cpu_time()
        time.sleep(EVENT_TIME)
        shares.append((node.cpu_time() - before) / EVENT_TIME)
    yield "idle, % of a processor", 100 * statistics.mean(shares)
    # Without the busiest tenth: few events meet the work of each minute.
    usual_share = statistics.mean(sorted(shares, reverse=True)[len(shares) // 10 :])
    turns = {event: itertools.count() for event in EVENTS.values()}
    for title, event in EVENTS.items():
        count, pause = SERIES[event]
        for _ in range(given.runs):
            began = time.monotonic()
            before = node.cpu_time()
            for turn in itertools.islice(turns[event], count):
                event(node, turn)
                time.sleep(pause)
            node.wait_until_calm()
            cost = node.cpu_time() - before - usual_share * (time.monotonic() - began)
            yield f"{title}, ms of CPU time", 1000 * cost / count
    for _ in range(given.runs):
        longest = 0.0
        with ThreadPoolExecutor(1) as operator:
            events = operator.submit(play_events, node, turns)
            while not events.done():
                longest = max(longest, time_request(node))
                time.sleep(0.01)
            events.result()
        yield "longest answer, ms", 1000 * longest


def measure_clients(node: CloudNode, given: argparse.Namespace) -> Figures:
    # Only in the node's namespace: the checks of the release would fill the table, and spoil the rest.
    node.host.sysctl("net.netfilter.nf_conntrack_tcp_timeout_time_wait", 2)
    node.hold_connections()
    for _ in range(given.runs):
        node.wait_until_healthy()
        with node.silent_racks(3):
            before = node.cpu_time()
            yield f"{LOST} by a silent rack", node.count_lost_clients(FAULT_TIME)
            yield "a silent rack, ms of CPU time", 1000 * (node.cpu_time() - before)
    for _ in range(given.runs):
        node.wait_until_healthy()
        node.host.output(["nft", "flush ruleset"])
        yield f"{LOST} by a flush", node.count_lost_clients(FAULT_TIME)


def measure_checks(node: CloudNode, given: argparse.Namespace) -> Figures:
    node.hold_connections()
    yield f"{LOST} beside the checks", node.count_lost_clients(CHECKS_TIME)
    yield "entries of conntrack", int(node.host.output(["conntrack", "--count"]))
    yield "limit of conntrack", int(node.host.output(["sysctl", "-n", "net.netfilter.nf_conntrack_max"]))


def measure_memory(node: CloudNode, given: argparse.Namespace) -> Figures:
    node.host.sysctl("net.netfilter.nf_conntrack_tcp_timeout_time_wait", 2)
    node.hold_connections()
    turns = {event: itertools.count() for event in EVENTS.values()}
    yield "memory at the start, MB", node.memory()
    for title in ("memory in the middle, MB", "memory at the end, MB"):
        end = time.monotonic() + 60 * given.minutes / 2
        while time.monotonic() < end:
            play_events(node, turns)
        yield title, node.memory()


PARTS: Final = {
    "costs": measure_costs,
    "clients": measure_clients,
    "checks": measure_checks,
    "memory": measure_memory,
}


def measure(part: str, services: int, program: str, given: argparse.Namespace) -> Figures:
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        node = stack.enter_context(CloudNode(directory, services, has_checks=part != "costs"))
        node.start(program, given.dataplane)
        yield from PARTS[part](node, given)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--services", type=int, nargs="+", default=[200, 2000])
    parser.add_argument("--parts", choices=PARTS, nargs="+", default=["costs", "clients"])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--idle", type=float, default=60, help="seconds for which the idle node is measured")
    parser.add_argument("--minutes", type=float, default=30, help="of the part `memory`")
    parser.add_argument("--dataplane", choices=("nftables", "ipvs"), default="nftables")
    parser.add_argument("--alone", action="store_true", help="leave out the release")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        programs = {"keepalive-py": installed_program()}
        if not given.alone:
            programs["0.6.0"] = str(Installation(Path(directory), RELEASE).bin / "keepalive-py")
        print(f"| services | | {' | '.join(programs)} |\n|--:|---|{'--:|' * len(programs)}")
        for part, services in itertools.product(given.parts, given.services):
            rows: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
            for name, program in programs.items():
                for title, figure in measure(part, services, program, given):
                    load = os.getloadavg()[0]
                    print(f"{name}, {services}: {title}: {figure:,.1f} (load {load:.1f})", file=sys.stderr)
                    rows[title][name].append(figure)
            for title, row in rows.items():
                totals = [
                    sum(runs) if title.startswith(LOST) else statistics.median(runs) for runs in row.values()
                ]
                cells = " | ".join(f"{total:,.1f}" for total in totals)
                print(f"| {services:,} | {title} | {cells} |", flush=True)


if __name__ == "__main__":
    isolate()
    main()
