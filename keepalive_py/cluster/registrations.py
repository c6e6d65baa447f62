"""Real servers that registered themselves, for the configuration of the nodes.

The key is `servers/POOL/ADDRESS:PORT`, usually with a lease. The value is a JSON object with simple fields,
such as `weight`. The state directory gets a file for each pool, which a virtual server can include, and one
with all fields, which templates see as `registered.POOL`. The order of the servers is the same on all nodes.

A server is deregistered if its key says `"deregistered": true`, or is deleted without its lease. If the key
expires with its lease (an *expiry*), `pools.expiries` decides whether the server is removed or kept.

Key and value become a part of a configuration, which can run scripts as root. So each field has to be a
single word without any character that is special in a configuration (WORD).

`cluster.membership` owns the `Registrations`. A server takes these forms on its way:

- An `Item` is a key of etcd. If the key was deleted, its `value` is None, and `previous` is the item before
  the deletion, if etcd still knows that.
- `Registrations.servers` has the server's JSON text by its *name*, which is the key without `servers/`. For
  example, `web/10.0.0.1:80` has `{"address": "10.0.0.1", "port": 80, "weight": 1}`.
- `RegisteredPools` turns these texts into the files of the pools, and offers them to the configuration.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from typing import Final, cast

from keepalive_py.cluster.etcd import NO_LEASE, EtcdClient, EtcdError, Item
from keepalive_py.cluster.gateway import EtcdCompacted
from keepalive_py.cluster.keys import Keys, find_mistakes
from keepalive_py.cluster.registered_pools import RegisteredPools, endpoint_of, pool_of
from keepalive_py.cluster.saved_expiries import read_expiries, write_expiries
from keepalive_py.config.blocks.cluster import NAME
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.http.fields import Field
from keepalive_py.control.resources.overrides import WEIGHT
from keepalive_py.net import Endpoint, parse_endpoint
from keepalive_py.pools.expiries import ExpiredServers, Health, Limit, settle
from keepalive_py.problem import Problem
from keepalive_py.sources.registered import PoolTexts
from keepalive_py.system import clocks, log
from keepalive_py.system.saved_pools import write_texts
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, Unreadable
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["DEREGISTERED", "SERVER", "SERVERS", "HealthOf", "Registrations", "parse_server"]

SERVERS: Final = "servers/"  # prefix of the keys
SERVER: Final = Format(SERVERS, 1)
GATHER_TIME: Final = 0.3  # seconds in which several changes are applied together
# A server that is missing after a connection was lost may only not have renewed its lease yet.
MISSING_TIME: Final = 30.0  # seconds
REPLAY_TIME: Final = 3.0  # seconds to read the changes that this node has missed
REVIEW_INTERVAL: Final = 2.0  # seconds between two looks at the checks of kept servers
# Servers per second. A review visits all servers, so with 10,000 of them the interval grows to 5 s.
REVIEW_RATE: Final = 2000
DEREGISTERED: Final = "deregistered"  # the field
DEREGISTERED_TEXT: Final = ""  # the result of `format_server` if that field is true
MAX_NAMED: Final = 5  # servers in a message

FIELDS: Final = (WEIGHT, Field(name=DEREGISTERED, type="boolean", doc="The server has left its pool."))
DEFAULT_WEIGHT: Final = 1
WORD: Final = re.compile(r"[\w.:/+=,-]+", re.ASCII)

# Returns what the checks of this node say about these servers.
HealthOf = Callable[[Collection[Endpoint]], Mapping[Endpoint, Health]]


class Registrations:
    """The registered real servers, as this node follows them in etcd.

    `offer` applies pools to the configuration, and returns the refused ones with the reason. `limit` says how
    many servers may be removed for expired leases; `expiries[pool].removed` has those that count against it.

    A server whose key is gone passes through these states, and leaves them if the key returns:

    1. `_missing`: a full read of etcd lacked the key. `_expire_missing` waits MISSING_TIME for it.
    2. `_undecided`: the key has expired, or stayed missing. `_remove_or_keep_expired` decides next.
    3. `expiries[pool].kept`: the server stays in its pool without a key, while its checks pass.

    In any state, the server is removed at once if its key turns out to have been deleted on purpose: because
    the lease is still alive (`_check_leases`), or etcd's history shows it (`_replay_missed_deregistrations`).

    `update` receives the keys, `follow` runs while etcd is connected, and `run` runs all the time.
    """

    def __init__(
        self,
        state: StateDirectory,
        offer: Callable[[PoolTexts], Awaitable[dict[str, str]]],
        health: HealthOf = lambda servers: dict.fromkeys(servers, Health.UNUSED),
        limit: Limit = Limit(percent=100, window=0),  # noqa: B008  it is frozen
    ) -> None:
        self.keys = Keys(SERVER, format_server, lint_server)  # parses values; keeps only errors and warnings
        self.expiries: dict[str, ExpiredServers] = {}  # by pool
        self.servers: dict[str, str] = {}  # the JSON text of each, by POOL/ADDRESS:PORT
        self._missing: set[str] = set()  # known before, but not in etcd when it was read
        self._undecided: dict[str, None] = {}  # an ordered set: the names, in the order of their expiry
        # The lease of each deleted key, until `_check_leases` has learned from etcd whether it is still
        # alive.
        self._unchecked_leases: dict[str, str] = {}
        self._replay_from = 0  # revision of the first change that this node has missed; 0: no replay
        self._state = state
        self._pools = RegisteredPools(state, offer)
        self._health = health
        self._limit = limit
        self._needs_offer = False
        self._saved_expiries: dict[str, ExpiredServers] = {}
        self._wake = asyncio.Event()
        self._has_unchecked_leases = asyncio.Event()

    async def load(self) -> None:
        """Read the servers that were known before."""
        self.servers = await self._pools.load()
        self._saved_expiries = await asyncio.to_thread(read_expiries, self._state)
        for pool, expiries in self._saved_expiries.items():
            # `kept` has the time since which a server's checks fail. The checks have not run for a while, so
            # that time is reset to None.
            kept = {name: None for name in expiries.kept if name in self.servers}
            self.expiries[pool] = ExpiredServers(kept, expiries.removed)
        await asyncio.to_thread(write_texts, self._state, self._pools.accepted)  # other programs read them

    def on_configured(self) -> None:
        """Offer refused pools again: they may fit now."""
        if self._pools.refused:
            self._needs_offer = True
            self._wake.set()

    def problems(self) -> Iterator[Problem]:
        yield from self._pools.problems()
        for pool, expiries in self.expiries.items():
            if expiries.kept:
                names = [endpoint_of(name) for name in list(expiries.kept)[:MAX_NAMED]]
                yield Problem(
                    "registration_lost",
                    f"{len(expiries.kept)} real server(s) have no lease, and stay while their checks pass",
                    where=f"pool {pool}",
                    evidence=", ".join(names) + (" and more" if len(expiries.kept) > MAX_NAMED else ""),
                    remedy="check `keepalive-ctl register` on them, and their connection to etcd; to remove "
                    "one, run that command with --remove",
                )

    # ------------------------------------------------------------ keys

    def on_read(self, followed: int) -> None:
        """Note the revision up to which this node had followed etcd before it read all keys; 0: unknown."""
        if not followed:
            self._replay_from = 0
        elif not self._replay_from:  # otherwise an earlier gap is not replayed yet
            self._replay_from = followed + 1

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        """Apply the changed keys. With `is_complete`, `items` are all keys that etcd has."""
        time_slice = TimeSlice()
        if is_complete:
            self.keys.clear()
            self._unchecked_leases.clear()
        for name, item in items.items():
            self._apply_key(name, item)
            await time_slice.checkpoint()
        if is_complete:
            self._missing = set()
            for name in list(self.servers):
                if name not in items and name not in self._undecided:
                    self._missing.add(name)
                await time_slice.checkpoint()
        if self._needs_offer or self._undecided or self.expiries != self._saved_expiries:
            self._wake.set()

    def _apply_key(self, name: str, item: Item) -> None:
        """Apply the change of one key. An unreadable value leaves the server as it is."""
        text = self.keys.read(name, item.value)  # from `format_server`; None if deleted or unreadable
        if text == DEREGISTERED_TEXT or is_deregistration(item):
            self._remove(name)
        elif item.value is not None:  # the key exists
            self._forget_expiry(name)
            if text is not None and text != self.servers.get(name):
                self.servers[name] = text
                self._needs_offer = True
        elif name in self.servers:  # deleted: an expiry, unless `_check_leases` finds its lease alive
            self._undecided[name] = None
            if item.previous is not None:
                self._unchecked_leases[name] = item.previous.lease
                self._has_unchecked_leases.set()

    def _remove(self, name: str) -> None:
        self._forget_expiry(name)
        if self.servers.pop(name, None) is not None:
            self._needs_offer = True
        self._wake.set()

    def _forget_expiry(self, name: str) -> None:
        self._missing.discard(name)
        self._undecided.pop(name, None)
        self._unchecked_leases.pop(name, None)
        pool = pool_of(name)
        if pool in self.expiries:
            self.expiries[pool] = self.expiries[pool].without(name)

    async def follow(self, client: EtcdClient) -> None:
        """Find out why keys are gone, while this node follows etcd."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._expire_missing(client))
            while True:
                self._has_unchecked_leases.clear()
                await self._check_leases(client)
                await self._has_unchecked_leases.wait()

    async def _check_leases(self, client: EtcdClient) -> None:
        """Remove the servers whose key was deleted while its lease is alive: that was done on purpose."""
        for name, lease in list(self._unchecked_leases.items()):
            is_lease_alive = await client.has_lease(lease)
            # If both the lease and the key exist, etcd was restored meanwhile, and nobody has deregistered
            # the server.
            is_deregistered = is_lease_alive and (await client.get(SERVERS + name)).value is None
            # Ignore the answer if the key has changed during these requests.
            if self._unchecked_leases.get(name) == lease:
                del self._unchecked_leases[name]
                if is_deregistered:
                    self._remove(name)

    async def _expire_missing(self, client: EtcdClient) -> None:
        """Handle the servers whose keys vanished while this node did not follow etcd.

        Those that were not deregistered count as expired, unless they return within MISSING_TIME.
        """
        await self._replay_missed_deregistrations(client)
        await asyncio.sleep(MISSING_TIME)
        self._undecided.update(dict.fromkeys(sorted(self._missing)))
        self._missing = set()
        self._wake.set()

    async def _replay_missed_deregistrations(self, client: EtcdClient) -> None:
        """Read the changes that this node has missed, and remove the servers that they deregister."""
        changes: dict[str, Item] = {}

        async def read_from(revision: int) -> None:
            async for _, batch in client.watch(revision, SERVERS):
                changes.update(batch)

        if self._missing and self._replay_from:
            # A watch has no end, so the timeout is normal.
            with contextlib.suppress(TimeoutError, EtcdError):
                async with asyncio.timeout(REPLAY_TIME):
                    try:
                        await read_from(self._replay_from)
                    except EtcdCompacted as error:  # what has happened since is still known
                        await read_from(error.revision + 1)
        self._replay_from = 0
        for key, item in changes.items():
            name = key.removeprefix(SERVERS)
            if name in self._missing and is_deregistration(item):
                self._remove(name)

    # ------------------------------------------------------------ pools

    async def run(self) -> None:
        """Decide about servers without a key, and write the files after changes."""
        while True:
            with log.attempt("the registered servers"):  # turns an exception into a reported problem
                self._remove_or_keep_expired()
                await self._save()
            is_keeping = any(expiries.kept for expiries in self.expiries.values())
            interval = max(REVIEW_INTERVAL, len(self.servers) / REVIEW_RATE)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(interval if is_keeping else None):
                    await self._wake.wait()
                await asyncio.sleep(GATHER_TIME)
            self._wake.clear()

    def _remove_or_keep_expired(self) -> None:
        """Decide for each server without a lease whether it is removed, or kept while its checks pass."""
        names: list[str] = []
        for expiries in self.expiries.values():
            names += expiries.kept
        names += self._undecided
        self._undecided = {}
        if not names:
            return
        endpoints = {name: parse_server(endpoint_of(name)) for name in names}
        health = self._health(set(endpoints.values()))
        sizes = Counter(map(pool_of, self.servers))
        expired_by_pool: dict[str, dict[str, Health]] = {}
        for name, endpoint in endpoints.items():
            expired_by_pool.setdefault(pool_of(name), {})[name] = health[endpoint]
        for pool, expired in expired_by_pool.items():
            self._settle_pool(pool, expired, sizes[pool])

    def _settle_pool(self, pool: str, expired: Mapping[str, Health], pool_size: int) -> None:
        """Remove those `expired` servers of one pool that `settle` lets go, and log the newly kept ones."""
        before = self.expiries.get(pool, ExpiredServers())
        self.expiries[pool], leaving = settle(before, expired, pool_size, self._limit, clocks.now())
        for name in leaving:
            del self.servers[name]
            self._missing.discard(name)
            self._needs_offer = True
        newly_kept = len(self.expiries[pool].kept.keys() - before.kept.keys())
        if newly_kept:
            log.condition(
                "registration_lost",
                f"Cluster: {newly_kept} real server(s) of pool {pool} have lost their lease, more than "
                "max_lease_removals allows; keeping them while their checks pass",
            )

    async def _save(self) -> None:
        """Save the expiries, and offer the changed pools.

        The expiries come first, because they count the removals. If a crash lost that count, the next daemon
        would remove more servers than the limit allows.
        """
        expiries = dict(self.expiries)
        servers = dict(self.servers) if self._needs_offer else None
        self._needs_offer = False
        if expiries != self._saved_expiries:
            await asyncio.to_thread(write_expiries, self._state, expiries)
            self._saved_expiries = expiries
        if servers is not None and self._state:  # `_state` is false without a state directory
            has_changed = await self._pools.apply(servers)
            if has_changed:
                log.info(f"Cluster: {len(self.servers)} real servers are registered")


def is_deregistration(item: Item) -> bool:
    """Return whether a change is a deliberate deletion: the key said DEREGISTERED, or had no lease."""
    before = item.previous  # set only for a deletion
    if before is None:
        return False
    with contextlib.suppress(Unreadable):
        if SERVER.decode(before.value or "{}", lambda value: value.get(DEREGISTERED) is True):
            return True
    return before.lease == NO_LEASE


def format_server(name: str, fields: Json) -> str:
    """Return the server as JSON text, or DEREGISTERED_TEXT. Raises ValueError."""
    if fields.get(DEREGISTERED) is True:
        return DEREGISTERED_TEXT
    pool, _, endpoint = name.partition("/")
    server = parse_server(endpoint)
    if not NAME.fullmatch(pool):
        raise ValueError("the name of its pool is invalid")
    if not all(WORD.fullmatch(f"{field}={value}") for field, value in fields.items()):
        raise ValueError("each field must be a number or a word")
    if str(fields.get(DEREGISTERED)).lower() == "true":
        raise ValueError(f"`{DEREGISTERED}` must be the JSON value true")
    weight = _weight_of(fields)
    return json.dumps({**fields, "address": str(server.address), "port": server.port, "weight": weight})


def _weight_of(fields: Json) -> int:
    """Return the weight, which may also be written as a text or a float. An invalid weight gives the default,
    because it must not keep a server out."""
    text = str(fields.get("weight")).removesuffix(".0")
    try:
        return cast(int, WEIGHT.from_text(text))
    except ApiError:
        return DEFAULT_WEIGHT


def lint_server(name: str, fields: Json) -> Iterator[str]:
    if fields.get(DEREGISTERED) is not True:
        for mistake in find_mistakes(fields, FIELDS):
            yield f"{mistake} (the server is registered with weight {_weight_of(fields)})"


def parse_server(text: str) -> Endpoint:
    """Parse ADDRESS:PORT, where the port is not 0. Raises ValueError."""
    server = parse_endpoint(text)
    if not server.port:
        raise ValueError("not an address with a port")
    return server
