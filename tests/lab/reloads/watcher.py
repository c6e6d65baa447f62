"""Notes each change of addresses, routes, rules, links and the table, and keeps clients busy.

The kernel reports the changes, so even the shortest is seen. Only the table of IPVS has to be polled.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import socket
import struct
import subprocess
import time
from collections.abc import Iterator
from typing import NamedTuple

from lab.reloads.host_state import IPVS, SERVICES_TABLE, Facts, fact_of, ipvs_servers
from lab.reloads.network import inside
from lab.reloads.servers import HTTP
from lab.reloads.wire import SO_RCVBUFFORCE

NETLINK_NETFILTER, NFTABLES_GROUP = 12, 1 << 6
DELETE_TABLE, DELETE_SET, NEW_ELEMENT, DELETE_ELEMENT, COMMIT = 2, 11, 12, 14, 15
LABELS = {"ADDR": "address", "ROUTE": "route", "RULE": "rule", "LINK": "link"}
CLIENT_PAUSE, CLIENT_LIMIT = 0.2, 5.0  # s
CONNECTIONS = 2  # that are held to each service


class Sighting(NamedTuple):
    """A fact had this value at some moment; None: it was missing. That is an interruption if both
    configurations have another one, and agree in the facts of `given`."""

    at: float
    key: str
    value: object
    given: tuple[str, ...] = ()


class Watcher:
    def __init__(self) -> None:
        self.sightings: list[Sighting] = []
        self.changed_at = time.time()
        self._elements: dict[tuple[str, bytes], str] = {}
        self._servers: dict[str, int] = {}  # weights, as the next
        self._in_nftables: dict[str, int] = {}
        self._loop = asyncio.get_running_loop()
        self._monitors = [self._monitor("node", "link address route rule"), self._monitor("front", "route")]
        self._nftables = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        self._nftables.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
        self._nftables.bind((0, NFTABLES_GROUP))
        self._loop.add_reader(self._nftables, self._read_nftables)
        if IPVS.exists():
            self._poll_ipvs()

    def since(self, start: float) -> list[Sighting]:
        return [each for each in self.sightings if each.at >= start]

    def _see(self, key: str, value: object, *given: str) -> None:
        self.sightings.append(Sighting(time.time(), key, value, given))

    # ------------------------------------------------------------ ip monitor

    def _monitor(self, side: str, objects: str) -> subprocess.Popen[bytes]:
        with inside(side):
            child = subprocess.Popen(f"ip -o monitor label {objects}".split(), stdout=subprocess.PIPE)
        rest = bytearray()

        def read() -> None:
            *lines, rest[:] = (rest + os.read(child.stdout.fileno(), 1 << 16)).split(b"\n")
            for line in lines:
                if found := re.match(r"\[(\w+)\](Deleted )?(.*)", line.decode()):
                    self._on_change(side, LABELS[found[1]], bool(found[2]), found[3])

        self._loop.add_reader(child.stdout, read)
        return child

    def _on_change(self, side: str, kind: str, is_deleted: bool, line: str) -> None:
        self.changed_at = time.time()
        key, value = fact_of(kind, line) if side == "node" else (f"announced {line.split()[0]}", "")
        if is_deleted:
            self._see(key, None)
        elif side == "node" and kind == "route":  # the kernel does not report the loss of each IPv4 route
            self._see(key, "added again")
        elif kind == "address":
            self._see(f"arrival {key}", value)

    # ------------------------------------------------------------ the table

    def _poll_ipvs(self) -> None:
        self._on_table()
        self._loop.call_later(0.05, self._poll_ipvs)

    def _read_nftables(self) -> None:
        data = self._nftables.recv(1 << 20)
        while data:
            length, kind = struct.unpack("=IB", data[:5])
            message, data = dict(_attributes(data[20:length])), data[(length + 3) & ~3 :]
            name = message.get(2, b"").rstrip(b"\0").decode("latin-1")
            if kind == COMMIT:
                self.changed_at = time.time()
                self._in_nftables = dict(self._nftables_servers())
                self._on_table()
            elif message.get(1) != f"{SERVICES_TABLE}\0".encode():
                continue
            elif kind in (DELETE_TABLE, DELETE_SET):
                kept = (key for key in self._elements if kind == DELETE_SET and key[0] != name)
                self._elements = {key: self._elements[key] for key in kept}
            elif kind in (NEW_ELEMENT, DELETE_ELEMENT) and name.startswith(("services_", "servers")):
                for element in (dict(_attributes(each)) for _, each in _attributes(message[3])):
                    key = name, dict(_attributes(element[1]))[1]
                    self._elements.pop(key, None)
                    if kind == NEW_ELEMENT:
                        self._elements[key] = element[6].decode("latin-1")

    def _nftables_servers(self) -> Iterator[tuple[str, int]]:
        def endpoint(raw: bytes) -> str:
            size = 16 if len(raw) >= 16 else 4
            address = socket.inet_ntop(socket.AF_INET6 if size == 16 else socket.AF_INET, raw[:size])
            return f"{address} {int.from_bytes(raw[size : size + 2])}" if raw[size:] else address

        services = {}
        for (name, raw), comment in self._elements.items():
            if number := re.search(r"number=(\d+)", comment):
                place = struct.unpack("=I", raw)[0] if "mark" in name else endpoint(raw)
                services[struct.pack("=I", int(number[1]))] = f"{name.removeprefix('services_')} {place}"
        for (_, raw), comment in self._elements.items():
            if weight := re.search(r"weight=(\d+)", comment):
                yield f"server {services.get(raw[:4])} to {endpoint(raw[4:])}", int(weight[1])

    def _on_table(self) -> None:
        servers = self._in_nftables | (ipvs_servers() if IPVS.exists() else {})
        for key in servers.keys() | self._servers.keys():
            if servers.get(key) != self._servers.get(key):
                self.changed_at = time.time()
                service, _, server = key.removeprefix("server ").partition(" to ")
                # A server that is down is in neither table, but both configurations check it.
                given = (f"service {service}", f"probe {server.split()[0]} port") if key in servers else ()
                self._see(key, servers.get(key), *given)
        self._servers = servers

    # ------------------------------------------------------------ clients

    async def answers(self, facts: Facts) -> Facts:
        """Return for each service of the table whether a client gets an answer, and as whom it is seen."""

        async def ask(service: str) -> tuple[str, object]:
            with contextlib.suppress(OSError), contextlib.closing(Client(service)) as client:
                _, seen_as = await client.ask()
                return f"answer {service}", "as local address" if seen_as.startswith("10.200.") else seen_as
            return "", None

        found = await asyncio.gather(*map(ask, _services_for_clients(facts)))
        return {key: value for key, value in found if key}

    @contextlib.asynccontextmanager
    async def clients(self, facts: Facts, is_busy: asyncio.Event):
        """Hold connections to the services that answer, and open new ones while `is_busy` is set."""
        services = [key.removeprefix("answer ") for key in facts if key.startswith("answer ")]
        held = [Client(service) for service in services for _ in range(CONNECTIONS)]
        ends = await asyncio.gather(*(client.ask() for client in held), return_exceptions=True)
        established = [(client, end) for client, end in zip(held, ends, strict=True) if type(end) is list]

        async def hold(client: Client, server: str, seen_as: str) -> None:
            way = f"{client.service} to {server} "
            try:
                is_last = False
                while not is_last:
                    await asyncio.sleep(CLIENT_PAUSE if is_busy.is_set() else 0.7)
                    is_last = is_over
                    await client.ask()
            except OSError as error:
                given = keys(f"server {way}", f"method {way}", f"address {seen_as}/")
                self._see(f"answer {client.service}", f"connection to {server} lost: {error!r}", *given)

        async def knock(service: str) -> None:
            failure = ""
            while is_busy.is_set():
                with contextlib.closing(Client(service)) as client:
                    try:
                        await client.ask()
                    except OSError as error:
                        # Otherwise its server may have left, or be a new one that is dead.
                        failure = failure if client.is_connected else f"new connection failed: {error!r}"
                await asyncio.sleep(CLIENT_PAUSE)
            if failure and not has_dead_server(service):  # which a client can meet before the watcher has
                self._see(f"answer {service}", failure, *ways(service))

        def has_dead_server(service: str) -> bool:
            seen = (each for each in self.since(began) if each.value)
            return any(each.key.startswith(f"server {service} to 10.2.2.") for each in seen)

        def ways(service: str) -> list[str]:
            """Return the facts about the servers and the address. If they change, a packet may be lost."""
            places = f"address {service.split()[1]}/", "address 10.200."
            return keys(f"server {service} to ", f"method {service} to ", *places)

        def keys(*beginnings: str) -> list[str]:
            return [key for key in facts if key.startswith(beginnings)]

        began, is_over = time.time(), False
        tasks = asyncio.gather(*(hold(client, *end) for client, end in established), *map(knock, services))
        try:
            yield
        finally:
            is_over = True
            is_busy.clear()
            await tasks
            for client in held:
                client.close()


def _services_for_clients(facts: Facts) -> set[str]:
    """An address that VRRP has given up is reached only while the client remembers its MAC address."""
    present = {key.split()[1].partition("/")[0] for key in facts if key.startswith("address ")}
    found = (re.fullmatch(rf"server (tcp. (\S+) \d+) to \S+ {HTTP}", key) for key in facts)
    return {
        each[1]
        for each in found
        if each and (each[2] in present or not each[2].startswith(("10.3.", "fd03:")))
    }


class Client:
    def __init__(self, service: str) -> None:
        self.service, self.is_connected = service, False
        with inside("front"):
            self._socket = socket.socket(socket.AF_INET6 if ":" in service else socket.AF_INET)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    async def ask(self) -> list[str]:
        """Return the server, and the address that it sees. Raises OSError."""
        loop, (_, address, port) = asyncio.get_running_loop(), self.service.split()
        async with asyncio.timeout(CLIENT_LIMIT):
            if not self.is_connected:
                await loop.sock_connect(self._socket, (address, int(port)))
                self.is_connected = True
            await loop.sock_sendall(self._socket, b"client\n")
            if answer := await loop.sock_recv(self._socket, 200):
                return answer.decode().split()[:2]
        raise ConnectionAbortedError

    def close(self) -> None:
        self._socket.close()


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while len(data) >= 4:
        length, kind = struct.unpack("=HH", data[:4])
        yield kind & 0x3FFF, data[4:length]
        data = data[(length + 3) & ~3 :]
