"""Three nodes with BIRD and etcd behind a switch, real servers, and clients. Each has a network namespace."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually
from lab.etcd import FAST_ELECTION
from lab.neighbour import Neighbour, drain_on
from lab.rollouts.changes import (
    BUSY_ADDRESSES,
    CLIENTS,
    HEALTH_PATHS,
    NODES,
    PORTS,
    SERVERS,
    ServerFailure,
    SharedFile,
)

ETCD = "http://10.3.0.254:2379"
SETTLE_TIME = 1.5  # s
PATIENCE = 60.0  # s for anything that has to happen
REQUEST_GAP = 0.1  # s between two requests to each busy service
CONNECT_TIMEOUT = 0.9  # s; a repeated SYN could get another node
ANSWER_TIMEOUT = 5.0  # s
MAX_VISITORS = 32  # threads; enough for all requests to time out
MAX_TRAFFIC_TIME = 7200.0  # s
REQUESTS_PER_LOOK = 18  # to each service, so that all nodes, servers and local addresses get some
# Where harm reaches all nodes again and again, the addresses would stay away for minutes.
NO_DAMPING = "hold_down 1\ndamping_half_life 0"


class Site:
    """The cluster with its network, and the operator's commands.

    `programs` is the directory with keepalive-py and keepalive-ctl. `failed_at` has the times at which the
    failed requests of the steady traffic began."""

    def __init__(
        self,
        directory: Path,
        programs: Path | None = None,
        announcer_lines: str = "",
        *,
        has_neighbour: bool = False,
        settle_time: float = SETTLE_TIME,
    ) -> None:
        self.failed_at: list[float] = []
        self.failed_addresses: list[str] = []
        self.daemons: dict[int, KeepalivePy] = {}
        self._directory = directory
        self._settle_time = settle_time
        self._programs = programs or Path(sys.executable).parent
        self._announcer_lines = announcer_lines
        self._stack = contextlib.ExitStack()
        self._sources = itertools.cycle(CLIENTS)
        self._client = self._namespace("client")
        self._switch = self._namespace("switch")
        self._servers = self._namespace("servers")
        self._nodes = {number: self._namespace(f"node{number}") for number in NODES}
        self._neighbour = self._stack.enter_context(Neighbour("10.3.0.")) if has_neighbour else None

    def close(self) -> None:
        self._stack.close()

    def _namespace(self, name: str) -> Namespace:
        return self._stack.enter_context(contextlib.closing(Namespace(name)))

    def _spawn(self, namespace: Namespace, *command: object) -> None:
        with (self._directory / f"{namespace.name}.{command[0]}.log").open("w") as log:
            process = namespace.call(subprocess.Popen, list(map(str, command)), stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    # ------------------------------------------------------------ the start

    def start(self, file: SharedFile) -> None:
        """Return when all nodes run the file as their first version, and clients use them."""
        self._wire()
        self._servers.run(self._listen())
        if self._neighbour is not None:
            self._neighbour.start(self._servers, "lan", self._nodes.values(), drain_on(self.daemons.values()))
        storage = ("--data-dir", self._directory / "etcd", "--unsafe-no-fsync")
        urls = ("--listen-client-urls", ETCD, "--advertise-client-urls", ETCD)
        self._spawn(self._servers, "etcd", *storage, *urls, *FAST_ELECTION)
        for number in NODES:
            self._start_node(number, file)
        others = [word for number in NODES[1:] for word in ("--node", f"10.0.0.{number}")]
        self._start_bird(self._switch, 1, "--switch", "switch", *others)
        self.wait_served(file)
        eventually(
            lambda: len(self.cluster_status().get("nodes", ())) == 3, within=PATIENCE, what="the cluster"
        )
        self.ctl(1, "cluster", "config", "put", "--at-once").check_returncode()
        self._client.call(self._start_traffic)

    def _wire(self) -> None:
        link(self._client, "eth0", self._switch, "clients")
        self._client.ip(*(f"address add {address}/24 dev eth0" for address in CLIENTS))
        self._client.ip("route add default via 10.1.0.1")
        self._switch.ip("address add 10.1.0.1/24 dev clients")
        self._switch.sysctl("net.ipv4.ip_forward", 1)
        self._switch.sysctl("net.ipv4.fib_multipath_hash_policy", 1)
        self._switch.ip("link add lan up type bridge", "address add 10.0.0.254/24 dev lan")
        self._servers.ip("link add lan up type bridge", "address add 10.3.0.254/24 dev lan")
        self._servers.ip(*(f"address add {address}/24 dev lan" for address in SERVERS))
        for number, node in self._nodes.items():
            for interface, other in (("eth0", self._switch), ("eth1", self._servers)):
                link(node, interface, other, node.name)
                other.ip(f"link set {node.name} master lan")
            node.ip(f"address add 10.0.0.{number}/24 dev eth0", f"address add 10.3.0.{number}/24 dev eth1")
            node.ip("route add default via 10.0.0.254")
            node.sysctl("net.ipv4.ip_forward", 1)
            node.sysctl("net.ipv4.conf.all.arp_ignore", 1)
            for name in ("kavip", "kadrain", "kahold"):  # not each kernel has dummy links
                node.ip(f"link add {name} up type veth peer name {name}-end", f"link set {name}-end up")
            self._servers.ip(f"route add 10.200.{number}.0/24 via 10.3.0.{number}")

    def _start_node(self, number: int, file: SharedFile, *, has_cluster: bool = True) -> None:
        home = self._directory / f"node{number}"
        home.mkdir()
        options = ("-i", home.name, "--dataplane", "nftables", "--state-directory", str(home / "state"))
        daemon = KeepalivePy(self._nodes[number], home, options=options)
        daemon.program = str(self._programs / "keepalive-py")
        self.daemons[number] = daemon
        self.write(number, file)
        if has_cluster:
            (home / "keepalive_py.conf").write_text(
                f"cluster {{\nnode {home.name}\nendpoint {ETCD}\n{self._shared_lines(home)}"
                f"settle_time {self._settle_time}\n}}\n"
            )
        daemon.start()
        self._stack.callback(daemon.kill)
        self._start_bird(self._nodes[number], number)

    def _shared_lines(self, home: Path) -> str:
        return f"config_file {home}/keepalived.conf\n"

    def _start_bird(self, namespace: Namespace, number: int, *options: str) -> None:
        source = ("-f", str(self.daemons[number].config), "--config-id", f"node{number}")
        command = [str(self._programs / "keepalive-ctl"), "render", "bird", *source, *options]
        path = self._directory / f"{namespace.name}.bird"
        path.write_text(namespace.output(command))
        self._spawn(namespace, "bird", "-f", "-c", path, "-s", f"{path}.ctl")

    # ------------------------------------------------------------ the operator

    def _announcer_text(self) -> str:
        lines = ["local_as 65101", "drain_time 1"]
        lines += [f"@node{number} state_directory {self._directory}/node{number}/state" for number in NODES]
        lines += ["peer switch {", "address 10.0.0.254", "remote_as 65000", "bfd off"]
        lines += [f"@node{number} local 10.0.0.{number}" for number in NODES]
        return "\n".join((*lines, "}", self._announcer_lines, ""))

    def text_of(self, file: SharedFile) -> str:
        text = file.text(self._announcer_text())
        if self._neighbour is not None:
            local = [f"@node{number} 10.200.{number}.99" for number in NODES]
            text += "\n".join(("local_address_group neighbour {", *local, "}"))
            text += self._neighbour.text("192.0.2.99", "lvs_method FNAT", "laddr_group_name neighbour")
        return text

    def write(self, number: int, file: SharedFile) -> None:
        self.daemons[number].config.write_text(self.text_of(file))

    def ctl(self, number: int, *words: str) -> subprocess.CompletedProcess[str]:
        command = [self._programs / "keepalive-ctl", "--control", self.daemons[number].control, *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=4 * PATIENCE, check=False)

    def cluster_status(self) -> dict:
        return json.loads(self.ctl(1, "cluster", "status", "--json").stdout or "{}")

    def count_trials(self) -> dict[int, int]:
        """Return how many versions each node has tried."""
        logs = {number: daemon.log.read_text() for number, daemon in self.daemons.items()}
        return {number: log.count("Cluster: applying version") for number, log in logs.items()}

    # ------------------------------------------------------------ servers and clients

    async def _listen(self) -> None:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
                path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
                status = "200 OK" if path in HEALTH_PATHS else "404 Not Found"
                writer.write(f"HTTP/1.0 {status}\r\nContent-Length: 0\r\n\r\n".encode())

        for port in PORTS:
            server = await asyncio.start_server(answer, SERVERS, port, backlog=1000)
            self._stack.callback(self._servers.call, server.close)

    @contextlib.contextmanager
    def failing(self, failure: ServerFailure) -> Iterator[None]:
        verdict = "drop" if failure.is_silent else "meta l4proto tcp reject with tcp reset"
        rule = f"type filter hook input priority 0; ip daddr {failure.server} {verdict};"
        self._servers.output(["nft", "-f", "-"], stdin=f"table ip failure {{ chain input {{ {rule} }}; }}\n")
        try:
            yield
        finally:
            self._servers.output(["nft", "delete", "table", "ip", "failure"])

    def _request(self, address: str, port: int) -> bool:
        """Return whether a client gets its answer. Call it in the client's namespace. With a blocking
        socket, a connection does not fail because a busy machine has stopped this process."""
        try:
            source = (next(self._sources), 0)
            with socket.create_connection((address, port), CONNECT_TIMEOUT, source) as client:
                client.settimeout(ANSWER_TIMEOUT)
                client.sendall(b"GET / HTTP/1.0\r\n\r\n")
                return b"200 OK" in client.recv(200)
        except OSError:
            return False

    def _next_visits(self) -> Sequence[str]:
        return BUSY_ADDRESSES

    def _start_traffic(self) -> None:
        """Call it in the client's namespace, which new threads inherit."""
        visitors = self._stack.enter_context(ThreadPoolExecutor(MAX_VISITORS))
        is_over = threading.Event()
        self._stack.callback(is_over.set)

        def visit(address: str) -> None:
            began = time.monotonic()
            if not self._request(address, 80):
                self.failed_at.append(began)
                self.failed_addresses.append(address)

        def keep_coming() -> None:
            end = time.monotonic() + MAX_TRAFFIC_TIME
            while not is_over.wait(REQUEST_GAP) and time.monotonic() < end:
                with contextlib.suppress(RuntimeError):  # the pool has just been shut down
                    for address in self._next_visits():
                        visitors.submit(visit, address)

        visitors.submit(keep_coming)

    def is_served(self, file: SharedFile) -> bool:
        """Return whether real clients get their answers from all services of the file."""
        services = file.services * REQUESTS_PER_LOOK
        return self._client.call(all, (self._request(service.address, service.port) for service in services))

    def _has_all_routes(self, file: SharedFile) -> bool:
        routes = json.loads(self._switch.output(["ip", "-json", "route"]))
        hops = {route["dst"]: len(route.get("nexthops", ())) for route in routes}
        return all(hops.get(service.address) == len(NODES) for service in file.services)

    def wait_served(self, file: SharedFile) -> None:
        """Wait until all servers are up, and all nodes serve clients. Raises LabError."""

        def is_whole() -> bool:
            if not self._has_all_routes(file):
                return False
            counts = [daemon.status()["servers"] for daemon in self.daemons.values()]
            return all(count["alive"] == count["total"] for count in counts) and self.is_served(file)

        eventually(is_whole, within=PATIENCE, every=0.2, what="clients are served by all nodes")
