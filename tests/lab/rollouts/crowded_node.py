"""One node with four applications, a service with 60,000 connections, and a restless neighbour."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import socket
import struct
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import NamedTuple

from keepalive_py.lab.waiting import eventually
from lab.neighbour import drain_on
from lab.rollouts.changes import CLIENTS, HEALTH_PATHS, SERVERS
from lab.rollouts.site import CONNECT_TIMEOUT, NO_DAMPING, PATIENCE, Site

CROWD = 60_000  # flows of UDP
CROWDED = ("192.0.2.98", 514)
NEIGHBOUR_TURN = 2.0  # s
TICK = 0.1  # s
ANSWER_TIMEOUT = 2.0  # s
MAX_TICKS = 3000
MAX_VISITORS = 100
RESET_ON_CLOSE = struct.pack("ii", 1, 0)


class Application(NamedTuple):
    """Its clients keep `lasting` connections, and open `per_tick` new ones."""

    name: str
    protocol: str
    address: str
    port: int
    server_port: int
    per_tick: int
    lasting: int


APPLICATIONS = (
    Application("shop", "TCP", "192.0.2.10", 80, 8080, per_tick=2, lasting=2),
    Application("api", "TCP", "192.0.2.11", 443, 880, per_tick=1, lasting=12),
    Application("db", "TCP", "192.0.2.12", 5432, 5432, per_tick=0, lasting=4),
    Application("dns", "UDP", "192.0.2.53", 53, 5353, per_tick=1, lasting=0),
)


def _lines(text: str) -> str:
    statements = text.replace("{", "{;").replace("}", ";};").replace("\n", ";").split(";")
    return "".join(f"{statement.strip()}\n" for statement in statements if statement.strip())


FILE = _lines("""
    bgp_announcer { prefix 192.0.2.0/24 }
    local_address_group front { 10.200.1.11; 10.200.1.12 }
    local_address_group back { 10.200.1.21 }
    allow_address_group partners { 10.1.0.2/31; 10.1.0.4 }
    allow_address_group office { 10.1.0.0/24; 198.51.100.0/24 }
    deny_address_group abusers { 10.11.0.0/16; 110.1.0.3 }
    virtual_server 192.0.2.10 80 {
        name shop; protocol TCP; lvs_sched wrr; lvs_method FNAT; laddr_group_name front
        daddr_group_name abusers; max_connection_rate 150; delay_loop 1; retry 1; delay_before_retry 0.5
        real_server 10.3.0.11 8080 { weight 10; HTTP_GET { url { path /health; status_code 200 } } }
        real_server 10.3.0.12 8080 { weight 10; HTTP_GET { url { path /health; status_code 200 } } }
    }
    virtual_server 192.0.2.11 443 {
        name api; protocol TCP; lvs_sched wrr; lvs_method FNAT; laddr_group_name front
        waddr_group_name partners; max_connections 110; delay_loop 1; alpha; quorum 15
        real_server 10.3.0.12 880 { weight 10; TCP_CHECK { connect_port 880; connect_timeout 10 } }
        real_server 10.3.0.13 880 { weight 10; TCP_CHECK { connect_port 880; connect_timeout 10 } }
    }
    virtual_server 192.0.2.12 5432 {
        name db; protocol TCP; lvs_sched wrr; lvs_method FNAT; laddr_group_name back
        waddr_group_name office; delay_loop 1; persistence_timeout 300
        real_server 10.3.0.11 5432 { weight 10; TCP_CHECK { connect_port 5432 } }
        backup_real_server 10.3.0.13 5432 { TCP_CHECK { } }
    }
    virtual_server 192.0.2.53 53 {
        name dns; protocol UDP; lvs_sched rr; lvs_method FNAT; laddr_group_name back; delay_loop 1
        real_server 10.3.0.11 5353 { weight 10 }
        real_server 10.3.0.12 5353 { weight 10 }
    }
""")
UNEDITED = _lines("""
    local_address_group others { 10.200.1.91-10.200.1.99 }
    virtual_server 192.0.2.98 514 {
        name logs; protocol UDP; lvs_sched rr; lvs_method FNAT; laddr_group_name others
        real_server 10.3.0.13 514 { }
    }
""")


class Answers(asyncio.Protocol, asyncio.DatagramProtocol):
    """Each answer names the application."""

    def __init__(self, name: str) -> None:
        self._body = f"<{name}>"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, request: bytes) -> None:
        status = "200 OK" if request.split()[1].decode() in HEALTH_PATHS else "404 Not Found"
        answer = f"HTTP/1.0 {status}\r\nContent-Length: {len(self._body)}\r\n\r\n{self._body}"
        self._transport.write(answer.encode())
        if b"keep-alive" not in request:
            self._transport.close()

    def datagram_received(self, _request: bytes, client: tuple[str, int]) -> None:
        self._transport.sendto(self._body.encode(), client)


class CrowdedNode(Site):
    """The first node of the site, without etcd. Its files are texts, such as `FILE`."""

    def __init__(self, directory: Path, programs: Path | None = None) -> None:
        super().__init__(directory, programs, NO_DAMPING, has_neighbour=True)
        self._neighbour.turn_time = NEIGHBOUR_TURN
        self._ports = itertools.cycle(range(30_000, 60_001))  # so that no client meets an earlier one's entry

    def start(self, file: str) -> None:
        self._wire()
        self._servers.run(self._listen())
        self._neighbour.start(self._servers, "lan", [self._nodes[1]], drain_on(self.daemons.values()))
        self._start_node(1, file, has_cluster=False)
        self._start_bird(self._switch, 1, "--switch", "switch")
        self.wait_served(file)
        self._rest = self._stack.enter_context(contextlib.ExitStack())
        self._rest.enter_context(self._neighbour.resting(0))

    def text_of(self, file: str) -> str:
        text = file.replace("bgp_announcer {\n", f"bgp_announcer {{\n{self._announcer_text()}")
        return (
            text + UNEDITED + self._neighbour.text("192.0.2.99", "lvs_method FNAT", "laddr_group_name others")
        )

    def try_file(self, file: str, seconds: int) -> subprocess.CompletedProcess[str]:
        """Run a trial. The neighbour stirs for so many seconds from its reload on. Otherwise it rests,
        because each change of its pool makes the daemon read all connections."""
        self.write(1, file)
        with self.daemons[1].log.open() as log, ThreadPoolExecutor(1) as operator:
            log.read()
            command = operator.submit(self.ctl, 1, "reload", "--trial", str(seconds))
            while not command.done() and "Reload complete" not in log.read():
                time.sleep(TICK)
            self._rest.close()
            wait([command], seconds)
            self._rest.enter_context(self._neighbour.resting(0))
            return command.result()

    def reload(self, file: str) -> bool:
        """Return whether the daemon has accepted the file."""
        self.write(1, file)
        daemon = self.daemons[1]
        reply = json.loads(daemon._request("POST", "/v1/config/apply", "{}"))
        while reply["reloading"]:
            time.sleep(TICK)
            reply = json.loads(daemon._request("GET", "/v1/config"))
        return not reply["refused"]

    async def _listen(self) -> None:
        loop = asyncio.get_running_loop()
        for application, address in itertools.product(APPLICATIONS, SERVERS):
            endpoint = (address, application.server_port)

            def answers(name: str = application.name) -> Answers:
                return Answers(name)

            if application.protocol == "TCP":
                server = await loop.create_server(answers, *endpoint, backlog=1000)
            else:
                server, _ = await loop.create_datagram_endpoint(answers, endpoint)
            self._stack.callback(self._servers.call, server.close)
        self._stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((SERVERS[2], CROWDED[1]))

    # ------------------------------------------------------------ clients

    def fill(self, size: int = CROWD) -> None:
        """Bring the crowd, unless it is there."""

        def send() -> None:
            for source in itertools.product(CLIENTS, range(2000, 2000 + size // len(CLIENTS))):
                with socket.socket(type=socket.SOCK_DGRAM) as client:
                    client.bind(source)
                    client.sendto(b"a line", CROWDED)

        def is_full() -> bool:
            node = self._nodes[1]
            if int(node.call(Path("/proc/sys/net/netfilter/nf_conntrack_count").read_text)) >= size:
                return True
            node.sysctl("net.netfilter.nf_conntrack_udp_timeout", 7200)
            self._client.call(send)
            return False

        eventually(is_full, within=PATIENCE, what="the crowd")

    def _connect(self, application: Application, stack: contextlib.ExitStack) -> socket.socket:
        kind = socket.SOCK_STREAM if application.protocol == "TCP" else socket.SOCK_DGRAM
        client = stack.enter_context(socket.socket(type=kind))
        if not application.per_tick:  # the node is to know only its lasting connections
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
        client.bind((next(self._sources), next(self._ports)))
        client.settimeout(CONNECT_TIMEOUT)
        client.connect((application.address, application.port))
        client.settimeout(ANSWER_TIMEOUT)
        return client

    def _is_answered(self, application: Application, client: socket.socket | None = None) -> bool:
        try:
            with contextlib.ExitStack() as stack:
                client = client or self._connect(application, stack)
                client.sendall(b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
                return f"<{application.name}>".encode() in client.recv(200)
        except OSError:
            return False

    def wait_served(self, file: str) -> None:
        def is_whole() -> bool:
            return self._client.call(all, map(self._is_answered, APPLICATIONS * 6))

        eventually(is_whole, within=PATIENCE, every=0.3, what="all applications answer")

    @contextlib.contextmanager
    def visited(self, *, min_per_tick: int = 0) -> Iterator[Counter[Application]]:
        """Let clients come. Afterwards the result counts those that have not got the right answer."""
        failed = Counter[Application]()
        is_over = threading.Event()

        def keep_coming(lasting: list[tuple[Application, socket.socket]]) -> None:
            visits = []
            with ThreadPoolExecutor(MAX_VISITORS) as visitors:
                for _ in itertools.takewhile(lambda _: not is_over.wait(TICK), range(MAX_TICKS)):
                    for application in APPLICATIONS:
                        for _ in range(max(application.per_tick, min_per_tick)):
                            visits.append((application, visitors.submit(self._is_answered, application)))
                for application, client in lasting:
                    visits.append((application, visitors.submit(self._is_answered, application, client)))
            failed.update(application for application, visit in visits if not visit.result())

        with contextlib.ExitStack() as stack:
            lasting = [
                (application, self._client.call(self._connect, application, stack))
                for application in APPLICATIONS
                for _ in range(application.lasting)
            ]
            thread = stack.enter_context(ThreadPoolExecutor(1))
            stack.callback(self._client.call(thread.submit, keep_coming, lasting).result)
            stack.callback(is_over.set)
            yield failed
