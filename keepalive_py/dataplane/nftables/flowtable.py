"""The fast path, in a table of its own: a kernel without flowtables refuses only that. The calls block."""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterable
from typing import Final

from keepalive_py.dataplane.nftables import FLOW_TABLE
from keepalive_py.errors import FeatureMissing, KernelError
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.nft_frame import kind_of
from keepalive_py.kernel.codecs.nft_objects import FORWARD, GET_FLOWTABLE, MEMBER, Chain, Hook, Objects, Set
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.plan.table import ServiceKey

NAME: Final = "established"
PRIORITY: Final = 200  # after the firewall has accepted the connection


class FastPath(NamedTable):
    needs = "a kernel with CONFIG_NF_FLOW_TABLE_INET and CONFIG_NFT_FLOW_OFFLOAD"

    def __init__(self) -> None:
        super().__init__(FLOW_TABLE)

    def reconcile(self, services: Iterable[ServiceKey], interfaces: Collection[str]) -> None:
        """Write the table if it differs. Connections then take the normal path for one packet. Raises
        KeepaliveError, OSError."""
        wanted, listing = _objects(services), self.listing()
        if listing.has(wanted) and listing.sets == wanted.elements and self._interfaces() == set(interfaces):
            return
        flowtable = self.codec.new_flowtable(NAME, interfaces)
        try:
            self.transact([*self.codec.replacement(), flowtable, *self.codec.changes(Objects(), wanted)])
        except KernelError as error:
            if error.errno == errno.ENOENT:
                raise FeatureMissing("the flowtable", self.needs) from None
            raise

    def _interfaces(self) -> set[str]:
        hooks = (dict(nft.attributes(each.get(3, b""))) for each in self.describe(GET_FLOWTABLE))
        return {nft.text_of(name) for hook in hooks for _, name in nft.attributes(hook.get(3, b""))}


def _objects(services: Iterable[ServiceKey]) -> Objects:
    built, rules = Objects(), []
    for key in services:
        kind = kind_of(key)
        if kind.services not in built.sets:
            built.sets[kind.services] = Set(kind.in_packet)
            offload = rule.load(*kind.in_connection) + rule.is_in(kind.services) + rule.offload_to(NAME)
            rules.append(rule.only(kind.family, kind.protocol) + offload)
        built.elements.setdefault(kind.services, {})[kind.encode(key)] = MEMBER
    built.chains["forward"] = Chain(tuple(sorted(rules)), Hook("filter", FORWARD, PRIORITY))
    return built
