"""Finds the virtual servers that limit their clients, for the nftables rules of the limits. Pure."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config, Forwarding, VirtualServer
from keepalive_py.config.pool_change import without_pool
from keepalive_py.net import Family, Protocol
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey

# The rules load a service's number as the offset of `numgen`. The kernel and nft(8) accept offsets below this
# bound.
NUMBERS: Final = 1 << 30


class LimitedService(NamedTuple):
    """A virtual server with a limit.

    - `number` identifies it in the names of chains and sets, and in the counters.
    - `keys` are its services.
    - `is_tracked`: conntrack sees both directions of its connections, and knows which are open.
    """

    vs: VirtualServer
    number: int
    keys: tuple[ServiceKey, ...]
    is_tracked: bool

    @property
    def families(self) -> list[Family]:
        return sorted({key.family for key in self.keys})

    @property
    def has_mark(self) -> bool:
        return any(key.fwmark for key in self.keys)

    @property
    def is_proxied(self) -> bool:
        """Whether the SYN proxy (`syn_proxy`) applies to the service."""
        return self.vs.syn_proxy and _is_fullnat(self.vs) and self.has(Protocol.TCP) and not self.has_mark

    @property
    def has_flow_sets(self) -> bool:
        """Whether the rules need sets of their own to tell a new flow of UDP from an open one."""
        return self.has(Protocol.UDP) and not self.is_tracked

    @property
    def has_direct_replies(self) -> bool:
        """Whether a server has DR or TUN. Only IPVS, and not conntrack, knows its open connections."""
        return not _methods(self.vs) <= TRANSLATED

    def rule_inputs(self) -> object:
        """Return a value that changes whenever the service's rules may change.

        It covers every keyword of the virtual server. Of the real servers it covers only what follows from
        their forwarding methods, so that an ordinary change of a pool rebuilds nothing.
        """
        return self._replace(vs=without_pool(self.vs)), self.is_proxied

    def has(self, protocol: Protocol) -> bool:
        """Return whether it serves this protocol. A firewall mark (protocol None) can stand for any."""
        return any(key.protocol in (protocol, None) for key in self.keys)


def find_limited(config: Config, *, in_ipvs: bool) -> list[LimitedService]:
    """Return the virtual servers with a limit.

    If several have the same service, the first of them gets it.
    """
    services = []
    numbers = set[int]()
    taken = set[ServiceKey]()
    for vs in config.virtual_servers:
        if not vs.has_limits:
            continue
        keys = tuple(slot.service.key for slot in slots(vs, config) if slot.service.key not in taken)
        if not keys:
            continue
        # The number is a hash of the service and not an index. So it stays the same when a reload adds or
        # removes other services, and the service keeps its sets.
        number = zlib.crc32(str(keys[0]).encode()) % NUMBERS
        while number in numbers:
            number += 1
        numbers.add(number)
        taken.update(keys)
        services.append(LimitedService(vs, number, keys, is_tracked=not in_ipvs or _is_fullnat(vs)))
    return services


def _is_fullnat(vs: VirtualServer) -> bool:
    return _methods(vs) == {Forwarding.FNAT} and vs.local_address_group is not None


def _methods(vs: VirtualServer) -> set[Forwarding]:
    methods = vs.methods or {vs.forwarding}
    if vs.sorry_server is not None:
        methods.add(vs.sorry_server.forwarding)
    return methods


def shadowing(keys: Iterable[ServiceKey], limited: Iterable[ServiceKey]) -> Iterator[ServiceKey]:
    """Yield the services without a limit whose packets the rules of a limited service could match too.

    These are services by firewall mark, and services on an address that has a limited service for all ports.
    The rules have to exempt them.
    """
    limited = set(limited)
    for_all_ports = {key.endpoint.address for key in limited if key.endpoint and not key.endpoint.port}
    for key in keys:
        if key not in limited and (key.endpoint is None or key.endpoint.address in for_all_ports):
            yield key
