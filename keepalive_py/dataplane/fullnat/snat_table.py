"""The nf_tables table of FULLNAT on a stock kernel. Every change is one transaction.

The rules of `inet keepalive_py` do not depend on the number of services. A connection that has just got a
real server passes `postrouting`, where the original tuple of conntrack still has the address of the service.
One lookup leads to the chain of its pool:

    map tcp4 { 192.0.2.1 . 80 : jump pool4_9c6af206 }       (udp4, sctp4, …; mark4 for firewall marks)
    chain pool4_9c6af206 { snat ip to numgen random mod 2 map { 0 : 10.200.0.1, 1 : 10.200.0.3 } }

A *pool* is a set of local addresses here, and services with the same addresses share it. Each connection gets
a random address, so a busy client uses the whole pool. A pool never changes: a service that gets other
addresses moves to another pool. A `Kind` is a class of services with the same form of key, such as `tcp4`.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs.nft_frame import KINDS, Kind, kind_of
from keepalive_py.kernel.codecs.nft_objects import SLOT, Chain, Objects, Set
from keepalive_py.kernel.codecs.nftables import DIGIT
from keepalive_py.kernel.nft_socket import ChangeCount
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import FULLNAT_TABLE, Hooks
from keepalive_py.net import Address, Family, family_of
from keepalive_py.plan.steps import AddLocalAddress, DeleteLocalAddress
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system.switch_interval import TimeSlice

LocalStep = AddLocalAddress | DeleteLocalAddress
Pools = dict[ServiceKey, tuple[Address, ...]]

SOURCE: Final = "source"  # the name of the base chain
MAPS: Final = {kind.name: kind for kind in KINDS.values()}
# The kinds whose maps the table always has. The map for services with port 0 is added only with the first
# such service.
DEFAULT_KINDS: Final = frozenset(kind for kind in KINDS.values() if kind.with_port or kind.protocol is None)
NUMBER: Final = struct.Struct("=I")


@dataclass(slots=True)
class Contents:
    """The content of the table.

    `kinds` are the kinds that have a map. It is empty if the table is missing or lacks any of our rules, and
    the next change then replaces the table.
    """

    kinds: frozenset[Kind] = frozenset()
    services: dict[ServiceKey, str] = field(default_factory=dict)  # to the name of its pool
    snat_pools: dict[str, tuple[Address, ...]] = field(default_factory=dict)

    def addresses(self, key: ServiceKey) -> tuple[Address, ...]:
        """Return the local addresses of a service."""
        return self.snat_pools.get(self.services.get(key, ""), ())

    def pools_after(self, steps: Iterable[LocalStep], added: Iterable[ServiceKey] = ()) -> Pools:
        """Return the new addresses of each service that the steps or `added` affect.

        The addresses are sorted, so that equal pools get the same name and are shared. A service that is
        `added` begins without addresses, even if a saved ruleset has left some for it.
        """
        pools: dict[ServiceKey, set[Address]] = {key: set() for key in added if key in self.services}
        for step in steps:
            pool = pools.get(step.key)
            if pool is None:
                pool = pools[step.key] = set(self.addresses(step.key))
            if isinstance(step, AddLocalAddress):
                pool.add(step.address)
            else:
                pool.discard(step.address)
        return {key: tuple(sorted(pool, key=int)) for key, pool in pools.items()}


class _CachedReading(NamedTuple):
    foreign_changes: ChangeCount
    contents: Contents


class PlannedChange(NamedTuple):
    """The contents after a change, and the objects that the change concerns."""

    contents: Contents
    old_objects: Objects
    new_objects: Objects


class SnatTable(NamedTable):
    """Reads and changes the table. The methods raise KernelError, WireError and OSError."""

    # For the error message on a kernel that lacks a feature.
    needs = (
        "a kernel with nf_tables and its nat chain (CONFIG_NF_TABLES_INET, CONFIG_NFT_NAT, CONFIG_NFT_NUMGEN)"
    )

    def __init__(self, namespace: str | None = None) -> None:
        super().__init__(FULLNAT_TABLE, namespace)
        self._last_reading: _CachedReading | None = None  # until our next transaction

    def transact(self, messages: Sequence[bytes], *, commit: bool = True) -> None:
        self._last_reading = None
        super().transact(messages, commit=commit)

    async def read(self) -> Contents:
        """Return the contents, from a cache if nothing has changed.

        A reading is expensive, because the kernel lists the chains of all tables, which can be thousands.
        """
        if self.monitor is None:  # only a monitor tells whether another program has changed this very table
            return await self._read()
        changes = self.foreign_changes()
        if self._last_reading is None or self._last_reading.foreign_changes != changes:
            self._last_reading = _CachedReading(changes, await self._read())
        return self._last_reading.contents

    async def _read(self) -> Contents:
        chains = self.lookups()  # for each chain, the map that each of its rules looks up, or ""
        time_slice = TimeSlice()
        maps = chains.pop(SOURCE, [])
        contents = Contents(frozenset(MAPS[name] for name in maps if name in MAPS))
        has_only_our_rules = len(contents.kinds) == len(maps)
        is_intact = has_only_our_rules and contents.kinds >= DEFAULT_KINDS
        if not is_intact:
            return Contents()
        for kind in contents.kinds:
            for raw, (pool, _) in self.elements(kind.name).items():
                key = kind.decode(raw)
                # A service with port 0 in a map for services with ports would match no packet. Treat the
                # table as damaged, so that it is written again.
                if kind_of(key) is not kind:
                    return Contents()
                contents.services[key] = str(pool)
                await time_slice.checkpoint()
        for name, maps in chains.items():
            if name.startswith(("pool4_", "pool6_")):
                contents.snat_pools[name] = pool_addresses(self.elements(maps[0]) if any(maps) else {})
                await time_slice.checkpoint()
        return contents

    async def change(self, before: Contents, desired: Mapping[ServiceKey, tuple[Address, ...]]) -> Contents:
        """Give each service in `desired` a pool with these addresses. A service without addresses is removed.

        Unused pools are deleted, and so is the table when its last service is gone. Other services keep their
        pools.
        """
        if not before.kinds:
            if not any(desired.values()):
                return before
            before = await self.read()  # do not replace a table that is intact by now
        after, old, new = changed(before, desired)
        if not after.services:
            self.remove()
            return Contents()
        self.apply(old if old.chains else None, new)  # None replaces the whole table
        return after

    async def check(self, pools: Mapping[Family, tuple[Address, ...]]) -> None:
        """Have the kernel check a table with these pools, without creating it. Skip that if ours exists."""
        if not (await self.read()).kinds:
            desired = {ServiceKey(family, fwmark=1): pool for family, pool in pools.items()}
            _, old, new = changed(Contents(), desired)
            self.transact([*self.replacement(), *self.codec.changes(old, new)], commit=False)


def changed(before: Contents, desired: Mapping[ServiceKey, tuple[Address, ...]]) -> PlannedChange:
    """Plan the change that gives the services in `desired` these addresses.

    What is only in the old objects will be deleted, and what is only in the new ones added. So an empty
    `Chain` is enough to stand for an old pool. An element of a map is (chain to jump to, comment).
    """
    kinds = before.kinds.union(DEFAULT_KINDS, (kind_of(key) for key in desired if desired[key]))
    after = Contents(kinds, dict(before.services), dict(before.snat_pools))
    old = _base_objects(before.kinds) if before.kinds else Objects()
    new = _base_objects(kinds)
    for key, addresses in desired.items():
        kind = kind_of(key)
        former_pool = after.services.pop(key, "")
        if former_pool:
            old.elements.setdefault(kind.name, {})[kind.encode(key)] = (former_pool, "")
        if addresses:
            name = pool_name(addresses)
            after.services[key] = name
            new.elements.setdefault(kind.name, {})[kind.encode(key)] = (name, "")
            if after.snat_pools.get(name) != addresses:
                if name in after.snat_pools:  # another program has changed its rule
                    old.chains[name] = Chain(())
                after.snat_pools[name] = addresses
                new.add(_pool(name, addresses))
    unused_pools = after.snat_pools.keys() - after.services.values()
    for name in unused_pools:
        del after.snat_pools[name]
        old.chains[name] = Chain(())
    return PlannedChange(after, old, new)


def _base_objects(kinds: Collection[Kind]) -> Objects:
    """Return the base chain, and the empty maps of these kinds of service."""
    used = [kind for kind in KINDS.values() if kind in kinds]
    # The first lookup that matches chooses the pool. The order, with the sort key of each kind:
    # address and port (False, False), firewall mark (False, True), address with port 0 (True, True).
    used.sort(key=lambda kind: (kind not in DEFAULT_KINDS, not kind.with_port))
    rules = (
        rule.only(kind.family, kind.protocol) + rule.load(*kind.in_connection) + rule.dispatch(kind.name)
        for kind in used
    )
    maps = {kind.name: Set(kind.in_connection, has_verdicts=True) for kind in used}
    return Objects({SOURCE: Chain(tuple(rules), Hooks.LOCAL_ADDRESS)}, maps)


def pool_name(addresses: tuple[Address, ...]) -> str:
    """Return the name of a pool.

    It depends only on the addresses, so a restarted daemon finds the pool again.
    """
    digest = hashlib.sha256(b"".join(address.packed for address in addresses)).hexdigest()
    return f"pool{DIGIT[family_of(addresses[0])]}_{digest[:16]}"


def _pool(name: str, addresses: tuple[Address, ...]) -> Objects:
    family = family_of(addresses[0])
    choice = rule.next_number(len(addresses), 0, is_random=True) + rule.look_up(name)
    chain = Chain((choice + rule.translate_source(family),))
    address_map = Set((SLOT,), (rule.SOURCE[family],), flags=objects.SET_ANONYMOUS | objects.SET_CONSTANT)
    elements: objects.Elements = {
        NUMBER.pack(slot): (address.packed, "") for slot, address in enumerate(addresses)
    }
    return Objects({name: chain}, {name: address_map}, {name: elements})


def pool_addresses(elements: objects.Elements) -> tuple[Address, ...]:
    """Return the addresses of a pool in the order of their slots, or () if a slot is missing."""
    slots = [elements.get(NUMBER.pack(slot)) for slot in range(len(elements))]
    return tuple(ip_address(slot[0]) for slot in slots if slot) if all(slots) else ()
