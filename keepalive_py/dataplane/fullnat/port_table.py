"""The table of `local_ports` in the kernel. Reloads keep its counters and sets. The calls block."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterable
from typing import Final

from keepalive_py.dataplane.fullnat import local_ports
from keepalive_py.dataplane.fullnat.local_ports import OFFSET_COUNT, OFFSETS, encode_open, open_prefix
from keepalive_py.errors import FeatureMissing, KernelError
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.conntrack import Flow
from keepalive_py.kernel.codecs.nft_objects import MEMBER, SET_DYNAMIC, Chain, Objects, Set, digest
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.kernel.nft_table import Listing, NamedTable
from keepalive_py.kernel_resources import LOCAL_PORTS, PRIVATE
from keepalive_py.net import Family, Protocol
from keepalive_py.sessions import kernel as sessions

BATCH_SIZE: Final = 1024  # elements of one transaction


class PortTable(NamedTable):
    def __init__(self, name: str = LOCAL_PORTS, namespace: str | None = None) -> None:
        super().__init__(name, namespace)
        self._namespace = namespace
        self._is_started = False
        self._was_flushed = True  # for private names: a saved ruleset has other offsets than a new table

    def reusable(self, found: Listing, wanted: Objects) -> Objects | None:
        """Change only the chains and sets that differ, unless the open connections have no place."""
        filled = {name for name, each in wanted.sets.items() if each.flags & SET_DYNAMIC}
        if not found.can_become(wanted) or found.is_loaded or not filled <= found.sets.keys():
            return None
        chains = {name: Chain((b"",)) for name in found.chains}  # with a rule that no wanted chain has
        for name, chain in wanted.chains.items():
            if found.chains.get(name) == list(map(digest, chain.rules)):
                chains[name] = chain
        return Objects(chains, {name: wanted.sets.get(name, Set(())) for name in found.sets}, found.sets)

    def repair(self) -> bool:
        has_changed = super().repair()
        if self._wanted.chains and (has_changed or not self._is_started):
            self._is_started = False
            if not self.elements(OFFSETS):
                run_in(self._namespace, self._start)
            self._is_started = True
        return has_changed

    def _start(self) -> None:
        """Tell a new table of the open connections, and then let it give out ports. It begins at a random
        one, because the table before it may have used the first ones a moment ago."""
        for family, name in self._open_sets().items():
            local, seconds = self._wanted.elements[f"local{nft.DIGIT[family]}"], int(name.rpartition("_")[2])
            ports = [
                (encode_open(each), b"", 1000 * (each.timeout or seconds))
                for each in (sessions.tracked(family) if local else ())
                if each.protocol == Protocol.TCP and each.local in local
            ]
            for start in range(0, len(ports), BATCH_SIZE):
                self.transact(list(self.codec.add_expiring(name, ports[start : start + BATCH_SIZE], seconds)))
        self.transact(
            list(self.codec.add_elements(OFFSETS, local_ports.offsets(random.randrange(OFFSET_COUNT))))
        )

    def _open_sets(self) -> dict[Family, str]:
        names = [nft.text_of(each["name"]) for each in self.describe(nft.GET_SET, nft.SET)]
        self._adopt_suffix(names)
        return {
            family: name.removesuffix(PRIVATE)
            for name in names
            for family in Family
            if name.startswith(open_prefix(family))
        }

    def release(self, flows: Iterable[Flow]) -> None:
        """Elements are added first, because the removal of one that is missing would fail."""
        keys = [(len(each.local), encode_open(each)) for each in flows if each.protocol == Protocol.TCP]
        for family, name in self._open_sets().items() if keys else ():
            own = [key for size, key in keys if size == nft.LENGTH[family]]
            for start in range(0, len(own), BATCH_SIZE):
                part = dict.fromkeys(own[start : start + BATCH_SIZE], MEMBER)
                self.transact([*self.codec.add_elements(name, part), *self.codec.delete_elements(name, part)])


def release_ports(flows: Iterable[Flow]) -> None:
    """Let the ports of deleted connections take their turn again. If that fails, they are passed over."""
    with contextlib.suppress(FeatureMissing, KernelError), contextlib.closing(PortTable()) as table:
        table.release(each for each in flows if each.local != each.client)
