"""Compares the start and the memory of a large node with those of release 22a717cd.

    bench/large_nodes.py [--servers 10000 100000] [--kind http] [--interval 20]

No two servers have the same lines: each has its own path, or with TCP its own timeout. Both daemons start
together on one processor, each in a site as in sites.py, and save their health. CPU time and memory (PSS) are
read when the log has the first success of every server, and health was saved. That round is spread over
`--interval`, and no second one begins meanwhile. Needs the history of git.
Exit status 1: a ratio is above its limit.
"""

from __future__ import annotations

import argparse
import compileall
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from isolated import isolate
from releases.installation import ROOT, source_of
from sites import Site, get, workshop

RELEASE: Final = "22a717cd"
MAX_RATIO: Final = 1.15
TIMEOUT: Final = 900.0  # seconds
BLOCKS: Final = {
    "http": get("HTTP_GET", "/health/INDEX", "status_code 200"),
    "tcp": "TCP_CHECK {\n connect_timeout 3.INDEX\n }",
}


class Figures(NamedTuple):
    cpu: float  # seconds
    memory: float  # MB


def measure(tools: Path, kind: str, count: int, interval: float) -> list[Figures]:
    """Return the figures of the release and of this checkout."""
    with ExitStack() as stack:
        sites = [Site("keepalive-py", tools, stack) for _ in range(2)]
        block = f"warmup {interval:g}\n {BLOCKS[kind]}"
        for site, source in zip(sites, (source_of(RELEASE), ROOT), strict=True):
            compileall.compile_dir(source / "keepalive_py", quiet=1)
            site.start(kind, count, TIMEOUT, block=block, source=source, saves_health=True)
        figures: dict[Site, Figures] = {}
        deadline = time.monotonic() + TIMEOUT
        while waiting := [site for site in sites if site not in figures]:
            for site in waiting:
                if site.checks() < count or not (site.directory / "state/health.json").exists():
                    continue
                if site.removed():
                    raise SystemExit("healthy servers were removed: the machine is too busy")
                if site.log.read_bytes().count(b" succe") >= count:
                    figures[site] = Figures(site.cpu(), site.memory())
            if time.monotonic() > deadline:
                raise SystemExit(f"no first round within {TIMEOUT:g} s")
            time.sleep(0.1)
        return [figures[site] for site in sites]


def report(title: str, release: float, ours: float) -> bool:
    print(f"| {title} | {release:.3g} | {ours:.3g} | {ours / release:.2f} |", flush=True)
    return ours <= MAX_RATIO * release


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the start and the memory of a large node.")
    parser.add_argument("--servers", type=int, nargs=2, default=[10_000, 100_000])
    parser.add_argument("--kind", choices=BLOCKS, default="http")
    parser.add_argument("--interval", type=float, default=20)
    given = parser.parse_args()
    print(f"| | {RELEASE} | keepalive-py | ratio |\n|---|--:|--:|--:|")
    results, memory = [], []
    with workshop() as tools:
        for count in given.servers:
            release, ours = measure(tools, given.kind, count, given.interval)
            results.append(report(f"{count:,} servers: CPU time, s", release.cpu, ours.cpu))
            report(f"{count:,} servers: memory, MB", release.memory, ours.memory)
            memory.append((release.memory, ours.memory))
    further = given.servers[1] - given.servers[0]
    slopes = [(large - small) / further * 1000 for small, large in zip(*memory, strict=True)]
    results.append(report("memory for each further server, kB", *slopes))
    return int(not all(results))


if __name__ == "__main__":
    isolate()
    sys.exit(main())
