"""A PYTHON_CHECK that requests a page with aiohttp, beside keepalived's MISC_CHECK with an equal script.

    bench/python_checks.py [--windows 7]

Each program runs on one processor, in a site of its own (see sites.py), and pays for all its processes. Ours
checks 1,000 servers every 2 s with one worker; keepalived checks 2, because a script takes so long. Exit
status 1: the ratio or the memory of a further worker is above its limit, or the checks are not on time.
"""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from isolated import isolate
from sites import FIRST_PORT, KINDS, Site, descendants, wait_until, workshop

from keepalive_py.client.blocking import Client

INTERVAL = 2.0  # seconds
SERVERS, SCRIPT_SERVERS = 1000, 2
MAX_WORKER_MEMORY = 34  # MB
FURTHER_WORKERS = 4
MAX_RATIO = 1 / 20
MAX_MEAN_INTERVAL = 1.05 * INTERVAL  # an interval begins at the end of a run
FUNCTION = """
import aiohttp

async def get(endpoint):
    async with aiohttp.request("GET", f"http://{endpoint}/small") as reply:
        await reply.read()
        return reply.status == 200

async def check(target):
    return await get(target.endpoint)

if __name__ == "__main__":
    import asyncio, sys
    sys.exit(0 if asyncio.run(get(sys.argv[1])) else 1)
"""


class Figures(NamedTuple):
    cost: float  # seconds of CPU time for a check
    interval: float  # mean seconds between the checks of a server
    memory: float
    processes: int
    removed: int


def measure(site: Site, block: str, servers: int, windows: int) -> Figures:
    site.start("http", servers, INTERVAL, block=block)
    wait_until(lambda: site.checks() > 2 * servers, "second round")
    cpu, checks, began = site.cpu(), site.checks(), time.monotonic()
    time.sleep(windows * INTERVAL)
    cpu, checks, seconds = site.cpu() - cpu, site.checks() - checks, time.monotonic() - began
    processes = len(descendants(site.process.pid))
    return Figures(cpu / checks, seconds * servers / checks, site.memory(), processes, site.removed())


def count_others(site: Site) -> int:
    """Return the runs that have not passed."""
    probes = Client(str(site.control)).get("/v1/snapshot")["probes"]
    return probes["failed"] + probes["unknown"]


def measure_worker(tools: Path, stack: ExitStack) -> float:
    """Return the megabytes that each further function with aiohttp takes."""
    totals = []
    for count in (1, 1 + FURTHER_WORKERS):
        files = [tools / f"check{number}.py" for number in range(count)]
        for file in files:
            file.write_text(FUNCTION)
        site = Site("keepalive-py", tools, stack)
        blocks = "\n".join(f"PYTHON_CHECK {{\n call {file}:check\n }}" for file in files)
        totals.append(measure(site, blocks, 10, 2).memory)
        site.stop()
    return (totals[1] - totals[0]) / FURTHER_WORKERS


def compare(windows: int) -> bool:
    """Print a table, and return whether a limit is exceeded."""
    with workshop() as tools, ExitStack() as stack:
        file, port = tools / "check.py", FIRST_PORT + KINDS["http"].port
        file.write_text(f"#!{sys.executable}{FUNCTION}")
        file.chmod(0o755)
        site = Site("keepalived", tools, stack)
        theirs = measure(
            site, f'MISC_CHECK {{\n misc_path "{file} NUMBER:{port}"\n }}', SCRIPT_SERVERS, windows
        )
        site.stop()
        site = Site("keepalive-py", tools, stack)
        ours = measure(
            site, f"PYTHON_CHECK {{\n call {file}:check\n connect_timeout 3\n }}", SERVERS, windows
        )
        others = count_others(site)
        site.stop()
        worker = measure_worker(tools, stack)
    ratio = ours.cost / theirs.cost
    print("| a request with aiohttp | keepalived, MISC_CHECK | keepalive-py, PYTHON_CHECK |\n|---|--:|--:|")
    print(f"| CPU time of a check | {theirs.cost * 1000:.0f} ms | {ours.cost * 1000:.2f} ms |")
    print(f"| ratio | | 1/{1 / ratio:.0f} |")
    print(f"| servers at `delay_loop {INTERVAL:g}` | {SCRIPT_SERVERS} | {SERVERS:,} |")
    print(f"| mean interval | | {ours.interval:.3f} s |\n| runs that did not pass | | {others} |")
    print(f"| workers | | {ours.processes - 1} |\n| memory, with the daemon | | {ours.memory:.0f} MB |")
    print(f"| memory of a further worker | | {worker:.0f} MB |")
    is_costly = ratio > MAX_RATIO or worker > MAX_WORKER_MEMORY
    return is_costly or ours.interval > MAX_MEAN_INTERVAL or bool(others or theirs.removed)


if __name__ == "__main__":
    isolate()
    parser = argparse.ArgumentParser(description="Compare PYTHON_CHECK with a script in Python.")
    parser.add_argument("--windows", type=int, default=7, help="of 2 s")
    sys.exit(int(compare(parser.parse_args().windows)))
