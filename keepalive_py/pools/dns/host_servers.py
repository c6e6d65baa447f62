"""The name servers of this host, from resolv.conf(5)."""

from __future__ import annotations

import asyncio
import contextlib
import math
from functools import partial
from typing import Final

from keepalive_py.config.blocks.dns_pool import DNS_PORT
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.pools.dns.answers import Cause, LookupFailed
from keepalive_py.sources.files import content_of
from keepalive_py.system import disk
from keepalive_py.system.conditions import evidence_of

__all__ = ["HostNameServers", "parse_resolv_conf"]

RESOLV_CONF: Final = "/etc/resolv.conf"
MAX_AGE: Final = 5.0  # seconds after which the file is read again
MAX_NAME_SERVERS: Final = 3  # as in the C library
LOCAL_NAME_SERVER: Final = Endpoint(parse_address("127.0.0.1"), DNS_PORT)


def parse_resolv_conf(text: str) -> tuple[Endpoint, ...]:
    """Return the name servers in the text of a resolv.conf, or 127.0.0.1 if it names none."""
    servers = []
    for line in text.splitlines():
        words = line.split()
        if len(words) > 1 and words[0] == "nameserver":
            with contextlib.suppress(ValueError):  # the C library skips such a line too
                servers.append(Endpoint(parse_address(words[1]), DNS_PORT))
    return tuple(servers[:MAX_NAME_SERVERS]) or (LOCAL_NAME_SERVER,)


class HostNameServers:
    """Caches the name servers of resolv.conf for MAX_AGE, so that a change of the file needs no reload.

    While the file is missing or unreadable, the last known name servers stay in use.
    """

    def __init__(self, path: str = RESOLV_CONF) -> None:
        self._path = path
        self._servers: tuple[Endpoint, ...] = ()
        self._error = ""
        self._read_at = -math.inf
        self._lock = asyncio.Lock()

    async def get(self) -> tuple[Endpoint, ...]:
        """Raises LookupFailed."""
        async with self._lock:
            loop = asyncio.get_running_loop()
            if loop.time() - self._read_at >= MAX_AGE:
                await self._read()
                self._read_at = loop.time()
        if not self._servers:
            raise LookupFailed(Cause.UNREACHABLE, f"no name server is known: {self._error}")
        return self._servers

    async def _read(self) -> None:
        try:
            content = await disk.run(self._path, partial(content_of, self._path))
        except FileNotFoundError:
            self._servers = self._servers or (LOCAL_NAME_SERVER,)
        except OSError as error:
            self._error = evidence_of(error)
        else:
            self._servers = parse_resolv_conf(content.decode(errors="replace"))
