"""Runs generated files with keepalived (KEEPALIVED) and keepalive-py, and prints the differences."""

from __future__ import annotations

import argparse
import gc
import importlib
import json
import os
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

from isolation import isolate

from keepalive_py.cli.start_check import MODULES
from lab.daemons import Keepalived
from lab.generated_files.comparison import differences
from lab.generated_files.files import generate, has_lvs
from lab.reloads.host_state import IPVS
from lab.reloads.network import ROOT

START_GAP = 0.55  # s between two files, each of which takes about as long on a processor


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m lab.generated_files", description=__doc__)
    parser.add_argument("count", type=int, help="number of files")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, nargs="+", help="only these")
    parser.add_argument("--only", choices=("vrrp", "lvs"), help="only files without or with virtual servers")
    parser.add_argument("--jobs", type=int, default=70, help="files at a time; with IPVS at most 4")
    parser.add_argument("--keep", type=Path, help="a directory for the file and the logs of each difference")
    return parser.parse_args()


def compare(seeds: list[int], jobs: int, keep: Path | None) -> Iterator[tuple[int, list[str]]]:
    """Yield the differences of each file. It runs in a fork, so the daemon is imported once."""
    is_old, waiting, running = Keepalived.version() < (2, 4), seeds[::-1], {}
    while waiting or running:
        if waiting and len(running) < jobs:
            seed, result = waiting.pop(), tempfile.TemporaryFile("w+")  # noqa: SIM115
            if not (pid := os.fork()):
                try:
                    found = differences(generate(seed, is_old), keep and keep / str(seed))
                except Exception:
                    found = [traceback.format_exc()]
                json.dump(found, result)
                result.flush()
                os._exit(0)
            running[pid] = seed, result
        time.sleep(START_GAP)
        for pid in [pid for pid in running if os.waitpid(pid, os.WNOHANG)[0]]:
            seed, result = running.pop(pid)
            with result:
                result.seek(0)
                yield seed, json.loads(result.read() or '["no result"]')


def report(seeds: list[int], jobs: int, keep: Path | None) -> bool:
    """Tell whether all files are equal."""
    different = []
    for seed, found in compare(seeds, jobs, keep):
        if found:
            different.append(seed)
            print("\n".join(f"seed {seed}: {text}" for text in found), flush=True)
    kind, version = "LVS" if has_lvs(seeds[0]) else "VRRP", ".".join(map(str, Keepalived.version()))
    print(f"{len(different)} of {len(seeds)} {kind} files differ from keepalived {version}")
    return not different


def main() -> int:
    given = arguments()
    seeds = given.seeds or range(given.first, given.first + given.count)
    vrrp = [seed for seed in seeds if not has_lvs(seed) and given.only != "lvs"]
    lvs = [seed for seed in seeds if has_lvs(seed) and given.only != "vrrp"]
    kernel = None
    if lvs and not IPVS.exists():
        command = [ROOT / "tests/kernel/boot", sys.executable, "-m", __package__, *sys.argv[1:], "--only=lvs"]
        kernel, lvs = subprocess.Popen(command, env={"LIMIT": str(300 + 60 * len(lvs)), **os.environ}), []
    results = []
    for some, jobs in ((vrrp, given.jobs), (lvs, min(given.jobs, 4))):
        if some:
            for module in MODULES:
                importlib.import_module(module)
            gc.freeze()
            results.append(report(some, jobs, given.keep))
    if kernel:
        results.append(kernel.wait() == 0)
    return int(not results or not all(results))


if __name__ == "__main__":
    isolate()
    sys.exit(main())
