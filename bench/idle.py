"""The share of a processor that an idle node takes, with all processes of the daemon.

    python bench/idle.py [--seconds 30] [--parts plain redispatch guide] [--release 22a717c]

It needs root. Each node has one service with FULLNAT on the nftables dataplane, four servers with a TCP check
every 5 s, and no clients. `redispatch` adds that keyword. `guide` is the first of three nodes as in
docs/first-cluster.md, with `redispatch`, TOA, BIRD, session replication and etcd. The time of BIRD and etcd
is not counted. All parts run at the same time, and each figure is the median of three windows of `--seconds`.
`--release` runs that commit of the git history. The exit status is 1 if a share is above its limit.
"""

from __future__ import annotations

import argparse
import socket
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final

from isolated import isolate
from lab.monitored_cluster import MonitoredCluster
from lab.rollouts.changes import NODES, SERVERS, Service, SharedFile
from releases.installation import Installation
from sites import CPUCLOCK_SCHED, descendants

from keepalive_py.lab.daemons import KeepalivePy, installed_program
from keepalive_py.lab.namespace import Namespace, link

LIMITS: Final = {"plain": 0.7, "redispatch": 2.0, "guide": 3.2}  # % of a processor
SETTLE_TIME: Final = 40.0  # s; the trial of the first shared file is over by then
WINDOWS: Final = 3
VIP: Final = "192.0.2.10"
POOL: Final = (*((address, 80) for address in SERVERS), (SERVERS[0], 8080))
SERVICE: Final = (
    f"""virtual_server {VIP} 80 {{
lvs_sched wrr
lvs_method FNAT
laddr_group_name local
protocol TCP
delay_loop 5
"""
    + "".join(f"real_server {address} {port} {{\nTCP_CHECK {{\n}}\n}}\n" for address, port in POOL)
    + "}\n"
)
GUIDE_SETTINGS: Final = """global_defs {
lvs_move_flows
redispatch
require_default_route
}
toa {
insert {
}
}
"""


class GuideCluster(MonitoredCluster):
    def text_of(self, file: SharedFile) -> str:
        local = "".join(f"@node{node} 10.200.{node}.1-10.200.{node}.15\n" for node in NODES)
        announcer = f"bgp_announcer {{\nprefix 192.0.2.0/24\nrule any\n{self._announcer_text()}}}\n"
        group = f"local_address_group local {{\n{local}}}\n"
        return GUIDE_SETTINGS + group + announcer + self._replication() + SERVICE


def start_guide(program: Path, directory: Path, stack: ExitStack) -> KeepalivePy:
    cluster = stack.enter_context(closing(GuideCluster(directory, has_vrrp=False)))
    cluster._programs = program.parent
    cluster.start(SharedFile(services=(Service(VIP),)))
    return cluster.daemons[1]


def start_alone(settings: str, program: Path, directory: Path, stack: ExitStack) -> KeepalivePy:
    node, servers = (stack.enter_context(closing(Namespace(name))) for name in ("node", "servers"))
    link(node, "eth0", servers, "eth0")
    node.ip("address add 10.3.0.1/24 dev eth0", f"address add {VIP}/32 dev lo")
    node.sysctl("net.ipv4.ip_forward", 1)
    servers.ip(
        *(f"address add {address}/24 dev eth0" for address in SERVERS), "route add default via 10.3.0.1"
    )
    for endpoint in POOL:  # the backlog takes the connections of all checks
        stack.enter_context(servers.call(socket.create_server, endpoint, backlog=4096))
    options = ("-G", "--dataplane", "nftables", "--state-directory", str(directory / "state"))
    daemon = KeepalivePy(node, directory, options=options)
    daemon.program = str(program)
    daemon.config.write_text(
        f"global_defs {{\n{settings}\n}}\nlocal_address_group local {{\n10.200.1.1\n}}\n{SERVICE}"
    )
    daemon.start_and_wait()
    stack.callback(daemon.kill)
    return daemon


def start(part: str, program: Path, stack: ExitStack) -> KeepalivePy:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    if part == "guide":
        return start_guide(program, directory, stack)
    return start_alone("redispatch" if part == "redispatch" else "", program, directory, stack)


def cpu_time(daemon: KeepalivePy) -> float:
    return sum(time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED) for pid in descendants(daemon.pid))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=LIMITS, default=list(LIMITS))
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--release")
    given = parser.parse_args()
    with ExitStack() as stack:
        program = Path(installed_program())
        if given.release:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            program = Installation(home, given.release).bin / "keepalive-py"
        daemons = {part: start(part, program, stack) for part in given.parts}
        time.sleep(SETTLE_TIME)
        marks = [{part: cpu_time(daemon) for part, daemon in daemons.items()}]
        for _ in range(WINDOWS):
            time.sleep(given.seconds)
            marks.append({part: cpu_time(daemon) for part, daemon in daemons.items()})
        shares = {
            part: 100 * median(end[part] - begin[part] for begin, end in pairwise(marks)) / given.seconds
            for part in daemons
        }
        print("| node | % of a processor | limit | problems |\n|---|--:|--:|---|")
        for part, share in shares.items():
            problems = ", ".join(problem["kind"] for problem in daemons[part].status()["problems"])
            print(f"| {part} | {share:.2f} | {LIMITS[part]} | {problems or 'none'} |")
    return int(any(share > LIMITS[part] for part, share in shares.items()))


if __name__ == "__main__":
    isolate()
    sys.exit(main())
