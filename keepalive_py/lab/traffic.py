"""Clients: one that opens connections continuously and records the results, and a long connection.

Timeouts are in live time, which does not count the periods in which the machine stood still (see
`live_time`).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from dataclasses import dataclass
from typing import Final

from keepalive_py.lab.live_time import MAX_TICK
from keepalive_py.lab.namespace import LIMIT, Namespace
from keepalive_py.lab.waiting import eventually

REQUEST: Final = b"GET / HTTP/1.0\r\n\r\n"
SAMPLE_SIZE: Final = 20  # connections that `wait_servers` looks at
# After a delay, a client with a `rate` opens the connections that it has missed, but for at most so many
# seconds.
MAX_CATCH_UP: Final = 1.0


@dataclass(frozen=True)
class Attempt:
    """The result of one connection.

    - `began`, `ended`: monotonic times.
    - `server`: the server's name in the reply, or "" if there was no reply. `error` then says why.
    - `port`: the client's port, or 0 if it never connected.
    """

    began: float
    ended: float
    server: str = ""
    error: str = ""
    port: int = 0


class Request:
    """One connection in progress. `deadline` is in the live time of its client."""

    def __init__(self, target: tuple[str, int], deadline: float) -> None:
        self._target = target
        self._deadline = deadline
        self._began = time.monotonic()
        self._socket: socket.socket | None = None
        self._port = 0
        self._reply = b""

    def poll(self, live_time: float) -> Attempt | None:
        """Continue without blocking. Return the result if the connection has ended."""
        server = ""
        try:
            server = self._read_name()
            error = "" if server else "no answer"
        except BlockingIOError:
            if live_time < self._deadline:
                return None
            error = "timeout after connecting" if self._port else "timeout while connecting"
        except OSError as failure:
            error = failure.strerror or str(failure)
        if self._socket is not None:
            self._socket.close()
        return Attempt(self._began, time.monotonic(), server, error, self._port)

    def _read_name(self) -> str:
        """Connect, send and receive as far as possible without blocking, and return the body of the reply.

        Raises BlockingIOError until the reply is complete. The next call continues where this one has
        stopped.
        """
        if self._socket is None:
            family = socket.AF_INET6 if ":" in self._target[0] else socket.AF_INET
            self._socket = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            with contextlib.suppress(BlockingIOError):
                self._socket.connect(self._target)
        # `send` raises BlockingIOError until the connection is established, so `_port` also says "sent".
        if not self._port:
            self._socket.send(REQUEST)
            self._port = self._socket.getsockname()[1]
        while data := self._socket.recv(1024):
            self._reply += data
        return self._reply.rpartition(b"\r\n\r\n")[2].decode()


class Client:
    """Sends HTTP requests to `address`:`port` during its `with` block, and records the results in `attempts`.

    It wakes every `pause` seconds, and opens connections in one of two modes:
    - By default, as many as keep `lanes` connections open.
    - With `rate`, that many a second, even while earlier ones hang.

    `timeout` limits each connection, in seconds of live time.

    It polls plain sockets, because in a user-mode kernel asyncio's streams take a third of the processor at
    150 connections a second.
    """

    def __init__(
        self,
        namespace: Namespace,
        address: str,
        port: int,
        *,
        lanes: int = 2,
        pause: float = 0.01,
        rate: float = 0.0,
        timeout: float = 5.0,
    ) -> None:
        self.namespace = namespace
        self.target = (address, port)
        self.lanes = lanes
        self.pause = pause
        self.rate = rate
        self.timeout = timeout
        self.opened = 0
        self.attempts: list[Attempt] = []
        self._is_running = False

    def __enter__(self) -> Client:
        self._is_running = True
        self._task = asyncio.run_coroutine_threadsafe(self._run(), self.namespace.loop)
        return self

    def __exit__(self, *_: object) -> None:
        self._is_running = False
        self._task.result(self.timeout + LIMIT)  # wait for the open connections; LIMIT s are a margin

    async def _run(self) -> None:
        requests: list[Request] = []
        last = time.monotonic()
        live_time = 0.0
        due = 0.0  # the number of connections that `rate` asks for so far
        while self._is_running or requests:
            now = time.monotonic()
            live_time += min(now - last, MAX_TICK)  # a longer gap means that the machine stood still
            due += min(now - last, MAX_CATCH_UP) * self.rate
            last = now
            requests = self._poll(requests, live_time)
            if self._is_running:
                count = int(due) - self.opened if self.rate else self.lanes - len(requests)
                self.opened += count
                new = [Request(self.target, live_time + self.timeout) for _ in range(count)]
                requests += self._poll(new, live_time)
            await asyncio.sleep(self.pause)

    def _poll(self, requests: list[Request], live_time: float) -> list[Request]:
        """Record the connections that have ended, and return the others."""
        pending = []
        for request in requests:
            if attempt := request.poll(live_time):
                self.attempts.append(attempt)
            else:
                pending.append(request)
        return pending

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
