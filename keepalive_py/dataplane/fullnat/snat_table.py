"""The nf_tables table of FULLNAT on a stock kernel.

Every change is one transaction. No call waits (see `kernel.nft_socket`), and a large table is read in slices.
The messages are those of `kernel.codecs.nftables`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence

from keepalive_py.dataclasses import dataclass, field
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs import nftables as wire
from keepalive_py.kernel.nft_socket import NfTables, TableMissing
from keepalive_py.net import Address, Family
from keepalive_py.plan.steps import AddLocalAddress, DeleteLocalAddress
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system.switch_interval import TimeSlice

LocalStep = AddLocalAddress | DeleteLocalAddress
Pools = dict[ServiceKey, tuple[Address, ...]]

NEEDS = "a kernel with nf_tables and its nat chain (CONFIG_NF_TABLES_INET, CONFIG_NFT_NAT, CONFIG_NFT_NUMGEN)"


@dataclass(slots=True)
class Contents:
    """The content of the table. `whole`: the table has all our rules."""

    whole: bool = False
    services: dict[ServiceKey, str] = field(default_factory=dict)  # to the name of its pool
    snat_pools: dict[str, tuple[Address, ...]] = field(default_factory=dict)
    any_port_maps: frozenset[str] = frozenset()

    def addresses(self, key: ServiceKey) -> tuple[Address, ...]:
        """Return the local addresses of a service."""
        return self.snat_pools.get(self.services.get(key, ""), ())

    def pools_after(self, steps: Iterable[LocalStep]) -> Pools:
        """Return the pools of the services with sorted addresses, so that equal pools are shared."""
        pools: dict[ServiceKey, list[Address]] = {}
        for step in steps:
            pool = pools.get(step.key)
            if pool is None:
                pool = pools[step.key] = list(self.addresses(step.key))
            if step.address in pool:
                pool.remove(step.address)
            if isinstance(step, AddLocalAddress):
                pool.append(step.address)
        return {key: tuple(sorted(pool, key=int)) for key, pool in pools.items()}


class SnatTable(NfTables):
    """Reads and changes the table."""

    needs = NEEDS

    # ------------------------------------------------------------ reading

    async def read(self) -> Contents:
        """Read the table. `whole` is False if it is missing or was changed."""
        contents = Contents()
        rules = [wire.decode_rule(body) for body in self._dump(wire.dump_rules())]
        source = [map_used for chain, map_used in rules if chain == wire.SOURCE]
        contents.any_port_maps = frozenset(wire.ANY_PORT_MAPS.keys() & source)
        contents.whole = sorted(source) == sorted((*wire.MAPS, *contents.any_port_maps))
        if not contents.whole:
            return contents
        time_slice = TimeSlice()
        for name in source:
            for body in self._dump(wire.dump_elements(name)):
                for element in wire.decode_elements(body):
                    key = wire.decode_key(name, element.key)
                    if wire.map_name(key) != name:  # port 0 in a map of ports matches no packet
                        return Contents()
                    contents.services[key] = element.chain
                await time_slice.checkpoint()
        for chain, map_used in rules:
            if wire.is_pool(chain):
                contents.snat_pools[chain] = wire.pool_addresses(self._elements(map_used))
                await time_slice.checkpoint()
        return contents

    def _elements(self, name: str) -> Iterator[wire.Element]:
        for body in self._dump(wire.dump_elements(name)):
            yield from wire.decode_elements(body)

    # ------------------------------------------------------------ changing

    async def change(self, before: Contents, desired: Mapping[ServiceKey, tuple[Address, ...]]) -> Contents:
        """Assign pools of these addresses to the services in `desired` (none: remove the service), in one
        transaction.

        Unused pools are removed, and the table with its last service. Other services keep their pools. Raises
        KernelError.
        """
        if not before.whole:
            if not any(desired.values()):
                return before
            before = await self.read()
        if not before.whole:
            self._create(wire.rebuild())
            before = Contents(whole=True)
        after = Contents(True, dict(before.services), dict(before.snat_pools), before.any_port_maps)
        self.transact(_encode_changes(after, desired))
        if not after.services:
            self.remove()
            return Contents()
        return after

    async def check(self, pools: Mapping[Family, tuple[Address, ...]]) -> None:
        """Have the kernel check a table with these pools, without creating it. Raises KernelError."""
        if not (await self.read()).whole:
            messages = [message for family, pool in pools.items() for message in wire.new_pool(pool, family)]
            self._create(wire.rebuild() + messages, commit=False)

    def _create(self, messages: Sequence[bytes], *, commit: bool = True) -> None:
        """Create the table, which needs nothing that another program could have removed."""
        try:
            self.transact(messages, commit=commit)
        except TableMissing as error:
            raise KernelError("create the nf_tables table", error.errno, f"needs {self.needs}") from None

    def remove(self) -> None:
        """Remove the table with its content."""
        with contextlib.suppress(TableMissing):
            self.transact([wire.delete_table()])


def _encode_changes(after: Contents, desired: Mapping[ServiceKey, tuple[Address, ...]]) -> list[bytes]:
    """Encode the transaction, and update `after` to its result."""
    messages: list[bytes] = []
    removed: dict[str, list[wire.Element]] = {}
    added: dict[str, list[wire.Element]] = {}
    for key, addresses in desired.items():
        name = wire.pool_name(addresses, key.family) if addresses else ""
        old = after.services.get(key, "")
        if old == name:
            continue
        if old:
            removed.setdefault(wire.map_name(key), []).append(wire.service_element(key, old))
            del after.services[key]
        if not name:
            continue
        if name not in after.snat_pools:
            messages += wire.new_pool(addresses, key.family)
            after.snat_pools[name] = addresses
        added.setdefault(wire.map_name(key), []).append(wire.service_element(key, name))
        after.services[key] = name
    for target, items in removed.items():
        messages += wire.change_elements(wire.DELETE_ELEMENT, target, items)
    for target, items in added.items():
        if target in wire.ANY_PORT_MAPS and target not in after.any_port_maps:
            messages += wire.new_any_port_map(target)
            after.any_port_maps |= {target}
        messages += wire.change_elements(wire.NEW_ELEMENT, target, items)
    return messages + _drop_unused(after)


def _drop_unused(after: Contents) -> list[bytes]:
    used = set(after.services.values())
    unused = [name for name in after.snat_pools if name not in used]
    for name in unused:
        del after.snat_pools[name]
    return [wire.delete_pool(name) for name in unused]
