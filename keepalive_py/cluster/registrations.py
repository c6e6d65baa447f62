"""Real servers that registered themselves, for the configuration of the nodes.

The key is `servers/POOL/ADDRESS:PORT`, usually with a lease. The value is a JSON object with simple fields,
such as `weight`. The state directory gets a file for each pool, which a virtual server can include, and one
with all fields, which templates see as `registered.POOL`. The order of the servers is the same on all nodes.

Key and value become a part of a configuration, which can run scripts as root. So each text has to be one word
without any character that has a meaning there.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Mapping
from typing import Final

from keepalive_py.cluster.etcd import EtcdClient, Item
from keepalive_py.cluster.keys import Keys
from keepalive_py.cluster.saved_pools import read_registered, write_registered
from keepalive_py.config.blocks.cluster import NAME
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["SERVER", "SERVERS", "Registrations", "parse_server"]

SERVERS: Final = "servers/"  # prefix of the keys
SERVER: Final = Format(SERVERS, 1)
GATHER_TIME: Final = 0.3  # seconds in which several changes become one reload
# A server that is missing after a connection was lost may only not have renewed its lease yet.
MISSING_TIME: Final = 30.0  # seconds

INCLUDED: Final = "registered"  # directory of the files that a virtual server can include
MAX_WEIGHT: Final = 65535
MAX_PORT: Final = 65535
WORD: Final = re.compile(r"[\w.:/+=,-]+", re.ASCII)
BLOCK: Final = """\
real_server {address} {port} {{
    weight {weight}
    TCP_CHECK {{
    }}
}}
"""


class Registrations:
    """The known servers are in a file of the state directory, so that a restart finds them without etcd."""

    def __init__(self, state: StateDirectory, request_reload: Callable[[], None]) -> None:
        self.keys = Keys(SERVER, format_server)
        self._servers: dict[str, str] = {}  # the JSON text of each, by POOL/ADDRESS:PORT
        self._missing: set[str] = set()  # known before, but not in etcd
        self._state = state
        self._request_reload = request_reload
        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    async def load(self) -> None:
        """Read the servers that were known before."""
        self._servers = await asyncio.to_thread(read_saved, self._state)

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        time_slice, is_changed = TimeSlice(), False
        if is_complete:
            self.keys.unreadable.clear()
        for name, item in items.items():
            text = self.keys.read(name, item.value)
            self._missing.discard(name)
            if item.value is None:
                is_changed |= self._servers.pop(name, None) is not None
            elif text is not None and text != self._servers.get(name):
                self._servers[name] = text
                is_changed = True
            await time_slice.checkpoint()
        if is_changed:
            self._changed.set()
        if is_complete:
            self._missing = set()
            for name in list(self._servers):
                if name not in items:
                    self._missing.add(name)
                await time_slice.checkpoint()
            self.close()
            if self._missing:
                self._timer = asyncio.get_running_loop().call_later(MISSING_TIME, self._remove_missing)

    async def repair(self, client: EtcdClient, items: Mapping[str, Item], seen_at: float) -> None:
        """Do nothing: servers register again when their lease is gone."""

    async def run(self) -> None:
        """Write the file and reload after changes."""
        while True:
            await self._changed.wait()
            await asyncio.sleep(GATHER_TIME)
            self._changed.clear()
            if await asyncio.to_thread(save_pools, self._state, dict(self._servers)):
                log.info(f"Cluster: {len(self._servers)} real servers are registered")
                self._request_reload()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _remove_missing(self) -> None:
        for name in self._missing:
            del self._servers[name]
        self._missing = set()
        self._changed.set()


def read_saved(state: StateDirectory) -> dict[str, str]:
    """Return the JSON texts of the saved servers, by POOL/ADDRESS:PORT."""
    return {
        f"{pool}/{Endpoint(parse_address(server['address']), server['port'])}": json.dumps(server)
        for pool, servers in read_registered(state).items()
        for server in servers
    }


def format_server(name: str, fields: Json) -> str:
    """Return the server as JSON text. Raises ValueError."""
    pool, _, endpoint = name.partition("/")
    server = parse_server(endpoint)
    if not NAME.fullmatch(pool):
        raise ValueError("the name of its pool is invalid")
    if not all(WORD.fullmatch(f"{field}={value}") for field, value in fields.items()):
        raise ValueError("each field must be a number or a word")
    weight = fields.get("weight")  # an invalid one must not prevent a reload
    weight = weight if type(weight) is int and 0 <= weight <= MAX_WEIGHT else 1
    return json.dumps({**fields, "address": str(server.address), "port": server.port, "weight": weight})


def parse_server(text: str) -> Endpoint:
    """Parse ADDRESS:PORT. Raises ValueError."""
    address, _, port = text.rpartition(":")
    # Python accepts any text as the zone of an IPv6 address, behind `%`.
    if "%" in address or not 0 < int(port) <= MAX_PORT:
        raise ValueError("not an address with a port")
    return Endpoint(parse_address(address.strip("[]")), int(port))


def save_pools(state: StateDirectory, servers: Mapping[str, str]) -> bool:
    """Write the files, and return whether they are on the disk."""
    pools: dict[str, list[str]] = {}
    for name in sorted(servers):
        pools.setdefault(name.partition("/")[0], []).append(servers[name])
    included = {f"{pool}.conf": "".join(map(format_block, texts)).encode() for pool, texts in pools.items()}
    for name in {*included, *state.names(INCLUDED)}:
        file, content = f"{INCLUDED}/{name}", included.get(name, b"")
        if state.read(file) != content:
            state.write(file, content)
    return write_registered(state, pools)


def format_block(text: str) -> str:
    """Return the `real_server` block of a server."""
    return BLOCK.format_map(json.loads(text))
