"""The IPVS table as values. Pure.

A `Table` maps the key of each service to the service and its destinations, in the order in which they
are added. It has no counters, so tables can be compared.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import lru_cache
from typing import Final

from keepalive_py.config.model import Forwarding, SchedulerFlag, Tunnel
from keepalive_py.net import Address, Endpoint, Family, Protocol


@dataclass(frozen=True, slots=True)
class ServiceKey:
    """The identity of a service in the kernel: protocol, address and port, or family and firewall mark.

    With a firewall mark, `protocol` and `endpoint` are None. The hash is computed once, because each change
    of the table looks up a key.
    """

    family: Family
    protocol: Protocol | None = None
    endpoint: Endpoint | None = None
    fwmark: int = 0
    _hash: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        identity = (self.family, self.protocol, self.endpoint, self.fwmark)
        object.__setattr__(self, "_hash", hash(identity))

    def __hash__(self) -> int:
        return self._hash

    def __reduce__(self) -> tuple[type[ServiceKey], tuple[object, ...]]:
        # The cached hash is not pickled, because hashes can differ between processes. See `Endpoint`.
        return ServiceKey, (self.family, self.protocol, self.endpoint, self.fwmark)

    def __str__(self) -> str:
        if self.endpoint is None or self.protocol is None:
            return f"FWM {self.fwmark}" + (" IPv6" if self.family is Family.INET6 else "")
        return f"{self.protocol.name} {self.endpoint}"


@dataclass(frozen=True, slots=True)
class ServiceOptions:
    """Settings that only some dataplanes support, named like the fields of a virtual server. A dataplane
    lists those that it supports in `service_options`.

    `established_timeout` in seconds, 0: the dataplane's default. `bps` and `limit_proportion` in the units
    of DPVS, 0: no limit. `proxy_protocol`: v1, v2, v1-insecure, v2-insecure or "".
    """

    syn_proxy: bool = False
    established_timeout: int = 0
    bps: int = 0
    limit_proportion: int = 0
    proxy_protocol: str = ""
    quic: bool = False
    expire_quiescent_conn: bool = False


NO_OPTIONS: Final = ServiceOptions()
OPTION_NAMES: Final = frozenset(field.name for field in fields(ServiceOptions))


@dataclass(frozen=True, slots=True)
class Service:
    """Settings of a service.

    `persistence_timeout` in seconds, 0: not persistent; the constructor sets the flag PERSISTENT to match.
    `netmask` groups clients for persistence: for IPv4 a mask as 32-bit integer, for IPv6 a prefix length.
    0xFFFFFFFF and 128 mean a group for each client.
    """

    key: ServiceKey
    scheduler: str = "wlc"
    flags: SchedulerFlag = SchedulerFlag.NONE
    persistence_timeout: int = 0
    netmask: int = 0xFFFFFFFF
    persistence_engine: str | None = None
    options: ServiceOptions = NO_OPTIONS

    def __post_init__(self) -> None:
        persistent = self.persistence_timeout > 0
        if persistent != (SchedulerFlag.PERSISTENT in self.flags):
            object.__setattr__(self, "flags", self.flags ^ SchedulerFlag.PERSISTENT)


@dataclass(frozen=True, slots=True)
class Destination:
    """A real server in one service, identified by `endpoint`.

    `local`: the server's address belongs to this node. The kernel then does not report the configured method,
    so `forwarding` is a guess, and `plan.diff` does not compare it.

    `hash_weight`: the weight with which a server of weight 0 gets its hash slots in the scheduler `mh` (see
    `plan.diff.add_steps`).
    """

    endpoint: Endpoint
    forwarding: Forwarding = Forwarding.NAT
    weight: int = 1
    u_threshold: int = 0
    l_threshold: int = 0
    tunnel: Tunnel = Tunnel()
    local: bool = field(default=False, compare=False)
    hash_weight: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True, order=True)
class FwmarkRange:
    """Addresses and ports, both ends included, whose packets get the firewall mark of a service."""

    protocol: Protocol
    first: Address
    last: Address
    first_port: int
    last_port: int

    def __str__(self) -> str:
        addresses = str(self.first) if self.first == self.last else f"{self.first}-{self.last}"
        if self.first_port == self.last_port:
            return f"{self.protocol.name} {addresses} port {self.first_port}"
        return f"{self.protocol.name} {addresses} ports {self.first_port}-{self.last_port}"

    def overlaps(self, other: FwmarkRange) -> bool:
        """Return whether a packet can be in both. The family must be the same."""
        return (
            self.protocol is other.protocol
            and int(self.first) <= int(other.last)
            and int(other.first) <= int(self.last)
            and self.first_port <= other.last_port
            and other.first_port <= self.last_port
        )


@dataclass(frozen=True, slots=True)
class ServiceEntry:
    """A service with its destinations.

    `local_addresses` are for FULLNAT; the constructor sorts them and removes duplicates, because the
    kernel keeps no order. `interfaces` maps local addresses to their interface, if configured.
    `fwmark_ranges`, sorted and disjoint, get the firewall mark of the service (see `plan.fwmarks`).
    """

    service: Service
    destinations: dict[Endpoint, Destination] = field(default_factory=dict)
    local_addresses: tuple[Address, ...] = ()
    interfaces: Mapping[Address, str] = field(default_factory=dict, compare=False)
    fwmark_ranges: tuple[FwmarkRange, ...] = ()

    def __post_init__(self) -> None:
        if len(self.local_addresses) > 1:
            object.__setattr__(self, "local_addresses", _in_order(tuple(self.local_addresses)))

    def serving(self) -> list[Destination]:
        """Return the destinations that get new clients, which are those with a weight."""
        return [destination for destination in self.destinations.values() if destination.weight]

    def is_serving(self, server: Endpoint) -> bool:
        return server in self.destinations and self.destinations[server].weight > 0


@lru_cache(maxsize=64)
def _in_order(addresses: tuple[Address, ...]) -> tuple[Address, ...]:
    """Sort and remove duplicates. Cached, because thousands of services can have the same addresses."""
    distinct = {(address.version, int(address)): address for address in addresses}
    return tuple(map(distinct.__getitem__, sorted(distinct)))


Table = dict[ServiceKey, ServiceEntry]
