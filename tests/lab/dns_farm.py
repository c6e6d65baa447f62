"""A node whose real servers come from DNS and are replaced, under short and long requests."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from keepalive_py.lab.waiting import equal, eventually
from lab.chain import PORT, VIP, Chain
from lab.name_servers import DNS_PORT, NAME, NameServerProgram

OLD = [f"10.4.0.{number}" for number in range(101, 121)]
NEW = [f"10.4.0.{number}" for number in range(201, 221)]
SHORT_PAUSE = 0.02  # s between two short requests
LONG_REQUESTS = 40  # at a time
LONG_TIME = 4.0  # s
LONG_PAUSE = 0.2  # s between two parts of a long request
TIMEOUT = 20.0  # s


def service(
    *, port: int | None = PORT, method: str = "FNAT", scheduler: str = "wrr", min_ttl: float = 0.2
) -> str:
    return f"""
virtual_server {VIP[4]} 80 {{
    protocol TCP
    lvs_sched {scheduler}
    lvs_method {method}
    {"laddr_group_name pool4" if method == "FNAT" else ""}
    delay_loop 1
    dns_pool {NAME} {port or ""} {{
        allowed_network 10.4.0.0/24
        nameserver 127.0.0.1 {DNS_PORT}
        min_ttl {min_ttl}
        TCP_CHECK {{
            connect_timeout {TIMEOUT}
        }}
    }}
}}
"""


class DnsFarm(Chain):
    """The servers shut down as web servers do: they close their port, and finish the open requests."""

    def __init__(self, directory: Path, dataplane: str, *arguments: type) -> None:
        super().__init__(directory, dataplane, *arguments)
        self.server.add_addresses("up", *OLD, *NEW)
        self.completed: Counter[str] = Counter()  # by kind of request
        self.failures: list[str] = []
        self.served_by: Counter[str] = Counter()
        self._is_loading = False

    def open_port(self, address: str) -> None:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(ConnectionError), contextlib.closing(writer):
                while await reader.readline():
                    writer.write(f"{address}\n".encode())

        self._listeners[address] = self.server.run(asyncio.start_server(answer, address, PORT))

    def servers(self) -> list[dict[str, Any]]:
        return json.loads(self.daemon._request("GET", "/v1/servers"))["servers"]

    def states(self) -> dict[str, str]:
        return {server["address"]: server["state"] for server in self.servers()}

    def wait_up(self, addresses: list[str]) -> None:
        """Wait until exactly these servers get new clients."""

        def up() -> list[str]:
            return sorted(address for address, state in self.states().items() if state == "up")

        equal(up, sorted(addresses), within=30, what=self.daemon.tail)
        eventually(lambda: self.daemon.status()["table"]["in_sync"], within=30, what="the table")

    def replace_all(
        self, names: NameServerProgram, at_a_time: int, wait: Callable[[list[str]], None]
    ) -> None:
        """Replace OLD by NEW. `wait` gets the listed servers, and returns when the others may shut down."""
        for done in range(0, len(OLD), at_a_time):
            end = done + at_a_time
            for address in NEW[done:end]:
                self.open_port(address)
            listed = NEW[:end] + OLD[end:]
            names.publish(listed, PORT)
            wait(listed)
            for address in OLD[done:end]:
                self.stop_server(address)

    def replace_without_notice(self, names: NameServerProgram, at_a_time: int, lag: float) -> None:
        """Replace OLD by NEW, while DNS shows each change only `lag` seconds later."""
        for done in range(0, len(OLD), at_a_time):
            end = done + at_a_time
            for address in NEW[done:end]:
                self.open_port(address)
            for address in OLD[done:end]:
                self._refuse_new_clients(address)
            time.sleep(lag)
            for address in OLD[done:end]:
                self.stop_server(address)
            names.publish(NEW[:end] + OLD[end:], PORT)

    def _refuse_new_clients(self, address: str) -> None:
        """Answer SYNs as a closed port does. With close(2) the server itself would reset the connections that
        it has not accepted yet, which no balancer can prevent."""
        (listener,) = self._listeners[address].sockets
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")

    @contextlib.contextmanager
    def load(self) -> Iterator[None]:
        """Send requests during the block, and let the last ones end."""
        self._is_loading = True
        running = asyncio.run_coroutine_threadsafe(self._send_requests(), self.client.loop)
        try:
            yield
        finally:
            self._is_loading = False
            running.result(LONG_TIME + 2 * TIMEOUT)

    async def _send_requests(self) -> None:
        async def repeat(kind: str, parts: int, pause: float, first_pause: float) -> None:
            await asyncio.sleep(first_pause)
            while self._is_loading:
                await self._request(kind, parts)
                await asyncio.sleep(pause)

        parts = round(LONG_TIME / LONG_PAUSE)
        starts = (number * LONG_TIME / LONG_REQUESTS for number in range(LONG_REQUESTS))
        await asyncio.gather(
            repeat("short", 1, SHORT_PAUSE, 0), *(repeat("long", parts, 0, at) for at in starts)
        )

    async def _request(self, kind: str, parts: int) -> None:
        began = time.monotonic()
        try:
            async with asyncio.timeout(TIMEOUT + parts * LONG_PAUSE):
                reader, writer = await asyncio.open_connection(VIP[4], 80)
                with contextlib.closing(writer):
                    for part in range(parts):
                        await asyncio.sleep(LONG_PAUSE if part else 0)
                        writer.write(b"?\n")
                        server = await reader.readuntil(b"\n")
        except (OSError, EOFError) as error:
            self.failures.append(f"{kind}: {type(error).__name__} after {time.monotonic() - began:.2f} s")
            await asyncio.sleep(SHORT_PAUSE)
        else:
            self.completed[kind] += 1
            self.served_by[server.decode().strip()] += 1
