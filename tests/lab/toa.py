"""FULLNAT with client addresses: the daemon of the node inserts them, the agent of the server reads them.

The kernel has one root of control groups, so the program of the real server works in all namespaces. It
only believes packets from local addresses.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from keepalive_py.client.blocking import Client
from keepalive_py.lab.waiting import eventually
from lab.daemons import PreloadedKeepalivePy
from lab.fullnat import VIP, Fullnat
from lab.preload import Preload

SERVER = {4: "10.2.0.11", 6: "fd02::11"}
AGENT_PORT = 6604
AGENT = """
toa {
    module toa {
        source program
        trust 10.200.0.0/24
        trust fd03::/64
    }
    listen 10.2.0.11 6604
    listen fd02::11 6604
}
"""
SERVICE = """
virtual_server {vip} {port} {{
    delay_loop 2
    lvs_sched rr
    lvs_method FNAT
    check_from_local_address
    laddr_group_name local
    protocol TCP
    real_server {server} {port} {{
        TCP_CHECK {{
            connect_timeout 5
        }}
        TOA_CHECK {{
            connect_port 6604
            connect_timeout 30
        }}
    }}
}}
"""


class ToaLab:
    """One real server. `ports`: FULLNAT services for both families, to the same port of the server."""

    def __init__(self, directory: Path, ports: tuple[int, ...]) -> None:
        self.net = Fullnat(servers=1)
        (self.server,) = self.net.hosts
        self.client, self.node = self.net.client, self.net.node
        self.client.ip(
            *(f"addr add 10.1.0.{number}/24 dev eth0" for number in range(3, 10)),
            *(f"addr add fd01::{number}/64 dev eth0 nodad" for number in range(3, 10)),
        )
        self.directory = directory
        self.ports = ports
        self.preload = Preload()
        self.daemon = PreloadedKeepalivePy(self.node, directory, self.preload)
        (directory / "agent").mkdir()
        options = ("--role", "realserver", "--state-directory", str(directory / "agent"))
        self.agent = PreloadedKeepalivePy(self.server, directory / "agent", self.preload, options=options)
        self.children: list[subprocess.Popen[str]] = []

    def configure(self, toa: str = "toa {\n insert {\n interface front\n }\n}\n") -> None:
        services = "".join(
            SERVICE.format(vip=VIP[family], port=port, server=SERVER[family])
            for port in self.ports
            for family in (4, 6)
        )
        local = "local_address_group local {\n 10.200.0.1-10.200.0.4 lo\n fd03::1-fd03::4 lo\n}\n"
        self.daemon.config.write_text(toa + local + services)

    def start_agent(self) -> None:
        self.agent.config.write_text(AGENT)
        self.agent.start()

    def spawn(self, *command: str) -> subprocess.Popen[str]:
        """Start a program on the real server."""
        log = os.open(self.directory / "server.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        child = self.server.call(subprocess.Popen, command, stdout=log, stderr=log, text=True)
        os.close(log)
        self.children.append(child)
        return child

    def serve(self, port: int, *, deferred: bool = False) -> None:
        """Start servers that tell the address and port of their client, and how many bytes a line had.
        `deferred`: they wait for data (TCP_DEFER_ACCEPT)."""
        for family, address in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")):
            listener = self.server.call(socket.socket, family)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            if deferred:
                listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 30)
            listener.bind((address, port))
            self.server.run(_serve(listener))

    def start(self) -> None:
        """Start the daemon on the node, and wait until every service has its server."""
        self.daemon.start()
        expected = 2 * len(self.ports)
        eventually(
            lambda: self.node.output(["ipvsadm", "-Ln"]).count("Masq    1") == expected,
            within=60,
            what=lambda: f"all servers in service\n{self.daemon.tail()}",
        )

    def status(self) -> dict[str, Any]:
        """What the daemon says about the insertion."""
        status: dict[str, Any] = Client(str(self.daemon.control)).get("/v1/status")["client_addresses"]
        return status

    def is_checked(self) -> bool:
        """Tell whether every TOA_CHECK has succeeded."""
        services = Client(str(self.daemon.control)).get("/v1/snapshot")["virtual_servers"]
        checks = [check for service in services for check in service["real_servers"][0]["checks"]]
        return all(check["has_run"] and check["up"] for check in checks)

    def get_from_agent(self, path: str) -> str:
        """Ask the agent of the real server, from itself."""

        def get() -> str:
            with urllib.request.urlopen(f"http://10.2.0.11:{AGENT_PORT}{path}", timeout=30) as reply:
                return str(reply.read().decode())

        return self.server.call(get)

    def connect(self, family: int, port: int, source: str = "", limit: float = 20) -> socket.socket:
        """Connect from the client to a virtual address."""

        def open_socket() -> socket.socket:
            return socket.socket(socket.AF_INET6 if family == 6 else socket.AF_INET)

        connection = self.client.call(open_socket)
        connection.settimeout(limit)
        if source:
            connection.bind((source, 0))
        connection.connect((VIP[family], port))
        return connection

    def ask(self, family: int, port: int, request: bytes, source: str = "") -> tuple[str, str]:
        """Return the client's own address and port, and the last line of the reply."""
        with self.connect(family, port, source) as connection:
            own = "{} {}".format(*connection.getsockname()[:2])
            connection.sendall(request)
            reply = b""
            while data := connection.recv(65536):
                reply += data
        return own, reply.decode().splitlines()[-1]

    def checksum_errors(self) -> int:
        """Of TCP segments on the real server."""
        names, values = (
            line.split() for line in self.server.proc_net("snmp").splitlines() if line.startswith("Tcp:")
        )
        return int(dict(zip(names, values, strict=True))["InCsumErrors"])

    def close(self) -> None:
        for daemon in (self.daemon, self.agent):
            if daemon.child is not None and daemon.exit_status() is None:
                daemon.kill()
        self.preload.close()
        for child in self.children:
            child.kill()
            child.wait()
        self.net.close()


async def _serve(listener: socket.socket) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line = await reader.readline()
        writer.write("{} {} {}".format(*writer.get_extra_info("peername")[:2], len(line)).encode())
        writer.close()

    await asyncio.start_server(answer, sock=listener, backlog=512)


def wait_for(condition: Callable[[], bool], what: str) -> None:
    eventually(condition, within=60, what=what)
