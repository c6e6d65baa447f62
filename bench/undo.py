"""How long three nodes take to undo a rollout that has removed a busy service, beside release 0.6.0.

    python bench/undo.py

It needs root, BIRD and etcd. `settle_time` has its default. The figures are medians.
"""

from __future__ import annotations

import argparse
import contextlib
import re
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from statistics import median

from isolated import isolate
from lab.rollouts.changes import SharedFile
from lab.rollouts.site import NO_DAMPING, Site
from releases.installation import Installation

from keepalive_py.config.blocks.cluster import Cluster

RELEASE = "6e4e183"
GOOD = SharedFile()
HARMFUL = replace(GOOD, services=GOOD.services[1:])


def measure(site: Site, command: str) -> float:
    """Return the seconds until the command has seen all nodes run the old text."""
    site.write(1, HARMFUL)
    put = ("cluster", "config", "put", "--at-once")
    result = site.ctl(1, *put)
    if word := re.search(r"--confirm (\S+)`", result.stderr):  # the last undo has paused the cluster
        result = site.ctl(1, *put, "--confirm", word[1])
    result.check_returncode()
    began = time.monotonic()
    site.ctl(1, "cluster", "config", *command.split()).check_returncode()
    seconds = time.monotonic() - began
    site.wait_served(GOOD)
    return seconds


def report(title: str, release: str, commands: list[str], runs: int) -> None:
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        programs = Installation(directory / "release", release).bin if release else None
        site = Site(directory, programs, NO_DAMPING, settle_time=Cluster().settle_time)
        stack.callback(site.close)
        site.start(GOOD)
        for command in commands:
            seconds = median(measure(site, command) for _ in range(runs))
            print(f"| {title} | `cluster config {command}` | {seconds:.1f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    runs = parser.parse_args().runs
    isolate()
    print("| | command | seconds |")
    print("|---|---|--:|")
    report("keepalive-py", "", ["undo"], runs)
    report("0.6.0", RELEASE, ["put --version 1", "put --version 1 --at-once"], runs)


if __name__ == "__main__":
    main()
