"""Compares what a node costs that has one VRRP instance: keepalived, release fefd33a, and this checkout.

    bench/footprint.py [--seconds 60] [--starts 9]

Needs root and the history of git. Each program runs as a master and as a backup, with an advert every second.
Figures are sums over the processes of a node. The start lasts until the node is BACKUP and has come to rest;
the programs start in turn, and the figure is the median.
Memory is read when only the master runs: then it shares its pages with no second node. The first figure is
that after a reload by signal, the second after `keepalive-ctl reload`, which loads the rest of the daemon.
It still shares the file of the interpreter with this program, which lowers its PSS by 1.5 MB.
Exit status 1: a figure is above its limit.
"""

from __future__ import annotations

import argparse
import compileall
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from isolated import isolate
from releases.installation import ROOT, Installation, source_of

from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually

RELEASE: Final = "fefd33a"
MAX_MEMORY, MAX_WHOLE_MEMORY = 46.0, 78.0  # MB
MAX_IDLE_RATIO: Final = 4.0  # to keepalived
MAX_START_RATIO: Final = 1.0  # to the release
SETTLE_TIME: Final = 9.0  # s until the second burst of gratuitous ARP is over
CONFIG: Final = """
vrrp_instance V {{
    interface eth0
    virtual_router_id 51
    priority {priority}
    virtual_ipaddress {{
        192.0.2.10/24
    }}
}}
"""


class Figures(NamedTuple):
    start: float  # ms
    master: float  # us/s
    backup: float
    memory: float  # MB
    whole_memory: float


class Node:
    def __init__(self, command: list[str], space: Namespace, directory: Path, priority: int) -> None:
        home = Path(tempfile.mkdtemp(dir=directory))
        (home / "conf").write_text(CONFIG.format(priority=priority))
        self.log, self.control = home / "log", home / "control"
        words = [word.replace("HOME", str(home)) for word in command]
        words += ["-nlGP", f"-f{home}/conf", f"-p{home}/p", f"-r{home}/r", f"-c{home}/c"]
        with self.log.open("w") as log:
            self.child = space.call(subprocess.Popen, words, stderr=log, stdout=log, start_new_session=True)

    def wait_for(self, text: str) -> None:
        eventually(lambda: text in self.log.read_text(), within=60, what=self.log.read_text)

    def read(self, pattern: str) -> list[str]:
        pids = (self.child.pid, *children(self.child.pid))
        return [file.read_text() for pid in pids for file in Path(f"/proc/{pid}").glob(pattern)]

    def cpu(self) -> float:
        """Return the seconds of all threads."""
        return sum(int(text.split()[0]) for text in self.read("task/*/schedstat")) / 1e9

    def memory(self) -> float:
        return sum(map(int, re.findall(r"\nPss: +(\d+)", "".join(self.read("smaps_rollup"))))) / 1024

    def stop(self) -> None:
        self.child.terminate()
        self.child.wait(60)


@contextmanager
def two_hosts() -> Iterator[tuple[Namespace, Namespace]]:
    with closing(Namespace("a")) as a, closing(Namespace("b")) as b:
        link(a, "eth0", b, "eth0")
        a.ip("addr add 192.0.2.1/24 dev eth0")
        b.ip("addr add 192.0.2.2/24 dev eth0")
        yield a, b


def start_time(command: list[str], directory: Path) -> float:
    with two_hosts() as spaces:
        node = Node(command, spaces[0], directory, 100)
        try:
            node.wait_for("Entering BACKUP")
            time.sleep(0.5)
            return node.cpu() * 1e3
        finally:
            node.stop()


def measure(command: list[str], directory: Path, seconds: float, start: float) -> Figures:
    with two_hosts() as spaces, ExitStack() as stack:
        master = Node(command, spaces[0], directory, 150)
        stack.callback(master.stop)
        master.wait_for("Entering MASTER")
        backup = Node(command, spaces[1], directory, 100)
        stack.callback(backup.stop)
        time.sleep(SETTLE_TIME)
        before = master.cpu(), backup.cpu()
        time.sleep(seconds)
        idle = [
            (node.cpu() - old) / seconds * 1e6 for node, old in zip((master, backup), before, strict=True)
        ]
        backup.stop()
        master.child.send_signal(signal.SIGHUP)
        master.wait_for("Reloading")
        time.sleep(2)
        small = master.memory()
        if master.control.exists():
            ctl = Path(command[0]).with_name("keepalive-ctl")
            subprocess.run([ctl, "--control", master.control, "reload"], check=True, capture_output=True)
            time.sleep(2)
        return Figures(start, idle[0], idle[1], small, master.memory())


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the cost of a node that only runs VRRP.")
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--starts", type=int, default=9)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        directory, commands = Path(name), [[os.environ.get("KEEPALIVED", "keepalived")]]
        for title, source in (("release", source_of(RELEASE)), ("checkout", ROOT)):
            installation = Installation(directory / title, RELEASE)
            if source is ROOT:
                installation.upgrade()
            compileall.compile_dir(source / "keepalive_py", quiet=1)
            commands.append([str(installation.bin / "keepalive-py"), "--control=HOME/control"])
        rounds = [[start_time(command, directory) for command in commands] for _ in range(arguments.starts)]
        theirs, release, ours = (
            measure(command, directory, arguments.seconds, statistics.median(times))
            for command, *times in zip(commands, *rounds, strict=True)
        )
    limits = Figures(
        MAX_START_RATIO * release.start,
        MAX_IDLE_RATIO * theirs.master,
        MAX_IDLE_RATIO * theirs.backup,
        MAX_MEMORY,
        MAX_WHOLE_MEMORY,
    )
    titles = (
        "CPU time of the start, ms",
        "idle master, us/s",
        "idle backup, us/s",
        "PSS, MB",
        "PSS after `keepalive-ctl reload`, MB",
    )
    print(f"| | keepalived | {RELEASE} | keepalive-py | limit |\n|---|--:|--:|--:|--:|")
    for title, *figures in zip(titles, theirs, release, ours, limits, strict=True):
        print(f"| {title} | {' | '.join(f'{each:.1f}' for each in figures)} |")
    return int(any(figure > limit for figure, limit in zip(ours, limits, strict=True)))


if __name__ == "__main__":
    isolate()
    sys.exit(main())
