"""How many new connections fail when one of two servers dies, beside keepalived and HAProxy.

    python bench/deaths.py                                             # nftables and HAProxy
    LIMIT=3000 tests/kernel/boot python bench/deaths.py --dataplane ipvs --rates 1 20 100
    tests/kernel/boot python bench/deaths.py --dataplane ipvs --rates 20 --methods DR TUN --programs ours

It needs root. Checks run every 5 s. The fault comes at a random moment between two of them, and clients go on
for --seconds, each with a timeout of 4 s. Only connections that begin after the fault count. One is delayed
if it connects after 0.5 s or more. The exit status is 1 if keepalive-py misses a limit: with NAT and FNAT no
failure, and from 20 a second 99 % of the delayed within 1.3 s; with DR and TUN the ejection within 0.5 s.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from isolated import isolate
from lab.daemons import Keepalived
from lab.deaths import CHECK_PORT, PORT, Pool
from lab.topology import VIP

from keepalive_py.lab.waiting import eventually

FAULTS = ("crash", "silent", "hidden")  # the last refuses clients, and passes its check
HAPROXY = f"""defaults
    timeout connect 1s
    timeout client 9s
    timeout server 9s
    retries 3
    option redispatch 1
    default-server check port {CHECK_PORT} inter 5s fall 2 observe layer4 error-limit 3 on-error mark-down
listen web
    bind {VIP[4]}:{PORT}
    server rs1 10.2.0.11:{PORT}
    server rs2 10.2.0.12:{PORT}
"""


def start(program: str, pool: Pool, home: Path, stack: contextlib.ExitStack) -> None:
    if program == "haproxy":
        (home / "haproxy.cfg").write_text(HAPROXY)
        command = ["haproxy", "-q", "-db", "-f", str(home / "haproxy.cfg")]
        stack.callback(stack.enter_context(pool.node.call(subprocess.Popen, command)).kill)
    elif program == "keepalived":
        peer = Keepalived(pool.node, home)
        peer.config.write_text(pool.text())
        peer.start()
        stack.callback(peer.stop)
    else:
        pool.run(pool.text("redispatch"))
    eventually(lambda: {pool.ask(), pool.ask()} == {"rs1", "rs2"}, within=60, what="the service")


def measure(chosen: argparse.Namespace, program: str, method: str, rate: int, fault: str) -> tuple[str, bool]:
    """Return a row, and whether it is within the limits."""
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        pool = stack.enter_context(contextlib.closing(Pool(home, chosen.dataplane, method)))
        start(program, pool, home, stack)
        with pool.traffic(rate, timeout=4) as results:
            time.sleep(random.uniform(2, 7))
            since = pool.fail(pool.hosts[1], fault)
            time.sleep(chosen.seconds)
    after = [each for each in results if each.began > since]
    failed = [each for each in after if each.has_failed]
    delayed = sorted(
        (each for each in after if not each.has_failed and each.took > 0.5), key=lambda each: each.took
    )
    slow = delayed[len(delayed) * 99 // 100].took if delayed else 0.0
    # The server was out before its next turn after the last connection that it has spoilt.
    out = max((each.began - since + 2 / rate for each in failed + delayed), default=0.0)
    is_good = out <= 0.5 if method in ("DR", "TUN") else not failed and (rate < 20 or slow <= 1.3)
    row = f"{program:11}{method:7}{rate:5} {fault:8}{len(after):7}{len(failed):8}{len(delayed):9}"
    errors = " ".join(sorted({each.answer or "closed" for each in failed}))
    return f"{row}{slow:8.2f} s{out:9.2f} s  {errors}", is_good or program != "ours"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--dataplane", choices=["nftables", "ipvs"], default="nftables")
    parser.add_argument("--programs", nargs="+", choices=["ours", "keepalived", "haproxy"])
    parser.add_argument("--methods", nargs="+", choices=["NAT", "FNAT", "DR", "TUN"], default=["NAT", "FNAT"])
    parser.add_argument("--faults", nargs="+", choices=[*FAULTS, "rejects", "bars clients"], default=FAULTS)
    parser.add_argument("--rates", nargs="+", type=int, default=[1, 20, 1000])
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument("--jobs", type=int, default=1, help="cases at a time")
    chosen = parser.parse_args()
    programs = chosen.programs or ["ours", "haproxy", *["keepalived"] * (chosen.dataplane == "ipvs")]
    cases = itertools.product(programs, chosen.methods, chosen.rates, chosen.faults)
    wanted = [case for case in cases if case[0] == "ours" or case[1] == "NAT"]
    print("program    method  rate fault     begun  failed  delayed  their 99 %  out within")
    status = 0
    with ThreadPoolExecutor(chosen.jobs) as threads:
        for row, is_good in threads.map(lambda case: measure(chosen, *case), wanted):
            print(row, "" if is_good else "ABOVE THE LIMIT", flush=True)
            status |= not is_good
    return status


if __name__ == "__main__":
    isolate()
    sys.exit(main())
