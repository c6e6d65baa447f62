"""keepalive-py when many servers die, when it lacks CPU time, and on a very large node.

    bench/overload.py deaths [--dataplane nftables]   5,000 of 10,000 servers fall silent at once
    bench/overload.py starved                         250 of 5,000 do, with a third of the CPU time it needs
    bench/overload.py large                           the first round and the metrics of 100,000 servers

Each server has a check every 5 s, in a site as in sites.py. Exit status 1: a figure is above its limit.
"""

from __future__ import annotations

import argparse
import os
import signal
import socket
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path

from isolated import isolate
from sites import CPUCLOCK_SCHED, VICTIMS, Site, wait_until, workshop

from keepalive_py.client.blocking import Client

INTERVAL, TIMEOUT = 5.0, 3.0  # seconds
RETRY_DELAY = {"tcp": 1.0, "http": 3.0}


def report(name: str, value: float, unit: str, limit: float) -> bool:
    print(f"| {name} | {value:.3g} {unit} | at most {limit:.3g} |", flush=True)
    return value <= limit


def silence(site: Site, victims: int) -> float:
    """Return the seconds until the log has the removal of all victims."""
    began = time.monotonic()
    site.far.ip(f"route delete local {VICTIMS} dev lo")
    wait_until(lambda: site.removed("10.80.") >= victims, "removal of the victims")
    return time.monotonic() - began


def deaths(site: Site, given: argparse.Namespace) -> list[bool]:
    count = given.servers or 10_000
    site.start(given.kind, count, INTERVAL, victim_of=2, dataplane=given.dataplane)
    wait_until(lambda: site.checks() > 2 * count, "second round")
    allowed = INTERVAL + TIMEOUT + RETRY_DELAY[given.kind] + TIMEOUT
    return [
        report("the last removal", silence(site, count // 2), "s", allowed + 2),
        report("healthy servers that were removed", site.removed("10.64."), "", 0),
    ]


def brake(pid: int, share: float, done: threading.Event) -> None:
    """Stop a process whenever it has used more than its share of a processor.

    The slices are short, because the daemon discards the timeouts of checks during which it was stopped
    for long.
    """
    credit, then, used = 0.0, time.monotonic(), time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED)
    while not done.wait(0.001 if credit >= 0 else -credit / share):
        now, cpu = time.monotonic(), time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED)
        credit, then, used = min(0.02, credit + (now - then) * share - (cpu - used)), now, cpu
        os.kill(pid, signal.SIGSTOP if credit < 0 else signal.SIGCONT)
    os.kill(pid, signal.SIGCONT)


def starved(site: Site, given: argparse.Namespace) -> list[bool]:
    count = given.servers or 5000
    site.start(given.kind, count, INTERVAL, victim_of=20, dataplane=given.dataplane)
    wait_until(lambda: site.checks() > 2 * count, "second round")
    cpu = site.cpu()
    time.sleep(INTERVAL)
    done = threading.Event()
    thread = threading.Thread(target=brake, args=(site.process.pid, (site.cpu() - cpu) / INTERVAL / 3, done))
    thread.start()
    try:
        time.sleep(4 * INTERVAL)
        began, checks = time.monotonic(), site.checks()
        wait_until(lambda: site.checks() >= checks + count, "round")
        one_round = time.monotonic() - began
        problems = Client(str(site.control), 60).get("/v1/status")["problems"]
        seconds = silence(site, count // 20)
    finally:
        done.set()
        thread.join()
    waits = TIMEOUT + RETRY_DELAY[given.kind] + TIMEOUT
    print(f"A round takes {one_round:.1f} s, the timeouts and the retry {waits:g} s. Problems: {problems}")
    return [
        report(
            f"the last removal, after {seconds:.1f} s", seconds / (one_round + waits), "times their sum", 2.8
        ),
        report("healthy servers that were removed", site.removed("10.64."), "", 0),
        "checks_late" in str(problems),
    ]


def scrape(site: Site, path: str) -> tuple[float, float]:
    """Return the CPU time of a request, and the most memory that it has added."""
    status = Path(f"/proc/{site.process.pid}/status")
    status.with_name("clear_refs").write_text("5")  # the peak starts again

    def peak() -> float:
        return int(status.read_text().partition("VmHWM:")[2].split()[0]) * 1024 / 1e6

    cpu, memory = site.cpu(), peak()
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(site.control))
        client.sendall(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
        if b" 200 " not in client.recv(20):
            raise SystemExit(f"{path} was refused")
        while client.recv(1 << 20):
            pass
    return site.cpu() - cpu, peak() - memory


def large(site: Site, given: argparse.Namespace) -> list[bool]:
    count = given.servers or 100_000
    site.start(given.kind, count, INTERVAL, dataplane=given.dataplane)
    began = time.monotonic()
    wait_until(lambda: site.checks() >= count, "first round")
    results = [report("the end of the first round", time.monotonic() - began, "s", 20)]
    site.stop()
    site.start(given.kind, count, 864_000, dataplane=given.dataplane)  # so that the checks do not count
    wait_until(lambda: "Startup complete" in site.log.read_text(), "start")
    time.sleep(3)
    results.append(
        report("CPU time of a scrape without servers", scrape(site, "/metrics?servers=false")[0], "s", 0.5)
    )
    cpu, memory = scrape(site, "/metrics")
    return [
        *results,
        report(f"memory for a full scrape, which takes {cpu:.1f} s of CPU time", memory, "MB", 50),
    ]


def main() -> int:
    cases = {case.__name__: case for case in (deaths, starved, large)}
    parser = argparse.ArgumentParser(description="Measure keepalive-py under heavy load.")
    parser.add_argument("case", choices=cases)
    parser.add_argument("--dataplane", default="memory")
    parser.add_argument("--kind", choices=RETRY_DELAY, default="tcp", help="of the checks")
    parser.add_argument("--servers", type=int)
    given = parser.parse_args()
    with workshop() as tools, ExitStack() as stack:
        return int(not all(cases[given.case](Site("keepalive-py", tools, stack), given)))


if __name__ == "__main__":
    isolate()
    sys.exit(main())
