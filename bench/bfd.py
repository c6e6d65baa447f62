"""Changes of VRRP's state that upgrades and large reloads cause on a busy host, by ending a BFD session.

    python bench/bfd.py [--rounds 10] [--busy 8] [--parts upgrades reloads] [--release 22a717c]

It needs root. Two nodes track the BFD session between them, at 50 ms times 3, and have 1,000 services of two
servers without a table in the kernel. Beside the busy processes, the backup and the master are upgraded in
place in turn, or reload a file in which every weight has changed. The script counts the changes of state, and
finds the longest pause between two BFD packets of a node. `--release` runs that commit of the git history.
The exit status is 1 if a state has changed.
"""

from __future__ import annotations

import argparse
import itertools
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from isolated import isolate
from lab.vrrp_pair import Node, Pair
from lab.vrrp_scenarios import instance
from releases.installation import Installation

from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.waiting import eventually
from keepalive_py.system import upgrade

SERVICES: Final = 1000
PATIENCE: Final = 300.0  # s
ETH_P_IP: Final = 0x0800
SO_TIMESTAMPNS: Final = 35  # asm-generic/socket.h
SO_RCVBUFFORCE: Final = 33
BFD_PORT: Final = (3784).to_bytes(2)
BFD: Final = "bfd_instance peer {\nneighbor_ip PEER\nsource_ip SELF\nmin_rx 50\nmin_tx 50\nmultiplier 3\n}\n"


class Quiet(KeepalivePy):
    def command(self) -> list[str]:
        return [*(word for word in super().command() if word != "-D"), "-G", "--dataplane=memory"]


def write(node: Node, weight: int) -> None:
    text = BFD + instance("track_bfd {\npeer\n}")(150 if node.address.endswith(".1") else 100)
    servers = "".join(f"real_server 10.3.0.{number} 80 {{\nweight {weight}\n}}\n" for number in (1, 2))
    for port in range(1, SERVICES + 1):
        text += (
            f"virtual_server 10.0.0.100 {port} {{\nlvs_sched wrr\nlvs_method NAT\nprotocol TCP\n{servers}}}\n"
        )
    node.configure(text)


def record_arrivals(node: Node, stack: ExitStack) -> list[float]:
    """Return a list that gets the time at which the kernel has received each BFD packet for the node."""
    wire = node.space.call(socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP))
    stack.enter_context(wire)
    wire.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
    wire.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 24)
    arrivals = []

    def listen() -> None:
        with suppress(OSError):
            while True:
                packet, notes, _, _ = wire.recvmsg(100, 64)
                if packet[9] == socket.IPPROTO_UDP and packet[22:24] == BFD_PORT:
                    seconds, nanoseconds = struct.unpack("qq", notes[0][2])
                    arrivals.append(seconds + nanoseconds / 1e9)

    threading.Thread(target=listen, daemon=True).start()
    return arrivals


def count(node: Node, text: str) -> int:
    return node.daemon.log.read_text().count(text)


def play_round(part: str, node: Node, number: int) -> None:
    line = "Startup complete" if part == "upgrades" else "Reload complete"
    before = count(node, line)
    if part == "upgrades":
        node.daemon.send(upgrade.SIGNAL)
    else:
        write(node, weight=2 + number)
        node.daemon.reload()
    eventually(lambda: count(node, line) > before, within=PATIENCE, every=0.2, what=node.daemon.tail)
    time.sleep(1)


def measure(part: str, given: argparse.Namespace) -> tuple[int, float]:
    """Return the changes of state, and the longest pause in seconds."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        pair = stack.enter_context(closing(Pair(directory, Quiet, Quiet)))
        nodes = pair.b, pair.a
        if given.release:
            Quiet.program = str(Installation(directory / "release", given.release).bin / "keepalive-py")
        for node in nodes:
            write(node, weight=1)
            node.daemon.start_and_wait()
        pair.wait("MASTER", "BACKUP")
        time.sleep(3)  # the sessions negotiate their intervals
        arrivals = [record_arrivals(node, stack) for node in nodes]
        before = sum(count(node, "Entering") for node in nodes)
        for _ in range(given.busy):
            busy = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
            stack.callback(busy.kill)
        for number in range(given.rounds):
            play_round(part, nodes[number % 2], number)
        pause = max(later - earlier for times in arrivals for earlier, later in itertools.pairwise(times))
        return sum(count(node, "Entering") for node in nodes) - before, pause


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "--parts", nargs="+", choices=["upgrades", "reloads"], default=["upgrades", "reloads"]
    )
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--busy", type=int, default=8)
    parser.add_argument("--release")
    given = parser.parse_args()
    print("| | changes of state | longest pause |\n|---|--:|--:|")
    total = 0
    for part in given.parts:
        changes, pause = measure(part, given)
        print(f"| {given.rounds} {part} | {changes} | {1000 * pause:.0f} ms |", flush=True)
        total += changes
    return int(total > 0)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
