"""Measures what session replication costs, beside conntrackd of Debian in the same run.

    python bench/replication.py [SECONDS]

Needs root and the Debian packages conntrackd, nftables, nginx-light and wrk; makes network namespaces. A
client opens connections through a node that translates them as FULLNAT does: 1,000 short ones a second, as
many short ones as it can, and 1,000 a second that last LONG_TIME. conntrackd copies all, keepalive_py only
those that outlast `copy_after`: the long ones, and short ones that a busy machine delays. Two processors
cannot open 20,000 a second, so for that rate the program sends the packets of both ends itself.

The columns are the processor time per connection of the process that copies, of the one that keeps the
copies, and the bytes between them, until the last connection has left the kernel's table.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final, Protocol

from keepalive_py.config.blocks.session_replication import SessionReplication
from keepalive_py.kernel.codecs import conntrack
from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually
from keepalive_py.net import Family
from keepalive_py.sessions.kernel import entries
from keepalive_py.sessions.replication.component import WORKER
from keepalive_py.sessions.replication.messages import Settings, Status
from keepalive_py.system.worker import WorkerProcess

VIP: Final = "192.0.2.10"
RATE: Final = 1000  # connections per second, unless there are as many as possible
INJECTED_RATE: Final = 20_000  # connections per second
SYN, RST, ACK = 2, 4, 16
SEGMENT: Final = struct.Struct("!BxH4xBB2x4s4sHHIIBBH4x")  # IPv4 and TCP, without checksums
DISCARD: Final = """
table ip bench {
  chain prerouting { type filter hook prerouting priority raw; ip saddr 10.201.0.0/24 drop; }
}
"""
COPY_AFTER: Final = SessionReplication().copy_after  # s
LONG_TIME: Final = COPY_AFTER + 1  # s
TICK: Final = 1 / os.sysconf("SC_CLK_TCK")
TRANSLATION: Final = """
table inet bench {
  chain prerouting {
    type nat hook prerouting priority dstnat; policy accept;
    ip daddr 192.0.2.10 dnat ip to 10.3.0.2
  }
  chain postrouting {
    type nat hook postrouting priority srcnat; policy accept;
    ip saddr 10.4.0.0/24 EVENTS snat ip prefix to ip saddr map { 10.4.0.0/24 : 10.201.0.0/24 }
    ct original ip daddr 192.0.2.10 EVENTS snat ip to 10.200.1.1-10.200.1.8
  }
}
"""
NGINX: Final = """
daemon off; master_process off; pid DIRECTORY/nginx.pid; error_log /dev/null;
events { worker_connections 10000; }
http { access_log off; server { listen 80 backlog=4096; location / { return 200; } } }
"""
CONNTRACKD: Final = """
Sync {
  Mode NOTRACK {
    DisableExternalCache yes
  }
  UDP {
    IPv4_address OWN
    IPv4_Destination_Address OTHER
    Port 3780
    Interface peer
    SndSocketBuffer 1249280
    RcvSocketBuffer 1249280
    Checksum on
  }
}
General {
  LockFile DIRECTORY/NAME.lock
  UNIX {
    Path DIRECTORY/NAME.sock
  }
  NetlinkBufferSize 8388608
  NetlinkBufferSizeMaxGrowth 33554432
}
"""


class Replication(Protocol):
    """Something that copies connections from the first node to the second. `events` goes into the rule that
    makes the kernel report them."""

    name: str
    events: str

    def start(self, nodes: list[Namespace], directory: Path) -> list[int]:
        """Start it on both nodes, and return the process numbers."""

    def stop(self) -> None: ...


class Ours:
    name, events = "keepalive_py", ""

    def __init__(self) -> None:
        self.workers: list[WorkerProcess] = []
        self.statuses: dict[str, Status] = {}

    def start(self, nodes: list[Namespace], directory: Path) -> list[int]:
        certificate, key = map(str, create_certificate(directory))
        members = ("10.9.0.1", "10.9.0.2")
        for node, own in zip(nodes, members, strict=True):
            services = ((socket.inet_aton(VIP), int(socket.IPPROTO_TCP), 80),)
            settings = Settings(own, members, 4784, certificate, key, "", services, (), (), COPY_AFTER, b"")
            node.run(self._start_worker(settings))
        eventually(
            lambda: len(self.statuses) == 2 and all(status.is_copied for status in self.statuses.values()),
            within=60,
            what="the connection between the nodes",
        )
        return [worker.pid or 0 for worker in self.workers]

    async def _start_worker(self, settings: Settings) -> None:
        def on_status(status: Status) -> None:
            self.statuses[settings.own] = status

        worker = WorkerProcess("replication", WORKER, on_status, lambda: worker.send(settings))
        self.workers.append(worker)
        await worker.start()

    def stop(self) -> None:
        for worker in self.workers:
            worker.is_stopping = True
            os.kill(worker.pid or 0, 9)


class Conntrackd:
    name, events = "conntrackd", "ct event set new,assured,protoinfo,destroy"

    def __init__(self) -> None:
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, nodes: list[Namespace], directory: Path) -> list[int]:
        for node, own, other in zip(nodes, ("10.9.0.1", "10.9.0.2"), ("10.9.0.2", "10.9.0.1"), strict=True):
            config = directory / f"{node.name}.conf"
            text = CONNTRACKD.replace("OWN", own).replace("OTHER", other)
            config.write_text(text.replace("DIRECTORY", str(directory)).replace("NAME", node.name))
            argv = ["conntrackd", "-C", str(config)]
            self.processes.append(node.call(subprocess.Popen, argv, stdout=subprocess.DEVNULL))
        time.sleep(1)
        return [process.pid for process in self.processes]

    def stop(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()


def processor_time(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * TICK


def count_entries() -> int:
    """Return the number of connections to the virtual address. Reading them removes those that have expired,
    which the kernel does only once a minute."""
    flows = (conntrack.decode(view, 0) for view in entries(Family.INET))
    return sum(flow is not None for flow in flows)


def bytes_sent(node: Namespace) -> int:
    line = next(line for line in node.proc_net("dev").splitlines() if "peer:" in line)
    return int(line.split(":")[1].split()[8])


async def connect_at(rate: int, seconds: float, lifetime: float = 0.0) -> int:
    """Open connections at this rate, one request each, and return their number."""
    started, count, running = time.monotonic(), 0, set()
    while (elapsed := time.monotonic() - started) < seconds:
        while count < elapsed * rate:
            count += 1
            task = asyncio.create_task(request(lifetime))
            running.add(task)
            task.add_done_callback(running.discard)
        await asyncio.sleep(0.002)
    await asyncio.gather(*running)
    return count


async def request(lifetime: float) -> None:
    reader, writer = await asyncio.open_connection(VIP, 80)
    await asyncio.sleep(lifetime)
    writer.write(b"GET / HTTP/1.0\r\n\r\n")
    await reader.read()
    writer.close()


def connect_fast(client: Namespace, seconds: float) -> int:
    argv = ["wrk", "-t1", "-c50", f"-d{seconds:.0f}s", "-H", "Connection: close", f"http://{VIP}/"]
    return int(re.findall(r"(\d+) requests in", client.output(argv))[0])


def inject(client: Namespace, server: Namespace, seconds: float) -> int:
    """Send the handshake and the server's reset of INJECTED_RATE connections a second; return how many."""
    raw = (socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
    virtual, real = socket.inet_aton(VIP), socket.inet_aton("10.3.0.2")
    with client.call(*raw) as front, server.call(*raw) as back:
        front.connect(("10.1.0.1", 0))
        back.connect(("10.3.0.1", 0))
        started, count = time.monotonic(), 0
        while (elapsed := time.monotonic() - started) < seconds:
            if count > elapsed * INJECTED_RATE:
                time.sleep(0.001)
                continue
            count += 1
            host, port = 1 + count % 250, 1024 + count // 250 % 60000
            request = (bytes([10, 4, 0, host]), virtual, port, 80)
            reply = (real, bytes([10, 201, 0, host]), 80, port)
            for channel, ends, sequence, acknowledged, flags in (
                (front, request, 1, 0, SYN),
                (back, reply, 1, 2, SYN | ACK),
                (front, request, 2, 2, ACK),
                (back, reply, 2, 2, RST | ACK),
            ):
                channel.send(SEGMENT.pack(0x45, 40, 64, 6, *ends, sequence, acknowledged, 0x50, flags, 1000))
    return count


def measure(replication: Replication, seconds: float) -> None:
    client, server, *nodes = namespaces = [Namespace(name) for name in ("client", "server", "node1", "node2")]
    with tempfile.TemporaryDirectory() as home:
        directory = Path(home)
        link(client, "eth0", nodes[0], "front")
        link(server, "eth0", nodes[0], "back")
        link(nodes[0], "peer", nodes[1], "peer")
        client.ip("addr add 10.1.0.2/24 dev eth0", "route add default via 10.1.0.1")
        server.ip("addr add 10.3.0.2/24 dev eth0", "route add default via 10.3.0.1")
        nodes[0].ip("addr add 10.1.0.1/24 dev front", "addr add 10.3.0.1/24 dev back")
        nodes[0].ip("route add 10.4.0.0/24 via 10.1.0.2")
        server.output(["nft", "-f", "-"], stdin=DISCARD)
        client.sysctl("net.ipv4.ip_forward", 0)
        for number, node in enumerate(nodes, 1):
            node.ip(f"addr add 10.9.0.{number}/24 dev peer")
            node.sysctl("net.ipv4.ip_forward", 1)
            node.output(["nft", "-f", "-"], stdin=TRANSLATION.replace("EVENTS", replication.events))
            node.sysctl("net.netfilter.nf_conntrack_tcp_timeout_time_wait", 2)
            node.sysctl("net.netfilter.nf_conntrack_tcp_timeout_close", 2)
            node.sysctl("net.netfilter.nf_conntrack_checksum", 0)
        client.call(Path("/proc/sys/net/ipv4/ip_local_port_range").write_text, "1024 65535")
        config = directory / "nginx.conf"
        config.write_text(NGINX.replace("DIRECTORY", home))
        nginx = server.call(subprocess.Popen, ["nginx", "-c", str(config)], stderr=subprocess.DEVNULL)
        try:
            pids = replication.start(nodes, directory)
            for what, connect in (
                ("short", lambda: client.run(connect_at(RATE, seconds), limit=seconds * 10)),
                ("short", lambda: connect_fast(client, seconds)),
                ("short", lambda: inject(client, server, seconds)),
                (
                    f"{LONG_TIME:g} s",
                    lambda: client.run(connect_at(RATE, seconds, LONG_TIME), limit=seconds * 10),
                ),
            ):
                before = [processor_time(pid) for pid in pids]
                sent, started = bytes_sent(nodes[0]), time.monotonic()
                count = connect()
                rate = count / (time.monotonic() - started)
                eventually(
                    lambda: not nodes[0].call(count_entries), within=60, what="the end of all connections"
                )
                time.sleep(1)  # until the other node has deleted its copies
                used = [processor_time(pid) - old for pid, old in zip(pids, before, strict=True)]
                copying, keeping = (each / count * 1e6 for each in used)
                size = (bytes_sent(nodes[0]) - sent) / count
                print(
                    f"{replication.name:13} {what:6} {rate:6.0f}/s   copying {copying:6.1f} us   "
                    f"keeping {keeping:6.1f} us   {size:5.0f} bytes",
                    flush=True,
                )
        finally:
            replication.stop()
            nginx.kill()
            nginx.wait()
            for namespace in namespaces:
                namespace.close()


if __name__ == "__main__":
    for each in (Conntrackd(), Ours()):
        measure(each, float(sys.argv[1]) if len(sys.argv) > 1 else 10.0)
