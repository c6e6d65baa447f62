"""The table of the access lists in the kernel. The calls block, and raise KeepaliveError and OSError.

`flush ruleset` spares a table that a process owns, and from Linux 6.9 such a table can outlive its owner. An
older kernel gets two equal tables: one that is owned, and one that stays.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Final

from keepalive_py.dataplane.access.rules import CLIENT_SETS, GUARDED, REFUSED
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs.nft_frame import KINDS
from keepalive_py.kernel.codecs.nft_objects import Chain, Objects, Set
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.plan.table import ServiceKey

TABLE, OWNED_COPY = "keepalive_py_access", "keepalive_py_access_owned"
MESSAGES: Final = 16  # of one transaction, which has to fit net.core.wmem_max in a container


class AccessTables:
    """`is_owned`: a firewall reload leaves the lists in force."""

    def __init__(self, namespace: str | None) -> None:
        self.is_owned = False
        self._main, self._copy = _Table(TABLE, namespace), _Table(OWNED_COPY, namespace)
        self._in_use: list[_Table] = []
        self._wanted = Objects()
        self._generation = -1  # of the kernel's tables before the last comparison

    def close(self) -> None:
        self._main.close()
        self._copy.close()

    def write(self, wanted: Objects) -> None:
        if not wanted.chains:
            self._main.remove()
            self._copy.remove()
            self._in_use = []
        elif not self._in_use:
            if self._main.own(objects.TABLE_PERSIST):
                self.is_owned, self._in_use = True, [self._main]
            else:
                self.is_owned = self._copy.own()
                self._in_use = [self._copy, self._main] if self.is_owned else [self._main]
        self._wanted = wanted
        for table in self._in_use:
            table.write(wanted)

    def repair(self) -> None:
        """Write again what another program has changed."""
        if self._in_use and (generation := self._main.generation()) != self._generation:
            self._main.write(self._wanted)
            self._generation = generation

    def services(self) -> Iterator[ServiceKey]:
        """Yield the services that the kernel's table has, be it from an earlier process."""
        for kind in KINDS.values():
            yield from map(kind.decode, self._main.elements(GUARDED + kind.name))

    def refused(self) -> Counter[ServiceKey]:
        """Return the packets that were dropped."""
        packets = Counter[ServiceKey]()
        for kind in KINDS.values():
            guarded = self._wanted.elements.get(GUARDED + kind.name)
            for table in self._in_use if guarded else ():
                counters = table.counters(REFUSED + kind.name)
                packets.update({kind.decode(key): counters.get(key, (0,))[0] for key in guarded or ()})
        return packets


class _Table(NamedTable):
    needs = "Linux 5.10 with nf_tables (CONFIG_NF_TABLES_INET)"

    def __init__(self, name: str, namespace: str | None) -> None:
        super().__init__(name, namespace)
        self._filled: set[str] = set()  # an earlier process may have ended while it filled a set

    def write(self, wanted: Objects) -> None:
        """Fill the new sets of clients, then change all else in one transaction."""
        found = self.listing(without_elements=CLIENT_SETS)
        if not found.is_active:
            self.transact(self.codec.replacement())
            found = self.listing()
        self._filled &= found.sets.keys()
        rest = Objects(wanted.chains, wanted.sets, dict(wanted.elements))
        old = Objects(sets=dict.fromkeys(found.sets, Set(())))
        for name in [name for name in wanted.sets if name.startswith(CLIENT_SETS)]:
            part = Objects(sets={name: wanted.sets[name]}, elements={name: rest.elements.pop(name)})
            if name not in self._filled:
                messages = self.codec.changes(Objects(), part)
                while some := list(islice(messages, MESSAGES)):
                    self.transact(some)
                self._filled.add(name)
            old.sets[name] = wanted.sets[name]
        for name, digests in found.chains.items():
            chain = wanted.chains.get(name, Chain(()))
            old.chains[name] = chain if digests == list(map(objects.digest, chain.rules)) else Chain(())
        old.elements = found.sets
        self.transact(list(self.codec.changes(old, rest)))
