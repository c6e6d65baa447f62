"""The time of `keepalive-ctl --control PATH status`, against Python with the imports of any client.

    bench/ctl_start.py [--runs 3] [COMMAND...]

The daemon has ten servers, and its table in memory. In each run the two programs start alternately 15 times.
A figure is the median of the runs' medians. Exit status 1: a ratio is above its limit.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from isolated import isolate
from sites import wait_until

PROGRAMS = Path(sys.executable).parent
BASELINE = [sys.executable, "-c", "import argparse, json, http.client"]
ENVIRONMENT = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}  # an installed package has its byte code
STARTS = 15
LIMIT = 2.0
MEASURES = ("by the clock", "CPU time")


@contextmanager
def daemon() -> Iterator[Path]:
    """Return the path of its control socket."""
    with tempfile.TemporaryDirectory() as name:
        config, control, pid = (Path(name, file) for file in ("config", "control", "pid"))
        servers = "".join(f" real_server 192.0.2.{number} 80 {{\n weight 1\n }}\n" for number in range(1, 11))
        config.write_text(f"virtual_server 198.18.0.1 80 {{\n lvs_sched wrr\n protocol TCP\n{servers}}}\n")
        options = ["-nlGC", "--dataplane", "memory", "--control", control, "-f", config, "-p", pid]
        options += ["-c", Path(name, "checkers.pid")]
        with subprocess.Popen([PROGRAMS / "keepalive-py", *options], stderr=subprocess.DEVNULL) as process:
            try:
                wait_until(control.exists, "control socket")
                yield control
            finally:
                process.terminate()


def run(command: list[str]) -> tuple[float, float]:
    """Return the seconds of MEASURES."""
    began = time.monotonic()
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, env=ENVIRONMENT)
    _pid, status, usage = os.wait4(process.pid, 0)
    elapsed = time.monotonic() - began
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise SystemExit(f"{' '.join(command)} has exit status {process.returncode}")
    return elapsed, usage.ru_utime + usage.ru_stime


def measure(command: list[str]) -> dict[str, tuple[float, float]]:
    """Return the medians of the baseline and of the command, by measure."""
    starts = [(run(BASELINE), run(command)) for _ in range(STARTS)]
    return {
        name: (median(theirs[index] for theirs, _ in starts), median(ours[index] for _, ours in starts))
        for index, name in enumerate(MEASURES)
    }


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure a command of keepalive-ctl.")
    parser.add_argument("words", nargs="*", default=["status"], metavar="COMMAND")
    parser.add_argument("--runs", type=int, default=3)
    given = parser.parse_args()
    with daemon() as control:
        command = [str(PROGRAMS / "keepalive-ctl"), "--control", str(control), *given.words]
        run(command)  # the daemon loads its API at the first request
        results = [measure(command) for _ in range(given.runs)]
    exceeded = False
    print(f"| `{' '.join(given.words)}` | Python | keepalive-ctl | ratio |\n|---|--:|--:|--:|")
    for name in MEASURES:
        pairs = [result[name] for result in results]
        ratio = median(ours / theirs for theirs, ours in pairs)
        theirs, ours = (median(values) * 1000 for values in zip(*pairs, strict=True))
        note = f" (limit {LIMIT:g})" if ratio > LIMIT else ""
        exceeded = exceeded or ratio > LIMIT
        print(f"| {name} | {theirs:.0f} ms | {ours:.0f} ms | {ratio:.2f}{note} |")
    return int(exceeded)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
