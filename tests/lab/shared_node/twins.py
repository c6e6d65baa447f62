"""Two nodes with session replication. Each history has two services, which differ only in the limits.

    client --+-- node 1 --+-- server
             +-- node 2 --+

The client's host is the switch too: its route to a virtual address has one node or both.
"""

import asyncio
import contextlib
import json
import socket
import time
from typing import NamedTuple

from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually
from lab.neighbour import Neighbour, drain_on
from lab.shared_node.node import FORGED, Daemon, abort, lose_packets, open_socket

NODES = (1, 2)
CLIENT = "10.64.0.1"
PORT = 80
CHECK_PORT = 81
ECHO = b"e"
HANG_UP = b"h"  # the server ends its side, and waits for the client's end
LOST_TTL = 7  # such a packet is lost before it reaches the rules of a node
LOSSY_LINK = f"""table ip link {{
    chain loss {{ type filter hook prerouting priority -450; ip ttl {LOST_TTL} drop; }}
}}"""
HEALTH_CHECK = f"TCP_CHECK {{\nconnect_port {CHECK_PORT}\nconnect_timeout 2\nretry 0\nwarmup 0\n}}"


class Twin(NamedTuple):
    """A service with an address and two servers of its own."""

    number: int
    lines: str

    @property
    def address(self):
        return f"192.0.2.{self.number}"

    @property
    def servers(self):
        return f"10.3.{self.number}.1", f"10.3.{self.number}.2"

    def block(self):
        lasting, mortal = self.servers
        return (
            f"virtual_server {self.address} {PORT} {{\nname twin{self.number}\nprotocol TCP\ndelay_loop 1\n"
            f"lvs_sched rr\nlvs_method FNAT\nladdr_group_name local\n{self.lines}"
            f"real_server {lasting} {PORT} {{\n}}\nreal_server {mortal} {PORT} {{\n{HEALTH_CHECK}\n}}\n}}\n"
        )


class Site:
    """The four hosts and the two daemons. The `stack` ends them."""

    def __init__(self, stack, directory, program, dataplane, twins, *, has_neighbour=False):
        def add_host(name):
            return stack.enter_context(contextlib.closing(Namespace(name)))

        directory.mkdir(exist_ok=True)
        self.client = add_host("client")
        self.server = add_host("server")
        self.client.ip(f"addr add {CLIENT} dev lo", f"route add blackhole {FORGED}")
        self.client.sysctl("net.ipv4.fib_multipath_hash_policy", 1)
        self.server.ip("route add local 10.3.0.0/16 dev lo")
        self.server.sysctl("net.ipv4.ip_forward", 1)  # between the nodes
        certificate, key = create_certificate(directory)
        common = (
            "global_defs {\nconntrack_memory 0\n}\nsession_replication {\nmember 10.2.1.1\nmember 10.2.2.1\n"
            f"local_range 10.200.0.0/16\ncertificate {certificate}\nkey {key}\n}}\n"
        ) + "".join(twin.block() for twin in twins)
        self._reading = asyncio.Lock()
        self._read_at = 0.0
        self._services = []
        self.daemons = []
        nodes = {number: add_host(f"node{number}") for number in NODES}
        if has_neighbour:
            neighbour = stack.enter_context(Neighbour("10.3.0."))
            common += neighbour.text("192.0.2.254", "lvs_method FNAT", "laddr_group_name local")
            neighbour.start(self.server, "lo", nodes.values(), drain_on(self.daemons))
        for number, node in nodes.items():
            self._wire(node, number, twins)
            (directory / node.name).mkdir()
            daemon = Daemon(node, directory / node.name, [program], dataplane)
            daemon.config.write_text(f"local_address_group local {{\n10.200.{number}.1\n}}\n{common}")
            daemon.start_and_wait()
            stack.callback(daemon.stop)
            self.daemons.append(daemon)
        eventually(self._is_replicating, within=90, what=self.daemons[0].tail, every=0.5)

    def _wire(self, node, number, twins):
        link(self.client, node.name, node, "front")
        link(self.server, node.name, node, "back")
        self.client.ip(f"addr add 10.1.{number}.2/24 dev {node.name}")
        self.server.ip(
            f"addr add 10.2.{number}.2/24 dev {node.name}",
            f"route add 10.200.{number}.0/24 via 10.2.{number}.1",
        )
        node.ip(
            f"addr add 10.1.{number}.1/24 dev front",
            f"addr add 10.2.{number}.1/24 dev back",
            f"route add default via 10.1.{number}.2",
            f"route add 10.2.0.0/15 via 10.2.{number}.2",
            *(f"addr add {twin.address} dev lo" for twin in twins),
        )
        node.sysctl("net.ipv4.ip_forward", 1)
        node.output(["nft", LOSSY_LINK])

    def _is_replicating(self):
        return all(daemon.status()["session_replication"].get("can_stop") for daemon in self.daemons)

    async def route(self, twin, nodes):
        hops = " ".join(f"nexthop via 10.1.{number}.1" for number in nodes)
        await asyncio.to_thread(self.client.ip, f"route replace {twin.address} src {CLIENT} {hops}")

    async def describe(self, twin):
        """Return what each node says of the service. All twins share a reading for a second."""
        async with self._reading:
            if time.monotonic() > self._read_at + 1:
                self._services = await asyncio.to_thread(self._read_services)
                self._read_at = time.monotonic()
        return [row for row in self._services if row["address"] == twin.address]

    def _read_services(self):
        texts = [daemon._request("GET", "/v1/services") for daemon in self.daemons]
        return [row for text in texts for row in json.loads(text)["services"]]

    async def wait_for_mortal(self, twin, state):
        async with asyncio.timeout(90):
            while any(row["real_servers"][1]["state"] != state for row in await self.describe(twin)):  # noqa: ASYNC110
                await asyncio.sleep(1)


@contextlib.contextmanager
def losing(connection):
    """What the socket sends in this block is lost. TCP repeats it later."""
    connection.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, LOST_TTL)
    try:
        yield
    finally:
        connection.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, -1)


class Server:
    """A real server. It needs a running event loop."""

    def __init__(self, host, address, port=PORT):
        self._loop = asyncio.get_running_loop()
        self._listener = open_socket(host)
        self._listener.bind((address, port))
        self._listener.listen(4096)
        self._sockets = {self._listener}
        self._loop.add_reader(self._listener, self._accept)

    def lose_power(self):
        for opened in self._sockets:
            lose_packets(opened)

    def close(self):
        while self._sockets:
            opened = self._sockets.pop()
            self._loop.remove_reader(opened)
            abort(opened)

    def _accept(self):
        """Take all that wait: during a flood, a turn of the event loop can last half a second."""
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self._sockets.add(connection)
                self._loop.add_reader(connection, self._serve, connection)

    def _serve(self, connection):
        with contextlib.suppress(OSError):
            request = connection.recv(1)
            if request == ECHO:
                connection.send(ECHO)
            elif request == HANG_UP:
                connection.shutdown(socket.SHUT_WR)
            if request:
                return
        self._loop.remove_reader(connection)
        self._sockets.remove(connection)
        connection.close()
