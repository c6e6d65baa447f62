"""Compares an SNMP walk of the real servers with keepalived's, through Debian's snmpd.

    bench/snmp.py [--servers 1000] [--walks 3]

Each server has a TCP check every second. It prints the median CPU time that a walk adds to that of the
checks, and the longest pause of the checks. The programs run one after the other; the remarks of compare.py
about IPVS apply. Exit status 1: a figure is above its limit.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from compare import Daemon, Row, Server
from isolated import isolate

from keepalive_py.lab.waiting import eventually

REAL_SERVERS = ".1.3.6.1.4.1.9586.100.5.3.4"
MAX_PAUSE = 60.0  # ms
IDLE_TIME = 3.0  # s


def measure(daemon: Daemon, directory: Path, servers: int, walks: int) -> tuple[float, float, float, int]:
    """Return the CPU time of a walk, the longest pauses without and with walks in ms, and the values."""
    socket = f"unix:{directory}/agentx"
    (directory / "master.cfg").write_text(
        f"master agentx\nagentXSocket {socket}\nagentaddress udp:127.0.0.1:1161\nrocommunity test 127.0.0.1\n"
    )
    options = {"env": os.environ | {"MIBS": "", "SNMP_PERSISTENT_DIR": str(directory)}}

    def snmp(program: str, oid: str) -> bytes:
        words = [program, "-v2c", "-ctest", "-On", "-t20", "127.0.0.1:1161", oid]
        return daemon.spawn(
            words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, **options
        ).communicate()[0]

    daemon.command += ["-x", "-A", socket]
    daemon.configure("TCP", servers, 1.0)
    with contextlib.ExitStack() as stack:
        words = ["snmpd", "-f", "-Lf", "/dev/null", "-C", "-c", f"{directory}/master.cfg", "-I", "vacm_conf"]
        snmpd = daemon.spawn(words, **options)
        stack.callback(snmpd.wait)
        stack.callback(snmpd.terminate)
        eventually(lambda: snmp("snmpget", REAL_SERVERS), within=60, what="snmpd answers")
        server = stack.enter_context(contextlib.closing(Server("TCP", daemon, directory)))
        stack.enter_context(daemon.running())
        eventually(lambda: b"INTEGER" in snmp("snmpgetnext", REAL_SERVERS), within=60, what="the table")
        eventually(lambda: server.accepted > 2 * servers, within=60, what="the checks run")
        server.take_longest_pause()
        before = daemon.cpu()
        time.sleep(IDLE_TIME)
        idle_share, idle_pause = (daemon.cpu() - before) / IDLE_TIME, server.take_longest_pause()
        times = []
        for _ in range(walks):
            before, began = daemon.cpu(), time.monotonic()
            values = snmp("snmpbulkwalk", REAL_SERVERS).count(b"\n")
            times.append(daemon.cpu() - before - idle_share * (time.monotonic() - began))
        return statistics.median(times), idle_pause * 1000, server.take_longest_pause() * 1000, values


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare an SNMP walk with keepalived's.")
    parser.add_argument("--servers", type=int, default=1000)
    parser.add_argument("--walks", type=int, default=3)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        theirs, ours = (
            measure(Daemon(program, Path(name)), Path(name), arguments.servers, arguments.walks)
            for program in ("keepalived", "keepalive-py")
        )
    rows = [
        Row("CPU time of a walk", theirs[0], ours[0], "s", 3.0),
        Row("longest pause of the checks, no walk", theirs[1], ours[1], "ms"),
        Row("longest pause of the checks during walks", theirs[2], ours[2], "ms"),
        Row("values", theirs[3], ours[3], ""),
    ]
    print("| | keepalived | keepalive-py | ratio |\n|---|--:|--:|--:|", *rows, sep="\n")
    return int(rows[0].exceeds_limit or ours[2] > MAX_PAUSE)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
