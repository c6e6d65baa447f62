"""What redispatch costs the daemon for 10,000 healthy servers, beside the same node without it.

    python bench/observing.py [--seconds 60]

It needs root. 1,000 services have 10 servers each, without checks. Each server gets a client first, and then
200 connections a second go round the services. The exit status is 1 above 3 % of a processor or 10 MB.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import socket
import sys
import tempfile
import time
from ipaddress import IPv4Address
from pathlib import Path

from isolated import isolate
from lab.deaths import PORT, Pool
from lab.topology import VIP

SERVICES, SERVERS, RATE, FIRST_PORT = 1000, 10, 200, 10000


def configuration(line: str) -> str:
    blocks = [f"global_defs {{\n{line}\n}}"]
    for number in range(SERVICES):
        first = IPv4Address("10.8.0.1") + number * SERVERS
        blocks += [
            f"virtual_server {VIP[4]} {FIRST_PORT + number} {{",
            "protocol TCP\nlb_algo rr\nlb_kind NAT",
        ]
        blocks += [*(f"real_server {first + each} {PORT} {{\n}}" for each in range(SERVERS)), "}"]
    return "\n".join(blocks) + "\n"


def usage(pid: int) -> tuple[float, float]:
    """Return the seconds of processor time, and the resident megabytes."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    seconds = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return seconds, int(fields[21]) * os.sysconf("SC_PAGE_SIZE") / 1e6


def measure(line: str, seconds: int) -> tuple[float, float]:
    with tempfile.TemporaryDirectory() as home, contextlib.closing(Pool(Path(home), "nftables")) as pool:
        pool.hosts[0].ip("route add local 10.8.0.0/16 dev lo")
        pool.node.ip("route add 10.8.0.0/16 via 10.2.0.11")
        pool.run(configuration(line))

        def visit(pause: float) -> None:
            for port in range(FIRST_PORT, FIRST_PORT + SERVICES):
                socket.create_connection((VIP[4], port), 10).close()
                time.sleep(pause)

        for _ in range(SERVERS):
            pool.client.call(visit, 0)
        began, (before, _) = time.monotonic(), usage(pool.daemon.pid)
        while time.monotonic() < began + seconds:
            pool.client.call(visit, 1 / RATE)
        after, memory = usage(pool.daemon.pid)
        share = 100 * (after - before) / (time.monotonic() - began)
        print(f"{line or 'without':12}{share:6.1f} %{memory:8.1f} MB   problems: {list(pool.problems())}")
        return share, memory


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seconds", type=int, default=60)
    plain, observing = (measure(line, parser.parse_args().seconds) for line in ("", "redispatch"))
    share, memory = observing[0] - plain[0], observing[1] - plain[1]
    print(f"{'difference':12}{share:6.1f} %{memory:8.1f} MB")
    return int(share > 3 or memory > 10)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
