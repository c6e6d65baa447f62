"""Exchange messages with one name server by TCP (RFC 7766).

UDP is never used. Consul cuts such an answer short without setting the flag for it, and the servers that it
leaves out would be drained.
"""

from __future__ import annotations

import asyncio
import os
from typing import Final, NamedTuple

from keepalive_py.net import Endpoint
from keepalive_py.pools.dns.answers import Cause, LookupFailed

__all__ = ["NameServer"]

TIMEOUT: Final = 3.0  # seconds for an exchange, without the wait for its turn
# The limit applies separately to normal queries and to slow ones (see `_slow_queries`). dnsmasq serves 20
# connections at a time.
MAX_CONNECTIONS: Final = 8
# dnsmasq forks for each connection, and that process does not see later changes of the records.
# So a connection is reused only briefly.
MAX_CONNECTION_AGE: Final = 0.25  # seconds
ID_SIZE: Final = 2  # bytes at the start of each message
LENGTH_SIZE: Final = 2  # bytes before each message


class _Connection(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    usable_until: float


class NameServer:
    """A small pool of TCP connections to one name server.

    A connection carries one query at a time. Name servers answer in order, so a slow query would delay those
    behind it. Concurrent queries wait for their turn, and then reuse the idle connections.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self._idle: list[_Connection] = []
        self._idle_timer: asyncio.TimerHandle | None = None
        self._normal_slots = asyncio.Semaphore(MAX_CONNECTIONS)
        self._slow_slots = asyncio.Semaphore(MAX_CONNECTIONS)
        # The queries that timed out at their last attempt, without their id. They wait for `_slow_slots`, so
        # that they cannot occupy the connections of the other queries.
        self._slow_queries: set[bytes] = set()
        # Two counters, which a query compares before and after a wait: all replies, and the timeouts during
        # which no other query had a reply either.
        self._reply_count = 0
        self._outage_count = 0

    async def exchange(self, query: bytes) -> bytes:
        """Return the reply to a query. Raises LookupFailed."""
        content = query[ID_SIZE:]
        outages_before = self._outage_count
        semaphore = self._slow_slots if content in self._slow_queries else self._normal_slots
        async with semaphore:
            # If the server fell silent while this query waited, fail at once. One after the other, 500
            # queries would take minutes to time out.
            if self._outage_count != outages_before:
                raise self._no_answer()
            try:
                reply = await self._send_in_time(query)
            except TimeoutError:
                self._slow_queries.add(content)
                raise self._no_answer() from None
            except EOFError:
                raise LookupFailed(Cause.TRUNCATED, f"{self.endpoint} has closed the connection") from None
            except OSError as error:
                reason = os.strerror(error.errno) if error.errno else type(error).__name__
                raise LookupFailed(Cause.UNREACHABLE, f"{self.endpoint} by TCP: {reason}") from None
        self._slow_queries.discard(content)
        return reply

    def _no_answer(self) -> LookupFailed:
        return LookupFailed(Cause.TIMEOUT, f"no answer from {self.endpoint} by TCP")

    async def _send_in_time(self, query: bytes) -> bytes:
        replies_before = self._reply_count
        try:
            async with asyncio.timeout(TIMEOUT):
                reply = await self._send(query)
        except TimeoutError:
            if self._reply_count == replies_before:
                self._outage_count += 1
            raise
        self._reply_count += 1
        return reply

    def close_idle(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        while self._idle:
            self._idle.pop().writer.close()

    async def _send(self, query: bytes) -> bytes:
        loop = asyncio.get_running_loop()
        while self._idle:
            connection = self._idle.pop()
            if loop.time() > connection.usable_until:
                connection.writer.close()
                continue
            try:
                return await self._send_on(connection, query)
            except (EOFError, ConnectionError):
                break  # a name server may close a connection after any answer (RFC 7766, 6.2.4)
        reader, writer = await asyncio.open_connection(str(self.endpoint.address), self.endpoint.port)
        return await self._send_on(_Connection(reader, writer, loop.time() + MAX_CONNECTION_AGE), query)

    async def _send_on(self, connection: _Connection, query: bytes) -> bytes:
        try:
            connection.writer.write(len(query).to_bytes(LENGTH_SIZE) + query)
            length = int.from_bytes(await connection.reader.readexactly(LENGTH_SIZE))
            reply = await connection.reader.readexactly(length)
        except BaseException:
            connection.writer.close()
            raise
        self._idle.append(connection)
        if self._idle_timer is None:
            self._idle_timer = asyncio.get_running_loop().call_later(MAX_CONNECTION_AGE, self.close_idle)
        return reply
