"""Compares keepalive-py with keepalived: the same files, the same servers, in one run.

    bench/compare.py [--servers 10000] [--windows 7] [--reloads 1000]

It prints the tables of check_costs.py, with the programs together and alone, and that of python_checks.py.
The last table has the longest pause of the checks during a reload, and with `--reloads` the growth of the
memory (PSS); there the programs run alternately. interfaces.py has the times of starts and reloads.

It runs the keepalived of PATH, or the one that KEEPALIVED names. With 2.2.7 and 10,000 real servers it takes
minutes, because its reloads do.

Where the kernel has IPVS (as root in `CLOCK=real tests/kernel/boot`) both use it.
Elsewhere keepalive-py keeps its table
in memory, and cc(1) builds bench/ipvs_standin.c, which answers keepalived instead of IPVS. `--real-time`
gives all processes real-time priority, for a busy machine. Exit status 1: a ratio is above its limit.

A kernel in user mode maps each page by itself: for 100,000 real servers raise vm.max_map_count on its host.
"""

from __future__ import annotations

import argparse
import contextlib
import mmap
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import check_costs
from isolated import isolate
from sites import KEEPALIVED

from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.namespace import Namespace

HERE = Path(__file__).resolve().parent
IPVS = Path("/proc/net/ip_vs")
PORTS = {"keepalived": 28080, "keepalive-py": 28081}
RATE = 1000  # checks a second
POOL_SIZE = 10  # real servers of a virtual server
TIMEOUT = 600.0  # seconds for a start or reload
IDLE_CPU = 0.01  # seconds of CPU time in half a second of an idle daemon
CPUCLOCK_SCHED = 2  # linux/posix-timers.h
CHECKS = {
    "TCP": "TCP_CHECK {\n  connect_timeout 5\n }",
    "HTTP": "HTTP_GET {\n  url {\n   path /health\n   status_code 200-299\n  }\n  connect_timeout 5\n }",
}


@dataclass(frozen=True, slots=True)
class Row:
    """One line of the table. `limit`: the greatest ratio to keepalived that is accepted."""

    name: str
    theirs: float
    ours: float
    unit: str
    limit: float | None = None

    @property
    def ratio(self) -> float:
        return self.ours / self.theirs if self.theirs else float("inf")

    @property
    def exceeds_limit(self) -> bool:
        return self.limit is not None and self.ratio > self.limit

    def __str__(self) -> str:
        note = f" (limit {self.limit:g})" if self.exceeds_limit else ""
        theirs, ours = (f"{float(f'{value:.3g}'):,g} {self.unit}" for value in (self.theirs, self.ours))
        return f"| {self.name} | {theirs} | {ours} | {self.ratio:.2f}{note} |"


class Server:
    """bench/acceptor.py in a process of its own."""

    def __init__(self, kind: str, daemon: Daemon, directory: Path) -> None:
        port = PORTS[daemon.name]
        counts = directory / f"counts-{port}"
        counts.write_bytes(bytes(16))
        with counts.open("r+b") as file:
            self._counts = memoryview(mmap.mmap(file.fileno(), 16)).cast("Q")
        command = [sys.executable, str(HERE / "acceptor.py"), kind.lower(), str(port), str(counts)]
        self._process = daemon.spawn(command)

    @property
    def accepted(self) -> int:
        if self._process.poll() is not None:
            raise SystemExit("acceptor.py has ended: is its port in use?")
        return self._counts[0]

    def take_longest_pause(self) -> float:
        """Return the longest time between two connections since the last call, in seconds."""
        nanoseconds, self._counts[1] = self._counts[1], 0
        return nanoseconds / 1e9

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


class Daemon:
    """keepalived, keepalive-py or HAProxy. Without `config` it gets its file from `configure`."""

    def __init__(self, name: str, directory: Path, config: Path | None = None, *options: str) -> None:
        self.name = name
        self.spawn: Callable[..., subprocess.Popen[bytes]] = subprocess.Popen
        if IPVS.exists():  # two programs cannot share a table
            self.spawn = partial(Namespace(name).call, subprocess.Popen)
        self._config = config or directory / f"{name}.conf"
        self._log = directory / f"{name}.log"
        self._environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", "TMPDIR": str(directory)}
        files = ["-p", str(directory / f"{name}.pid"), "-c", str(directory / f"{name}-checkers.pid")]
        self.command = [KEEPALIVED]
        if name == "keepalive-py":
            dataplane = "ipvs" if IPVS.exists() else "memory"
            self.command = [
                sys.executable,
                "-m",
                "keepalive_py",
                "--control",
                "none",
                "--dataplane",
                dataplane,
                "--dump-dir",
                str(directory),
            ]
        elif name == "HAProxy":
            self.command = ["haproxy"]
        elif not IPVS.exists():
            self._environment["LD_PRELOAD"] = build_standin(directory)
        self.command += ["-f", str(self._config), *options]
        self._arguments = ["-db"] if name == "HAProxy" else ["-C", "-n", "-l", "-G", *files]

    def configure(self, kind: str, servers: int, interval: float, weight: int = 1) -> None:
        """Write a uniform file, in which the last real server has `weight`."""
        port, last = PORTS[self.name], servers - 1
        parts = ["global_defs {\n script_user root\n}\n"]
        for number in range(servers):
            high, middle, low = number >> 16, number >> 8 & 255, number & 255
            if number % POOL_SIZE == 0:
                parts.append(
                    "}\n" * (number > 0) + f"virtual_server 198.{18 + high}.{middle}.{low} {port} {{\n"
                )
                parts.append(f" delay_loop {interval:g}\n lb_algo rr\n lb_kind NAT\n protocol TCP\n")
            parts.append(f" real_server 127.{1 + high}.{middle}.{low} {port} {{\n")
            parts.append(f"  weight {weight if number == last else 1}\n  {CHECKS[kind]}\n }}\n")
        self._config.write_text("".join(parts) + "}\n")

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with self._log.open("w") as log:
            command = self.command + self._arguments
            self._process = self.spawn(command, stdout=log, stderr=log, env=self._environment)
        try:
            if self.name != "HAProxy":
                self.wait_for("Startup complete")
            yield
        finally:
            self._process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(60)
            self._process.kill()
            self._process.wait()

    def wait_for(self, text: str, offset: int = 0) -> None:
        """Wait until `text` is in the log behind `offset`."""
        deadline = time.monotonic() + TIMEOUT
        with self._log.open() as log:
            log.seek(offset)
            tail = ""
            while text not in tail:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    status, lines = self._process.returncode, self._log.read_text()[-2000:]
                    raise SystemExit(f"{self.name}: no `{text}`, exit status {status}:\n{lines}")
                time.sleep(0.002)
                tail = tail[-len(text) :] + log.read()

    def send(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def reload(self) -> float:
        """Send SIGHUP and return the seconds until the changed weight is applied."""
        offset, began = self._log.stat().st_size, time.monotonic()
        self.send(signal.SIGHUP)
        self.wait_for("Changing weight", offset)
        return time.monotonic() - began

    def _pids(self) -> list[int]:
        return [self._process.pid, *children(self._process.pid)]

    def cpu(self) -> float:
        """Return the seconds of CPU time of all processes, from the clock of clock_getcpuclockid(3)."""
        seconds = 0.0
        for pid in self._pids():
            with contextlib.suppress(OSError):  # a script that has just ended
                seconds += time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED)
        return seconds

    def cpu_when_idle(self) -> float:
        before = self.cpu()
        while True:
            time.sleep(0.5)
            now = self.cpu()
            if now - before < IDLE_CPU:
                return now
            before = now

    def memory(self) -> float:
        """Return megabytes; shared pages count in parts (PSS)."""
        rollups = [Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in self._pids()]
        return sum(int(text.partition("\nPss:")[2].split()[0]) for text in rollups) * 1024 / 1e6


def build_standin(directory: Path) -> str:
    library = directory / "ipvs_standin.so"
    if not library.exists():
        command = ["cc", "-shared", "-fPIC", "-O2", "-o", str(library), str(HERE / "ipvs_standin.c")]
        subprocess.run(command, check=True)
    return str(library)


# Measurements. `pair`: keepalived and keepalive-py.

Pair = tuple[Daemon, Daemon]


def measure_pause(pair: Pair, servers: int, directory: Path) -> Iterator[Row]:
    """Check RATE servers a second, and reload meanwhile."""
    pauses = []
    for daemon in pair:
        daemon.configure("TCP", servers, servers / RATE)
        with contextlib.closing(Server("TCP", daemon, directory)) as acceptor, daemon.running():
            while acceptor.accepted < servers:
                time.sleep(0.1)
            daemon.configure("TCP", servers, servers / RATE, weight=2)
            acceptor.take_longest_pause()
            daemon.reload()
            enough = acceptor.accepted + 2 * RATE  # a pause counts when it is over
            while acceptor.accepted < enough:
                time.sleep(0.1)
            pauses.append(acceptor.take_longest_pause() * 1000)
    yield Row(f"longest pause of the checks in a reload, {servers:,} servers", *pauses, "ms", 1.0)


def measure_growth(pair: Pair, servers: int, reloads: int) -> Iterator[Row]:
    """Reload again and again, and read the memory on the way."""
    counts = sorted({max(1, reloads // part) for part in (10, 2, 1)})
    results: tuple[list[float], list[float]] = ([], [])
    for daemon, values in zip(pair, results, strict=True):
        daemon.configure("TCP", servers, 86400.0)
        with daemon.running():
            for number in range(1, reloads + 1):
                daemon.configure("TCP", servers, 86400.0, weight=1 + number)
                daemon.reload()
                if number in counts:
                    daemon.cpu_when_idle()
                    values.append(daemon.memory())
    for count, theirs, ours in zip(counts, *results, strict=True):
        yield Row(f"{servers:,} servers: memory after {count:,} reloads", theirs, ours, "MB")


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare keepalive-py with keepalived.")
    parser.add_argument("--servers", type=int, default=10_000)
    parser.add_argument("--windows", type=int, default=7, help="of 2 s for each kind of check; 0: no checks")
    parser.add_argument("--reloads", type=int, default=0, help="measure the memory over so many reloads")
    parser.add_argument("--real-time", action="store_true", help="run before all else (SCHED_RR)")
    arguments = parser.parse_args()
    if shutil.which(KEEPALIVED) is None:
        print("keepalived is not installed", file=sys.stderr)
        return 2
    if arguments.real_time:
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
    exceeded = False
    for alone in (False, True) if arguments.windows else ():
        exceeded |= check_costs.compare(list(check_costs.KINDS), arguments.windows, alone=alone)
        print()
    if arguments.windows:
        import python_checks  # late, because an older release runs this module for last_release.py

        exceeded |= python_checks.compare(arguments.windows)
        print()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        pair = Daemon("keepalived", directory), Daemon("keepalive-py", directory)
        rows = list(measure_pause(pair, arguments.servers, directory))
        if arguments.reloads:
            rows += measure_growth(pair, arguments.servers, arguments.reloads)
        print("| | keepalived | keepalive-py | ratio |\n|---|--:|--:|--:|", *rows, sep="\n")
        exceeded = exceeded or any(row.exceeds_limit for row in rows)
    return int(exceeded)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
