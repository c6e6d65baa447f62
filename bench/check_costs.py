"""The CPU time of each kind of check, for keepalived, keepalive-py, HAProxy and the floor in C.

    bench/check_costs.py [--rate 150] [--alone] [--engines] [--busy] [--windows 7] [--runs 1] [KIND...]

Each program makes `rate` checks a second, but at most 150 with TLS or scripts, in a site of its own (see
sites.py). They share one processor, so that a busy machine slows down all alike. With `--alone` they run one
after the other, and each pays for waking the processor. A figure is the median of windows of 2 s, and with
`--runs` the median of so many starts of all programs. KEEPALIVED in the environment names another keepalived.
Exit status 1: a ratio is above its limit.

`--engines` compares keepalive-py with itself under `--probe-engine epoll`, to show what io_uring saves.

`--busy` counts the checks that each program makes, of the `rate` that are due, while BUSY_LOOPS other
processes compute on its processor. The programs then run one after the other.
"""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from isolated import isolate
from sites import KINDS, MIX, POOL_SIZE, Site, wait_until, workshop

PROGRAMS = ("keepalived", "keepalive-py", "HAProxy", "floor")
INTERVAL = 2.0  # seconds
RATE = 150  # checks a second, as with 750 servers that are checked every 5 s
BUSY_LOOPS = 8
MIN_BUSY_RATIO = 0.9  # of keepalived's checks
LIMITS = {  # times keepalived
    "tcp": 0.85,
    "http": 0.85,
    "http-close": 0.9,
    "digest": 0.9,
    "json": 0.9,
    "regex": 1.1,
    "tls": 1.25,
    "dns": 1.0,
    "ping": 1.0,
    "script": 1.1,
    "script-user": 1.1,
    "mixed": 1.2,
}
HAPROXY_LIMITS = {"http": 1.0, "regex": 1.1}


class Cost(NamedTuple):
    windows: list[float]  # microseconds for a check
    memory: float

    def times(self, other: Cost) -> float:
        return median(a / b for a, b in zip(self.windows, other.windows, strict=True))


def measure(programs: list[str], kind: str, windows: int, tools: Path, rate: int) -> dict[str, Cost]:
    if kind.startswith(("tls", "script", "mixed")):
        rate = min(rate, RATE)
    count = POOL_SIZE * len(MIX) if kind == "mixed" else round(INTERVAL * rate)
    interval = count / rate
    with ExitStack() as stack:
        sites = [Site(program, tools, stack) for program in programs]
        for site in sites:
            site.start(kind, count, interval)
        wait_until(lambda: min(site.checks() for site in sites) > 2 * count, "second round")
        marks = [[(site.cpu(), site.checks()) for site in sites]]
        for _ in range(windows):
            time.sleep(interval)
            marks.append([(site.cpu(), site.checks()) for site in sites])
        costs = {}
        for site, own in zip(sites, zip(*marks, strict=True), strict=True):
            if site.removed():
                print(f"{site.program} has removed {site.removed()} healthy servers", file=sys.stderr)
            each = [(b[0] - a[0]) / max(1, b[1] - a[1]) * 1e6 for a, b in pairwise(own)]
            costs[site.program] = Cost(each, site.memory())
        return costs


def measure_runs(
    programs: list[str], kind: str, windows: int, tools: Path, *, alone: bool, runs: int, rate: int
) -> list[dict[str, Cost]]:
    results: list[dict[str, Cost]] = [{} for _ in range(runs)]
    for costs in results:
        for group in [[program] for program in programs] if alone else [programs]:
            costs.update(measure(group, kind, windows, tools, rate))
    return results


def ratio(results: list[dict[str, Cost]], program: str, other: str) -> float:
    return median(costs[program].times(costs[other]) for costs in results)


def compare(kinds: list[str], windows: int, *, alone: bool, runs: int = 1, rate: int = RATE) -> bool:
    """Print a table, and return whether a limit is exceeded."""
    exceeded = False
    print(f"| {'alone' if alone else 'together'} | {' | '.join(PROGRAMS)} | ours / HAProxy | MB |")
    print(f"|---|{'--:|' * 6}")
    with workshop() as tools:
        for kind in kinds:
            programs = [each for each in PROGRAMS if each != "HAProxy" or KINDS[kind].backend is not None]
            if kind in ("mixed", "json", "http-close"):
                programs.remove("floor")
            results = measure_runs(programs, kind, windows, tools, alone=alone, runs=runs, rate=rate)
            theirs = [median(costs["keepalived"].windows) for costs in results]
            ratios = {program: ratio(results, program, "keepalived") for program in programs}
            cells = [f"{ratios[program]:.2f}" if program in ratios else "–" for program in PROGRAMS[1:]]
            if not alone and ratios["keepalive-py"] > LIMITS.get(kind, float("inf")):
                exceeded = True
                cells[0] += f" (limit {LIMITS[kind]:g})"
            to_haproxy = ratio(results, "keepalive-py", "HAProxy") if "HAProxy" in programs else 0.0
            cells.append(f"{to_haproxy:.2f}" if to_haproxy else "–")
            if not alone and to_haproxy > HAPROXY_LIMITS.get(kind, float("inf")):
                exceeded = True
                cells[-1] += f" (limit {HAPROXY_LIMITS[kind]:g})"
            memory = " / ".join(
                f"{results[-1][program].memory:.0f}" for program in programs if program != "floor"
            )
            print(
                f"| {KINDS[kind].title} | {median(theirs):,.0f} µs | {' | '.join(cells)} | {memory} |",
                flush=True,
            )
    return exceeded


def compare_engines(kinds: list[str], windows: int, *, alone: bool, runs: int, rate: int) -> None:
    programs = ["epoll", "keepalive-py"]
    print("| check | epoll | io_uring | saved |\n|---|--:|--:|--:|")
    with workshop() as tools:
        for kind in kinds:
            results = measure_runs(programs, kind, windows, tools, alone=alone, runs=runs, rate=rate)
            times = [median(median(costs[each].windows) for costs in results) for each in programs]
            saved = 100 * (1 - ratio(results, "keepalive-py", "epoll"))
            print(
                f"| {KINDS[kind].title} | {times[0]:,.0f} µs | {times[1]:,.0f} µs | {saved:.0f} % |",
                flush=True,
            )


def checks_when_busy(program: str, kind: str, windows: int, tools: Path, rate: int) -> float:
    """Return the checks in a second."""
    count = POOL_SIZE * len(MIX) if kind == "mixed" else round(INTERVAL * rate)
    with ExitStack() as stack:
        site = Site(program, tools, stack)
        site.start(kind, count, count / rate)
        wait_until(lambda: site.checks() > count, "first round")
        for _ in range(BUSY_LOOPS):
            site.compute()
        time.sleep(INTERVAL)
        before, began = site.checks(), time.monotonic()
        time.sleep(windows * count / rate)
        return (site.checks() - before) / (time.monotonic() - began)


def compare_when_busy(kinds: list[str], windows: int, *, runs: int, rate: int) -> bool:
    """Print a table, and return whether a limit is missed."""
    ratios = []
    print(f"| checks a second, of {rate} | keepalived | keepalive-py | ratio |\n|---|--:|--:|--:|")
    with workshop() as tools:
        for kind in kinds:
            theirs, ours = (
                median(checks_when_busy(program, kind, windows, tools, rate) for _ in range(runs))
                for program in PROGRAMS[:2]
            )
            ratios.append(ours / theirs)
            print(f"| {KINDS[kind].title} | {theirs:.0f} | {ours:.0f} | {ratios[-1]:.2f} |", flush=True)
    return min(ratios) < MIN_BUSY_RATIO


if __name__ == "__main__":
    isolate()
    parser = argparse.ArgumentParser(description="Compare the CPU time of checks.")
    parser.add_argument("kinds", nargs="*", default=list(KINDS), metavar="KIND", help=", ".join(KINDS))
    parser.add_argument("--alone", action="store_true")
    parser.add_argument("--engines", action="store_true")
    parser.add_argument("--busy", action="store_true")
    parser.add_argument("--windows", type=int, default=7)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--rate", type=int, default=RATE)
    given = parser.parse_args()
    if given.engines:
        compare_engines(given.kinds, given.windows, alone=given.alone, runs=given.runs, rate=given.rate)
    elif given.busy:
        sys.exit(int(compare_when_busy(given.kinds, given.windows, runs=given.runs, rate=given.rate)))
    else:
        sys.exit(
            int(compare(given.kinds, given.windows, alone=given.alone, runs=given.runs, rate=given.rate))
        )
