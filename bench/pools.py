"""What a failure and a reload of one weight cost in a pool of 4,000 servers, beside an earlier commit.

    python bench/pools.py [COMMIT]

It needs the git history. Both versions run in turn in the test kit, so the figures are the processor time of
the daemon without that of a kernel. Each is a median. The exit status is 1 if a ratio is above its limit.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
import time
from ipaddress import IPv4Address
from pathlib import Path
from statistics import median

from isolated import isolate

from keepalive_py.testing import Failed, Reason, VirtualClock, run_daemon

ROOT = Path(__file__).resolve().parents[1]
SERVERS, ROUNDS = 4000, 5
MAX_RATIO = 1.3


def configuration(weight: int) -> str:
    blocks = "".join(
        f"real_server {IPv4Address('10.0.0.1') + number} 80 {{\nweight {1 if number else weight}\n"
        "TCP_CHECK {\nretry 0\n}\n}\n"
        for number in range(SERVERS)
    )
    lines = "protocol TCP\nlb_algo wrr\nlb_kind NAT\ndelay_loop 3000\n"
    return f"virtual_server 192.0.2.1 80 {{\n{lines}{blocks}}}\n"


async def measure() -> None:
    clock, failures, reloads = VirtualClock(), [], []
    async with run_daemon(configuration(1), sockets=False, clock=clock) as lb:
        for checker in list(lb.balancer.services[0].checkers())[1:41]:
            began = time.process_time()
            lb.balancer.on_check_result(checker, Failed(Reason.REFUSED), clock.now, clock.now)
            await lb.wait_synced()
            failures.append(time.process_time() - began)
        for text in map(configuration, range(2, 7)):
            began = time.process_time()
            assert await lb.reload(text)
            reloads.append(time.process_time() - began)
        (weights,) = (await lb.table()).values()
        assert (len(weights), weights["10.0.0.1:80"]) == (SERVERS - 40, 6)
    clock.close()
    print(median(failures), median(reloads))


def run(directory: str) -> list[float]:
    command, variables = [sys.executable, __file__, "--measure"], os.environ | {"PYTHONPATH": directory}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
    return [1000 * float(word) for word in done.stdout.splitlines()[-1].split()]


def main(commit: str = "22a717cd") -> int:
    with tempfile.TemporaryDirectory() as former:
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit, "keepalive_py"])
        subprocess.run(["tar", "-x", "-C", former], input=archive, check=True)
        rounds = [(run(former), run(str(ROOT))) for _ in range(ROUNDS)]
    status = 0
    for index, name in enumerate(("a failure", "a reload of one weight")):
        before, now = (median(each[side][index] for each in rounds) for side in (0, 1))
        print(f"{name:24}{commit} {before:7.1f} ms   now {now:7.1f} ms   ratio {now / before:.2f}")
        status |= now > MAX_RATIO * before
    return status


if __name__ == "__main__":
    isolate()
    sys.exit(asyncio.run(measure()) if sys.argv[1:] == ["--measure"] else main(*sys.argv[1:]))
