"""Clients: one that opens connections continuously and records the results, and a long connection."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from concurrent.futures import Future
from typing import Final

from keepalive_py.dataclasses import dataclass
from keepalive_py.lab.live_time import within
from keepalive_py.lab.namespace import LIMIT, Namespace
from keepalive_py.lab.waiting import eventually

REQUEST: Final = b"GET / HTTP/1.0\r\n\r\n"
SAMPLE_SIZE: Final = 20  # connections that `wait_servers` looks at


@dataclass(frozen=True)
class Attempt:
    """One connection. Times are monotonic seconds. `server`: the name in the reply; `error`: why there was
    none; `port`: the local port, once connected."""

    began: float
    ended: float
    server: str = ""
    error: str = ""
    port: int = 0


async def request_name(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
    """Return the body of the reply: the name of the server."""
    try:
        writer.write(REQUEST)
        reply = await reader.read()
    finally:
        writer.close()
    return reply.rpartition(b"\r\n\r\n")[2].decode()


class Client:
    """Requests the name of the server at `address`:`port`, again and again inside of its `with` block.

    `lanes`: connections at a time; `pause`: seconds between two of a lane; `interval`: least seconds from
    the begin of one to that of the next; `timeout`: seconds of live time for a connection and for a reply.
    """

    def __init__(
        self,
        namespace: Namespace,
        address: str,
        port: int,
        *,
        lanes: int = 2,
        pause: float = 0.01,
        interval: float = 0.0,
        timeout: float = 5.0,
    ) -> None:
        self.namespace = namespace
        self.target = (address, port)
        self.lanes = lanes
        self.pause = pause
        self.interval = interval
        self.timeout = timeout
        self.attempts: list[Attempt] = []
        self._is_running = False
        self._lanes: list[Future[None]] = []

    def __enter__(self) -> Client:
        self._is_running = True
        loop = self.namespace.loop
        self._lanes = [asyncio.run_coroutine_threadsafe(self._run_lane(), loop) for _ in range(self.lanes)]
        return self

    def __exit__(self, *_: object) -> None:
        self._is_running = False
        for lane in self._lanes:
            lane.result(self.timeout + LIMIT)

    async def _run_lane(self) -> None:
        while self._is_running:
            attempt = await self._attempt()
            self.attempts.append(attempt)
            await asyncio.sleep(max(self.pause, attempt.began + self.interval - attempt.ended))

    async def _attempt(self) -> Attempt:
        began = time.monotonic()
        server, error, port = "", "", 0
        try:
            reader, writer = await within(self.timeout, self._connect())
            port = writer.get_extra_info("sockname")[1]
            server = await within(self.timeout, request_name(reader, writer))
            error = "" if server else "no answer"
        except TimeoutError:
            error = "timeout after connecting" if port else "timeout while connecting"
        except OSError as failure:
            error = os.strerror(failure.errno) if failure.errno else str(failure)
        return Attempt(began, time.monotonic(), server, error, port)

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        family = socket.AF_INET6 if ":" in self.target[0] else socket.AF_INET
        return await asyncio.open_connection(*self.target, family=family)

    def errors(self, since: float = 0.0) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.error and attempt.began >= since]

    def servers(self, since: float = 0.0) -> set[str]:
        """Return the names of the servers that replied to connections begun after `since`."""
        return {attempt.server for attempt in self.attempts if attempt.server and attempt.began >= since}

    def reply_count(self, since: float = 0.0) -> int:
        return sum(1 for attempt in self.attempts if attempt.server and attempt.began >= since)

    def wait_servers(self, *servers: str, limit: float = LIMIT) -> None:
        """Wait until the last connections were served by exactly these servers."""

        def is_reached() -> bool:
            recent = self.attempts[-SAMPLE_SIZE:]
            return len(recent) == SAMPLE_SIZE and {attempt.server for attempt in recent} == set(servers)

        eventually(is_reached, within=limit, what=lambda: f"replies of {servers}; last: {self.attempts[-3:]}")

    def wait_connections(self, count: int = 50, limit: float = LIMIT) -> None:
        """Wait until `count` more connections have ended, with a reply or an error."""
        total = len(self.attempts) + count
        eventually(lambda: len(self.attempts) >= total, within=limit, what=f"{count} more connections")


class Stream:
    """One long connection to an echo server."""

    def __init__(self, namespace: Namespace, address: str, port: int) -> None:
        self._socket = namespace.call(socket.create_connection, (address, port), 10)
        self._sent = 0

    def alive(self) -> bool:
        """Send a new message and return whether it comes back."""
        self._sent += 1
        message = f"{self._sent:08d}".encode()
        try:
            self._socket.sendall(message)
            return self._socket.recv(64) == message
        except OSError:
            return False

    def close(self) -> None:
        self._socket.close()
