"""Compare VRRP of keepalive-py and keepalived on two nodes in network namespaces of this host.

`bench/vrrp.py failover|addresses|load|cpu|reload` (root, on a host that is otherwise idle):

- failover: seconds from the end of the master until the other node is master
- addresses: seconds from the stop of the master until the other node has 1, 100 or 1,000 addresses
- load: takeovers by mistake with 255 instances while each processor runs two busy loops
- cpu: processor time for each advert, sent and received, with 255 instances
- reload: delay of adverts during a reload of 100,000 real servers

Both nodes run the same program, first keepalived, then ours.
"""

from __future__ import annotations

import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from isolated import isolate

from keepalive_py.lab.daemons import Daemon, KeepalivePy
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually

INSTANCES: Final = 255
LIMIT: Final = 120.0  # s
PERIOD: Final = 20.0  # s of a measurement
SO_TIMESTAMPNS: Final = 35  # asm-generic/socket.h
PROTOCOL_VRRP: Final = 112
OWN_ADDRESSES: Final = 2  # 127.0.0.1 and that of eth0


class Keepalived(Daemon):
    program = os.environ.get("KEEPALIVED", "keepalived")

    def command(self) -> list[str]:
        return [*super().command(), "--vrrp", "-G"]


class Ours(KeepalivePy):
    def command(self) -> list[str]:
        return [*super().command(), "--vrrp", "-G", "--dataplane=memory"]


class OursWithServers(KeepalivePy):
    def command(self) -> list[str]:
        return [*super().command(), "-G", "--dataplane=memory"]


PROGRAMS: Final[dict[str, type[Daemon]]] = {"keepalived": Keepalived, "keepalive-py": Ours}


def configuration(priority: int, count: int) -> str:
    return "".join(
        f"vrrp_instance V{number} {{\n interface eth0\n virtual_router_id {number}\n priority {priority}\n"
        f" virtual_ipaddress {{\n  10.0.1.{number}/32\n }}\n}}\n"
        for number in range(1, count + 1)
    )


def with_addresses(priority: int, count: int) -> str:
    """Return one instance. An advert has at most 255 addresses: the others are excluded from it."""
    lines = [f"10.0.{2 + number // 250}.{number % 250 + 1}/32" for number in range(count)]
    return (
        f"vrrp_instance V {{\n interface eth0\n virtual_router_id 51\n priority {priority}\n"
        " virtual_ipaddress {\n" + "\n".join(lines[:100]) + "\n}\n"
        " virtual_ipaddress_excluded {\n" + "\n".join(lines[100:]) + "\n}\n}\n"
    )


def with_servers(services: int) -> str:
    """Return an instance with ten adverts per second, and 1,000 real servers for each service."""
    instance = (
        "vrrp_instance V {\n interface eth0\n virtual_router_id 51\n version 3\n advert_int 0.1\n"
        " virtual_ipaddress {\n  10.0.1.1/32\n }\n}\n"
    )
    servers = "".join(
        f" real_server 10.{1 + number // 250}.{number % 250}.1 80 {{\n }}\n" for number in range(1000)
    )
    return instance + "".join(
        f"virtual_server 10.0.1.1 {port} {{\n protocol TCP\n{servers}}}\n" for port in range(1, services + 1)
    )


@contextmanager
def pair(
    program: type[Daemon], count: int, text: Callable[[int, int], str] = configuration
) -> Iterator[tuple[Daemon, Daemon]]:
    """Run a master and a backup with `count` instances. Both are ready."""
    with ExitStack() as stack:
        switch = Namespace("switch")
        switch.ip("link add bridge type bridge forward_delay 0 mcast_snooping 0", "link set bridge up")
        daemons = []
        for number, priority in ((1, 150), (2, 100)):
            node = Namespace(f"node{number}")
            link(switch, node.name, node, "eth0")
            switch.ip(f"link set {node.name} master bridge")
            node.ip(f"addr add 10.0.0.{number}/24 dev eth0")
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            daemon = program(node, directory)
            daemon.config.write_text(text(priority, count))
            stack.callback(end, daemon)
            daemon.start()
            state = "MASTER" if number == 1 else "BACKUP"
            wait_for(lambda daemon=daemon, state=state: entered(daemon, state) >= count, state)  # type: ignore[misc]
            daemons.append(daemon)
        yield daemons[0], daemons[1]


def end(daemon: Daemon) -> None:
    if daemon.exit_status() is None:
        daemon.stop()


def wait_for(condition: Callable[[], bool], what: str) -> None:
    eventually(condition, within=LIMIT, what=what, every=0.005)


def entered(daemon: Daemon, state: str) -> int:
    return daemon.log.read_text(errors="replace").count(f"Entering {state} STATE")


def processes(daemon: Daemon) -> list[int]:
    """Return the process and all its children."""
    found, waiting = [], [daemon.pid]
    while waiting:
        pid = waiting.pop()
        found.append(pid)
        waiting += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    return found


def processor_time(daemon: Daemon) -> float:
    nanoseconds = [int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) for pid in processes(daemon)]
    return sum(nanoseconds) / 1e9


def failover(name: str, program: type[Daemon]) -> None:
    for event in ("stop", "death"):
        seconds = []
        for _ in range(3):
            with pair(program, 1) as (master, backup):
                time.sleep(1.5)
                wait_advert(backup)
                begun = time.monotonic()
                if event == "stop":
                    master.send(signal.SIGTERM)
                else:
                    kill_all(master)
                wait_for(lambda backup=backup: entered(backup, "MASTER") == 1, "takeover")  # type: ignore[misc]
                seconds.append(time.monotonic() - begun)
        print(f"{name:13} {event:6} {' '.join(f'{each:.3f}' for each in seconds)} s", flush=True)


def wait_advert(daemon: Daemon) -> None:
    """Wait for the next advert: a death right after one is noticed last."""
    with daemon.namespace.call(socket.socket, socket.AF_INET, socket.SOCK_RAW, PROTOCOL_VRRP) as channel:
        channel.settimeout(LIMIT)
        channel.recv(1)


def kill_all(daemon: Daemon) -> None:
    """End all processes at the same moment, as a power failure does."""
    pids = processes(daemon)
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in reversed(pids):  # an orphan would get SIGCONT, and resign
            os.kill(pid, number)


def load(name: str, program: type[Daemon]) -> None:
    with pair(program, INSTANCES) as (_master, backup):
        loop = [sys.executable, "-c", "while True: pass"]
        busy = [subprocess.Popen(loop) for _ in range(2 * (os.cpu_count() or 1))]
        try:
            time.sleep(PERIOD)
        finally:
            for process in busy:
                process.kill()
                process.wait()
        print(f"{name:13} {entered(backup, 'MASTER')} of {INSTANCES} took over by mistake", flush=True)


def cpu(name: str, program: type[Daemon]) -> None:
    with pair(program, INSTANCES) as nodes:
        time.sleep(7)  # until the second burst of gratuitous ARP is over
        before = [processor_time(node) for node in nodes]
        time.sleep(PERIOD)
        used = [processor_time(node) - old for node, old in zip(nodes, before, strict=True)]
        sent, received = (1e6 * each / (PERIOD * INSTANCES) for each in used)
        print(f"{name:13} {sent:.0f} us for each advert sent, {received:.0f} us received", flush=True)


def addresses(name: str, program: type[Daemon]) -> None:
    for count in (1, 100, 1000):
        seconds = []
        for _ in range(3):
            with pair(program, 1, lambda priority, _, count=count: with_addresses(priority, count)) as nodes:
                master, backup = nodes
                time.sleep(1.5)
                begun = time.monotonic()
                master.send(signal.SIGTERM)
                wait_for(lambda backup=backup, count=count: set_addresses(backup) >= count, "addresses")
                seconds.append(time.monotonic() - begun)
        print(f"{name:13} {count:4} addresses {' '.join(f'{each:.3f}' for each in seconds)} s", flush=True)


def set_addresses(daemon: Daemon) -> int:
    """Return the number of virtual addresses that the node has. Each is in two local routing tries."""
    return daemon.namespace.proc_net("fib_trie").count("/32 host LOCAL") // 2 - OWN_ADDRESSES


def reload(name: str, program: type[Daemon]) -> None:
    """Kernel time stamps show when each advert arrives."""
    node, peer = Namespace("node"), Namespace("peer")
    link(node, "eth0", peer, "eth0")
    node.ip("addr add 10.0.0.1/24 dev eth0")
    with tempfile.TemporaryDirectory() as directory:
        daemon = program(node, Path(directory))
        daemon.config.write_text(with_servers(100))
        daemon.start()
        wait_for(lambda: entered(daemon, "MASTER") == 1, "MASTER")
        time.sleep(PERIOD)
        channel = peer.call(socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x0800))
        channel.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        daemon.config.write_text(with_servers(100).replace("10.4.249.1", "10.9.249.1"))
        daemon.reload()
        times = []
        end_at = time.monotonic() + PERIOD
        while time.monotonic() < end_at or not has_reloaded(daemon):
            assert time.monotonic() < end_at + LIMIT, f"the reload has not ended\n{daemon.tail()}"
            data, ancillary, _flags, _sender = channel.recvmsg(2000, 100)
            if data[9] == PROTOCOL_VRRP:
                seconds, nanoseconds = struct.unpack("=qq", ancillary[0][2][:16])
                times.append(seconds + nanoseconds / 1e9)
        end(daemon)
    late = sorted(after - before - 0.1 for before, after in zip(times, times[1:], strict=False))
    print(f"{name:13} {len(times)} adverts, the latest {1e3 * late[-1]:.1f} ms late", flush=True)


def has_reloaded(daemon: Daemon) -> bool:
    return "Reload complete" in daemon.log.read_text(errors="replace")


if __name__ == "__main__":
    isolate()
    measures = {"failover": failover, "addresses": addresses, "load": load, "cpu": cpu, "reload": reload}
    measure = measures[sys.argv[1]]
    if measure is reload:
        PROGRAMS["keepalive-py"] = OursWithServers
    for title, kind in PROGRAMS.items():
        measure(title, kind)
