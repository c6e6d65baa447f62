"""A node of a cloud's size with everything on, and its servers and clients. events.py and busy_node.py
measure it.

    clients 10.1.0.2 --- node --- servers: all of 10.64.0.0/12

Server R of each service is in rack R, the network 10.(64+R).0.0/16. Half of the services have a TCP check
every 5 s, and half an HTTP check every 10 s. BIRD announces the addresses to another BIRD beside the clients.
Run as a program, this file is the servers.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import isolated  # noqa: F401  (for the tools of the tests)
from lab.name_servers import DNS_PORT, NAME, ScriptedNameServer

from keepalive_py.announcer.render import Switch
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.lab.cluster import rendered
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.routing import BirdProcess
from keepalive_py.lab.waiting import eventually

RACKS: Final = 10
PORT: Final = 8080
POOL: Final = 7  # the service whose servers come from DNS
GUARDED: Final = 5  # services with an access list
MAX_LIMITED: Final = 1400  # services; release 0.6.0 cannot write the limits of many more
HELD: Final = 30_000  # established connections
MAX_HELD: Final = 150  # of one service on average, well below its limit
HOLD: Final = b"H"  # asks a server to forget the connection
TCP_REPAIR: Final = 19  # a socket with it closes without a packet
CLIENT_RATE: Final = 200  # a second
CLIENT_PATIENCE: Final = 5.0  # s
PATIENCE: Final = 600.0  # s for the node
CALM_TIME: Final = 30  # s
SETTINGS: Final = """
global_defs {
    lvs_move_flows
    redispatch
    require_default_route
    conntrack_memory 0
}
local_address_group local {
    10.200.1.1-10.200.1.15
}
deny_address_group barred {
    100.64.0.0/16
}
toa {
    insert {
    }
}
bgp_announcer {
    prefix 198.18.0.0/16
    state_directory %(home)s/state
    routing_daemon bird %(home)s/bird.ctl
    local_as 65101
    router_id 10.1.0.1
    peer switch {
        address 10.1.0.2
        local 10.1.0.1
        remote_as 65000
    }
}
"""


def vip_of(service: int) -> tuple[str, int]:
    high, low = divmod(service // 2, 250)
    return f"198.18.{high}.{low + 1}", (80, 443)[service % 2]


def server_of(service: int, rack: int) -> str:
    high, low = divmod(service, 250)
    return f"10.{64 + rack}.{high}.{low + 1}"


def block(head: str, *lines: str) -> str:
    return "\n".join((f"{head} {{", *lines, "}\n"))


class QuietDaemon(KeepalivePy):
    def command(self) -> list[str]:
        return [word for word in super().command() if word != "-D"]


class CloudNode(contextlib.ExitStack):
    """`weight` is that of one server, for reloads. `settings` and `more_services` begin and end the file."""

    def __init__(self, directory: Path, services: int, *, has_checks: bool, racks: int = RACKS) -> None:
        super().__init__()
        self.services = services
        self.racks = racks
        self.weight = 1
        self.more_services = ""
        self._chance = random.Random(0)
        self._has_checks = has_checks
        self.client = self.enter_context(contextlib.closing(Namespace("client")))
        self.host = self.enter_context(contextlib.closing(Namespace("node")))
        self.servers = self.enter_context(contextlib.closing(Namespace("servers")))
        self._names = ScriptedNameServer()
        self.daemon = QuietDaemon(self.host, directory)
        self.settings = SETTINGS % {"home": directory}

    def start(self, program: str, dataplane: str) -> None:
        """Return when all addresses are announced, and all tables written."""
        self._wire()
        servers = self.servers.call(subprocess.Popen, [sys.executable, __file__])
        self.callback(servers.wait)
        self.callback(servers.kill)
        self._start_routers()
        self._names.zone = [f"{NAME}. 0 A {server_of(POOL, rack)}" for rack in range(self.racks)]
        self.host.run(self._names.start(DNS_PORT))
        self.write()
        state = str(self.daemon.directory / "state")
        self.daemon.program = program
        self.daemon.options = ("-G", "--dataplane", dataplane, "--state-directory", state)
        self.daemon.start()
        self.callback(self.daemon.kill)
        eventually(self._is_announced, within=PATIENCE, every=1, what=self.daemon.tail)
        self.wait_until_calm()

    def wait_until_calm(self, seconds: int = CALM_TIME) -> None:
        """Wait until the main process has slept for much of a second, but not for more than `seconds`."""
        for _ in range(seconds):
            before = self.busy_time()
            time.sleep(1)
            if self.busy_time() - before < (0.7 if self._has_checks else 0.2):
                return

    def wait_until_healthy(self, calm_time: int = CALM_TIME) -> None:
        def is_healthy() -> bool:
            status = self.daemon.status()
            is_ejecting = any(problem["kind"] == "server_ejected" for problem in status["problems"])
            return not is_ejecting and status["servers"]["alive"] == status["servers"]["total"]

        eventually(is_healthy, within=PATIENCE, every=2, what="the return of all servers")
        self.wait_until_calm(calm_time)

    def busy_time(self) -> float:
        """Return the seconds for which its threads have had a processor, or have waited for one."""
        nanoseconds = 0
        for path in Path(f"/proc/{self.daemon.pid}/task").glob("*/schedstat"):
            with contextlib.suppress(OSError):
                nanoseconds += int(path.read_text().split()[1])
        return self.cpu_time() + nanoseconds / 1e9

    def _start_routers(self) -> None:
        text = self.settings + self._service(0)
        home = self.daemon.directory
        (home / "switch").mkdir()
        for router in (
            BirdProcess(self.host, home, rendered(text, "bird")),
            BirdProcess(self.client, home / "switch", rendered(text, "bird", Switch("switch"))),
        ):
            router.start()
            self.callback(router.kill)

    def _is_announced(self) -> bool:
        if self.daemon.exit_status() is not None:
            raise SystemExit(self.daemon.tail())
        addresses = self.host.output(["ip", "-o", "-4", "address", "show", "dev", "kavip"])
        return 2 * addresses.count("198.18.") >= self.services

    def _wire(self) -> None:
        link(self.host, "eth1", self.client, "eth0")
        link(self.host, "eth3", self.servers, "eth0")
        self.host.sysctl("net.ipv4.ip_forward", 1)
        self.host.ip("address add 10.1.0.1/24 dev eth1", "address add 10.3.0.1/24 dev eth3")
        self.host.ip("route add default via 10.1.0.2", "route add 10.64.0.0/12 via 10.3.0.2")
        for name in ("kavip", "kadrain", "kahold", "kalocal"):  # not each kernel has dummy links
            self.host.ip(f"link add {name} type bridge")
        self.client.ip("address add 10.1.0.2/24 dev eth0", "route add default via 10.1.0.1")
        self.servers.ip("address add 10.3.0.2/24 dev eth0", "route add default via 10.3.0.1")
        self.servers.ip("route add local 10.64.0.0/12 dev lo")

    def write(self) -> None:
        services = "".join(map(self._service, range(self.services)))
        self.daemon.config.write_text(self.settings + services + self.more_services)

    def _service(self, number: int) -> str:
        lines = [f"name app-{number}", "protocol TCP", "lvs_sched wrr", "lvs_method FNAT"]
        lines += ["laddr_group_name local", f"delay_loop {5 if number % 2 else 10}", "connect_timeout 3"]
        if number < MAX_LIMITED:
            lines += ["max_connections 500", "max_connection_rate 2000"]
        if number < GUARDED:
            lines.append("daddr_group_name barred")
        check = ""
        if self._has_checks:
            check = block("TCP_CHECK") if number % 2 else block("HTTP_GET", block("url", f"path /{number}"))
        if number == POOL:
            source = ("allowed_network 10.64.0.0/12", f"nameserver 127.0.0.1 {DNS_PORT}", "min_ttl 1")
            lines.append(block(f"dns_pool {NAME} {PORT}", *source, check))
        else:
            for rack in range(self.racks):
                weight = self.weight if number == rack == 0 else 1
                lines.append(
                    block(f"real_server {server_of(number, rack)} {PORT}", f"weight {weight}", check)
                )
        address, port = vip_of(number)
        return block(f"virtual_server {address} {port}", *lines)

    def publish(self, additional: int) -> None:
        """Let DNS list so many servers beyond those in the racks."""
        records = [f"{NAME}. 0 A {server_of(number, self.racks)}" for number in range(additional)]
        self._names.zone = self._names.zone[: self.racks] + records

    def hold_connections(self, count: int = HELD) -> None:
        """Leave connections in conntrack, and the round robins of the services at different servers."""

        def connect() -> None:
            for _ in range(min(count, MAX_HELD * self.services)):
                with socket.create_connection(
                    vip_of(self._chance.randrange(self.services)), PATIENCE
                ) as client:
                    client.send(HOLD)
                    client.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)

        run_in(str(self.client.path), connect)

    @contextlib.contextmanager
    def silent_racks(self, *racks: int) -> Iterator[None]:
        rules = [f"ip daddr 10.{64 + rack}.0.0/16 drop" for rack in racks]
        chain = block("chain input", "type filter hook input priority 0", *rules)
        self.servers.output(["nft", "-f", "-"], stdin=block("table ip fault", chain))
        yield
        self.servers.output(["nft", "delete table ip fault"])

    def cpu_time(self) -> float:
        """Return the seconds of the daemon's main process, as by clock_getcpuclockid(3)."""
        return time.clock_gettime((~self.daemon.pid << 3) | 2)

    def memory(self) -> float:
        """Return its resident megabytes."""
        status = Path(f"/proc/{self.daemon.pid}/status").read_text()
        return int(status.split("VmRSS:")[1].split()[0]) / 1024

    def count_lost_clients(self, seconds: float, rate: int = CLIENT_RATE) -> int:
        """Send clients to random services for so long."""
        return asyncio.run_coroutine_threadsafe(self._send_clients(seconds, rate), self.client.loop).result()

    async def _send_clients(self, seconds: float, rate: int) -> int:
        began = time.monotonic()
        visits = []
        for number in range(int(seconds * rate)):
            await asyncio.sleep(began + number / rate - time.monotonic())
            visits.append(asyncio.create_task(is_served(self._chance.randrange(self.services))))
        return (await asyncio.gather(*visits)).count(False)


async def is_served(service: int) -> bool:
    try:
        async with asyncio.timeout(CLIENT_PATIENCE):
            reader, writer = await asyncio.open_connection(*vip_of(service))
            with contextlib.closing(writer):
                writer.write(b"GET / HTTP/1.0\r\n\r\n")
                return bool(await reader.read())
    except OSError:
        return False


def serve() -> None:
    """Answer HTTP on all addresses. asyncio would take a processor for 3,000 checks a second."""
    listener = socket.create_server(("", PORT), backlog=4096)
    poll = select.epoll()
    poll.register(listener, select.EPOLLIN)
    peers = {}
    while True:
        for descriptor, _ in poll.poll():
            if descriptor == listener.fileno():
                peer, _ = listener.accept()
                peers[peer.fileno()] = peer
                poll.register(peer, select.EPOLLIN)
                continue
            with contextlib.suppress(OSError), peers.pop(descriptor) as peer:
                if (request := peer.recv(1000)) == HOLD:
                    peer.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
                elif request:
                    peer.send(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")


if __name__ == "__main__":
    serve()
