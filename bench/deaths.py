"""How many new connections fail when servers die or stall, beside keepalived and HAProxy.

    python bench/deaths.py                                             # nftables and HAProxy
    python bench/deaths.py --rates 20 --methods ECMP                   # two nodes with replication
    python bench/deaths.py --pools                                     # stalls, racks and hosts
    LIMIT=3000 CLOCK=real tests/kernel/boot python bench/deaths.py --dataplane ipvs --rates 1 20 100
    CLOCK=real tests/kernel/boot python bench/deaths.py --dataplane ipvs --rates 20 \
        --methods DR TUN --programs ours

It needs root. Checks run every 5 s. The fault comes at a random moment between two of them, and clients go on
for --seconds, each with a timeout of 4 s. Only connections that begin after the fault count. One is delayed
if it connects after 0.5 s or more. The exit status is 1 if keepalive-py misses a limit: with NAT and FNAT no
failure, and from 20 a second 99 % of the delayed within 1.3 s; with DR and TUN the ejection within 0.5 s.
With --pools the timeout is 5 s, all connections count, and the limit is what HAProxy loses.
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
from lab.deaths import CHECK_PORT, PORT, EcmpPool, Pool
from lab.pool_histories import real
from lab.pool_histories.history import Fault, History, address_of
from lab.topology import VIP

from keepalive_py.lab.waiting import eventually

FAULTS = ("crash", "silent", "hidden")  # the last refuses clients, and passes its check
DEFAULTS = """defaults
    timeout connect 1s
    timeout client 9s
    timeout server 9s
    retries 3
    option redispatch 1
    balance roundrobin
"""
HAPROXY = f"""{DEFAULTS}
    default-server check port {CHECK_PORT} inter 5s fall 2 observe layer4 error-limit 3 on-error mark-down
listen web
    bind {VIP[4]}:{PORT}
    server rs1 10.2.0.11:{PORT}
    server rs2 10.2.0.12:{PORT}
"""


def rack(dead: range, count: int, fault: str, rate: int = 20, ports: int = 1) -> History:
    return History(tuple(range(count)), rate, 18, (Fault(6, 99, fault, tuple(dead)),), ports=ports)


STALLS = tuple(Fault(at, 1.5, "stall", (0,)) for at in (2, 14, 31))
RESTARTS = tuple(Fault(at + n, 1, "crash", (n,)) for at in (6, 15, 24) for n in range(3))
POOLS = {
    "1 of 2 stalls three times, at 70 % load": History((0, 1), 140, 54, STALLS, capacity=100),
    "2 of 3 crash": rack(range(2), 3, "crash"),
    "2 of 3 fall silent": rack(range(2), 3, "silent"),
    "6 of 10 fall silent": rack(range(6), 10, "silent"),
    "3 restart in turn, three times": History((0, 1, 2), 50, 29, RESTARTS),
    "a host with 200 ports falls silent": rack(range(1), 2, "silent", 200, ports=200),
    "the first 8 of 20 fall silent": rack(range(8), 20, "silent", 5),
    "the last 8 of 20 fall silent": rack(range(12, 20), 20, "silent", 5),
    "the first 8 of 20 crash": rack(range(8), 20, "crash"),
}


def start_haproxy(text: str, pool: Pool, home: Path, stack: contextlib.ExitStack) -> None:
    (home / "haproxy.cfg").write_text(text)
    command = ["haproxy", "-q", "-db", "-n", "2000", "-f", str(home / "haproxy.cfg")]
    stack.callback(stack.enter_context(pool.node.call(subprocess.Popen, command)).kill)


def play_haproxy(history: History) -> int:
    """Without `on-error mark-down`, with which a stall overloads the pool."""
    lines = [DEFAULTS, "default-server check inter 5s observe layer4"]
    for port in range(PORT, PORT + history.ports):
        lines += [f"listen web{port}", f"bind {VIP[4]}:{port}"]
        lines += [f"server rs{each} {address_of(each)}:{port}" for each in history.order]
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        farm = stack.enter_context(contextlib.closing(real.Farm(home, "nftables", history)))
        start_haproxy("\n".join(lines) + "\n", farm, home, stack)
        return farm.play()


def compare_pools(chosen: argparse.Namespace) -> int:
    print(f"{'servers':42}  begun  failed: redispatch  without  haproxy")
    status = 0
    with ThreadPoolExecutor(chosen.jobs) as threads:
        for title, history in POOLS.items():
            runs = [threads.submit(real.play, history, word, chosen.dataplane) for word in ("redispatch", "")]
            on, off, peer = (run.result() for run in (*runs, threads.submit(play_haproxy, history)))
            row = f"{title:42}{len(history.arrivals()):7}{on:20}{off:9}{peer:9}"
            print(row, "ABOVE THE LIMIT" * (on > peer), flush=True)
            status |= on > peer
    return status


def start(program: str, pool: Pool, home: Path, stack: contextlib.ExitStack) -> None:
    if program == "haproxy":
        start_haproxy(HAPROXY, pool, home, stack)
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
        pool = EcmpPool(home, chosen.dataplane) if method == "ECMP" else Pool(home, chosen.dataplane, method)
        stack.callback(pool.close)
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
    parser.add_argument(
        "--methods", nargs="+", choices=["NAT", "FNAT", "DR", "TUN", "ECMP"], default=["NAT", "FNAT"]
    )
    parser.add_argument("--faults", nargs="+", choices=[*FAULTS, "rejects", "denies clients"], default=FAULTS)
    parser.add_argument("--rates", nargs="+", type=int, default=[1, 20, 1000])
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument("--jobs", type=int, default=1, help="cases at a time")
    parser.add_argument("--pools", action="store_true", help="play the faults of larger pools instead")
    chosen = parser.parse_args()
    if chosen.pools:
        return compare_pools(chosen)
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
