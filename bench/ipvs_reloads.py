"""Compares the CPU time of a reload that changes one weight, with the table in IPVS.

    CLOCK=real tests/kernel/boot python bench/ipvs_reloads.py [--services 2000] [--keepalived PATH]

Each service has ten real servers, whose checks are so rare that they do not count. keepalived and
keepalive-py read the same file. Then each service gets a `name`, first in the main file and then in
keepalive_py.conf. A reload counts until the daemon is idle, so the comparison of the whole table is included.
The figures are the medians of three reloads, and the first reload, which has no earlier reading to build on.
Exit status 1: a ratio is above its limit.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from isolated import isolate

from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.namespace import Namespace, link

TABLE: Final = Path("/proc/net/ip_vs")
POOL_SIZE: Final = 10
RELOADS: Final = 3
MAX_RATIO: Final = 1.5
TIMEOUT: Final = 200.0  # s for a start or a reload
IDLE_SHARE: Final = 0.05  # of a processor, for one second
CPUCLOCK_SCHED: Final = 2  # linux/posix-timers.h
MAIN_FILE, SIDE_FILE = "keepalived.conf", "keepalive_py.conf"


def head_of(service: int) -> str:
    high, low = divmod(service, 250)
    return f"virtual_server 198.18.{high}.{low + 1} 80 {{\n"


def main_text(services: int, first_weight: int, *, has_names: bool) -> str:
    parts = []
    for service in range(services):
        high, low = divmod(service, 250)
        parts.append(head_of(service))
        if has_names:
            parts.append(f" name s{service}\n")
        parts.append(" delay_loop 86400\n lvs_sched wrr\n lvs_method NAT\n protocol TCP\n")
        for rack in range(POOL_SIZE):
            weight = first_weight if service == rack == 0 else 1
            parts.append(f" real_server 10.{64 + rack}.{high}.{low + 1} 80 {{\n")
            parts.append(f"  weight {weight}\n  TCP_CHECK {{\n   connect_timeout 5\n  }}\n }}\n")
        parts.append("}\n")
    return "".join(parts)


def side_text(services: int) -> str:
    return "".join(f"{head_of(service)} name s{service}\n}}\n" for service in range(services))


def wire(node: Namespace, servers: Namespace) -> None:
    """Give the node its virtual addresses and a route to the servers, so that it has no fault to examine."""
    link(node, "eth0", servers, "eth0")
    servers.ip("address add 10.3.0.2/24 dev eth0", "route add local 10.64.0.0/12 dev lo")
    node.ip("address add 10.3.0.1/24 dev eth0", "route add default via 10.3.0.2")
    node.ip("route add local 198.18.0.0/16 dev lo")
    node.sysctl("net.ipv4.ip_forward", 1)


class Daemon:
    """A running daemon with the files of `directory`, in a network namespace of its own."""

    def __init__(self, program: list[str], directory: Path) -> None:
        self._namespace = Namespace(directory.name)
        self._servers = Namespace(f"{directory.name}-servers")
        wire(self._namespace, self._servers)
        self._log = directory / "log"
        files = ["-f", directory / MAIN_FILE, "-p", directory / "pid", "-c", directory / "checkers.pid"]
        command = [*program, "-C", "-n", "-l", "-G", "--dont-release-ipvs", *map(str, files)]
        with self._log.open("w") as log:
            self._process = self._namespace.call(subprocess.Popen, command, stdout=log, stderr=log)

    def wait_for_weight(self, weight: int) -> None:
        """Wait until the kernel has this weight for the first server."""
        command = ["ipvsadm", "-Ln", "-t", "198.18.0.1:80"]
        deadline = time.monotonic() + TIMEOUT
        while self._process.poll() is None and time.monotonic() < deadline:
            listing = self._namespace.call(subprocess.run, command, capture_output=True, text=True).stdout
            if f"-> 10.64.0.1:80 Masq {weight} " in " ".join(listing.split()):
                return
            time.sleep(1)
        raise SystemExit(f"the weight has not become {weight}:\n{self._log.read_text()[-2000:]}")

    def cpu(self) -> float:
        pids = [self._process.pid, *children(self._process.pid)]
        return sum(time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED) for pid in pids)

    def cpu_when_idle(self) -> float:
        latest = self.cpu()
        while True:
            before = latest
            time.sleep(1)
            latest = self.cpu()
            if latest - before < IDLE_SHARE:
                return latest

    def reload(self, weight: int) -> float:
        """Return the CPU time of a reload that leads to this weight."""
        before = self.cpu()
        self._process.send_signal(signal.SIGHUP)
        self.wait_for_weight(weight)
        return self.cpu_when_idle() - before

    def close(self) -> None:
        self._process.terminate()
        self._process.wait(TIMEOUT)
        self._namespace.close()
        self._servers.close()


def measure(program: list[str], services: int, *, names_in: str = "") -> list[float]:
    """Return the CPU time of each reload. `names_in` is the file that has the names, if any."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        has_names = names_in == MAIN_FILE
        (directory / MAIN_FILE).write_text(main_text(services, 1, has_names=has_names))
        if names_in == SIDE_FILE:
            (directory / SIDE_FILE).write_text(side_text(services))
        daemon = Daemon(program, directory)
        try:
            daemon.wait_for_weight(1)
            daemon.cpu_when_idle()
            costs = []
            for weight in range(2, 2 + RELOADS):
                (directory / MAIN_FILE).write_text(main_text(services, weight, has_names=has_names))
                costs.append(daemon.reload(weight))
            return costs
        finally:
            daemon.close()


def report(name: str, costs: list[float], reference: list[float]) -> bool:
    """Print two rows, and return whether both are within the limit."""
    rows = {
        f"median of {RELOADS}": (statistics.median(costs), statistics.median(reference)),
        "first reload": (costs[0], reference[0]),
    }
    for row, (cost, other) in rows.items():
        print(f"| {name}, {row} | {cost:.2f} s | {other:.2f} s | {cost / other:.2f} |", flush=True)
    return all(cost <= MAX_RATIO * other for cost, other in rows.values())


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the CPU time of reloads on IPVS.")
    parser.add_argument("--services", type=int, default=2000)
    parser.add_argument("--keepalived", default=os.environ.get("KEEPALIVED", "keepalived"), metavar="PATH")
    arguments = parser.parse_args()
    if not TABLE.exists():
        print(
            f"no IPVS here; run: CLOCK=real tests/kernel/boot {sys.executable} {sys.argv[0]}", file=sys.stderr
        )
        return 2
    services = arguments.services
    version = subprocess.run([arguments.keepalived, "-v"], capture_output=True, text=True).stderr.split()[1]
    ours = [sys.executable, "-m", "keepalive_py", "--dataplane", "ipvs", "--control", "none"]
    ours += ["--reconcile-interval", "86400"]  # a routine reading would count for one of the reloads
    print(f"| {services:,} services | CPU time | against | ratio (limit {MAX_RATIO}) |\n|---|--:|--:|--:|")
    theirs = measure([arguments.keepalived], services)
    is_fast = report(f"against keepalived {version}", measure(ours, services), theirs)
    in_main = measure(ours, services, names_in=MAIN_FILE)
    in_side = measure(ours, services, names_in=SIDE_FILE)
    is_alike = report(f"{SIDE_FILE} against the main file", in_side, in_main)
    return 0 if is_fast and is_alike else 1


if __name__ == "__main__":
    isolate()
    sys.exit(main())
