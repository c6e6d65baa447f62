"""The chains and elements of one service. Pure.

    set services_tcp4 { 192.0.2.1 . 80 comment "number=1 slots=16 scheduler=wrr ..." }
    map chains_tcp4   { 192.0.2.1 . 80 : jump service_1 }
    chain service_1   { dnat ip to numgen inc mod 16 offset 100000 map @slots4_0 }
    map slots4_0      { 100000 : 10.0.0.1 . 80, 100001 : 10.0.0.2 . 80, ... }
    set servers4_0    { 0x1 . 10.0.0.1 . 80 comment "position=0 method=NAT weight=1", ... }

For each new rule the kernel validates all services. So a change of weights or servers changes elements only:
the round is repeated as often as it fits, and the other slots stay empty. The rule changes when a round needs
more slots than any before.

Services share their sets in groups. The kernel searches its list of sets for each message, and walks a set
from the start for each datagram of a dump: neither a set for each service nor one for all would scale.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from keepalive_py.config.model import Forwarding, SchedulerFlag, Tunnel, TunnelChecksum, TunnelType
from keepalive_py.dataplane.nftables.support import HASHING
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.nft_frame import encode_endpoint, has_port, kind_of, target_fields
from keepalive_py.kernel.codecs.nft_objects import MEMBER, SET_DYNAMIC, SET_TIMEOUT, SLOT, Chain, Objects, Set
from keepalive_py.net import Endpoint, Family
from keepalive_py.plan import schedule
from keepalive_py.plan.desired import HOST_NETMASK
from keepalive_py.plan.table import Destination, Service, ServiceEntry, ServiceKey

GROUP_SIZE: Final = 32  # services
SLOT_RANGE: Final = 100_000  # keys that belong to one service
MIN_SLOTS: Final = 16
HASH_SLOTS, LARGE_HASH_SLOTS = 1021, 16381  # primes
LARGE_POOL: Final = 100  # servers
NUMBER: Final = struct.Struct("=I")
NO_TUNNEL: Final = Tunnel()


class ClientMap(NamedTuple):
    """A map from persistent clients to targets with these fields. An IPv6 address with a port is too long for
    `remember_in`, so each `port` has a map, whose values are addresses."""

    name: str
    target: tuple[rule.Field, ...]
    port: bytes = b""  # the end of its targets

    def takes(self, target: bytes) -> bool:
        return len(target) == rule.length_of(self.target) and target.endswith(self.port)


class PlacedService(NamedTuple):
    """A service with the number that names its objects, and the count of its slots. Without `renews` its
    persistence has the rules of earlier releases, which only see the first packet of a connection. Without
    `has_port_maps` it has their one map for the clients of IPv6."""

    entry: ServiceEntry
    number: int
    slots: int
    renews: bool = True
    has_port_maps: bool = True

    def group_set(self, word: str) -> str:
        return f"{word}{nft.DIGIT[self.entry.service.key.family]}_{self.number // GROUP_SIZE}"

    def client_maps(self) -> list[ClientMap]:
        """Return the maps of the persistent clients, in the order in which they are searched."""
        key, maps = self.entry.service.key, list[ClientMap]()
        size = nft.LENGTH[key.family]
        for with_port in reversed(port_modes(self.entry)) if self.entry.service.persistence_timeout else ():
            name = f"{'clients' if with_port else 'clients_any'}_{self.number}"
            fields = target_fields(key.family, with_port=with_port)
            if with_port and key.family is Family.INET6 and self.has_port_maps:
                ports = sorted({target_of(key, each)[size:] for each in self.entry.destinations} - {b""})
                maps += (ClientMap(f"{name}_{int.from_bytes(port[:2])}", fields, port) for port in ports)
            else:
                maps.append(ClientMap(name, fields))
        return maps


def place(entry: ServiceEntry, number: int, slots_before: int = 0) -> PlacedService:
    weights = tuple(weight for _, weight in _scheduled(entry))
    if entry.service.scheduler in HASHING:
        is_large = len(entry.destinations) > LARGE_POOL
        return PlacedService(entry, number, LARGE_HASH_SLOTS if is_large else HASH_SLOTS)
    turns = max(1, len(schedule.round_of(weights)))
    if not has_port(entry.service.key):  # the frame has no second attempt for it
        return PlacedService(entry, number, turns)
    if 0 < slots_before < turns <= schedule.MAX_ROUND // 2:
        turns *= 2  # weights that have changed once will change again
    return PlacedService(entry, number, max(MIN_SLOTS, slots_before, 1 << (turns - 1).bit_length()))


def target_of(key: ServiceKey, server: Endpoint) -> bytes:
    """Encode the new destination of packets. A server with port 0 gets the port that the client used."""
    port = server.port or (key.endpoint.port if key.endpoint else 0)
    return encode_endpoint(server.address, port) if port else server.address.packed


def targets(placed: PlacedService) -> set[bytes]:
    """Return the targets of the servers that may have persistent clients."""
    key, destinations = placed.entry.service.key, placed.entry.destinations.values()
    return {target_of(key, each.endpoint) for each in destinations if each.weight}


def client_mask(service: Service) -> bytes:
    family = service.key.family
    bits = service.netmask if family is Family.INET else (1 << 128) - (1 << 128 - service.netmask)
    return bits.to_bytes(nft.LENGTH[family])


def _scheduled(entry: ServiceEntry) -> list[tuple[Endpoint, int]]:
    """Return the servers that get new connections, with their shares."""
    servers = [(each.endpoint, each.weight) for each in entry.destinations.values() if each.weight]
    match entry.service.scheduler:
        case "none":
            return []
        case "rr" | "dh":
            return [(endpoint, 1) for endpoint, _ in servers]
        case "fo":  # of equal weights IPVS takes the server that was added last
            return sorted(servers, key=lambda server: server[1])[-1:]
    return servers


def port_modes(entry: ServiceEntry) -> list[bool]:
    """Return whether targets have a port. Each of the two answers needs maps and rules of its own."""
    if has_port(entry.service.key):
        return [True]
    return sorted({endpoint.port != 0 for endpoint in entry.destinations})


def group_sets(placed: PlacedService) -> dict[str, Set]:
    """Return the sets that the service shares with others."""
    family = placed.entry.service.key.family
    sets = {placed.group_set("servers"): Set((rule.MARK, *target_fields(family, with_port=True)))}
    for with_port in port_modes(placed.entry):
        sets[_slots_map(placed, with_port)] = Set((SLOT,), target_fields(family, with_port=with_port))
    return sets


def _slots_map(placed: PlacedService, with_port: bool) -> str:
    return placed.group_set("slots" if with_port else "slots_any")


def objects_of(placed: PlacedService) -> Objects:
    service = placed.entry.service
    kind, chain, prefix = kind_of(service.key), f"service_{placed.number}", NUMBER.pack(placed.number)
    key = kind.encode(service.key)
    built = Objects()
    built.elements[kind.services] = {key: (b"", _describe_service(placed))}
    built.elements[kind.chains] = {key: (chain, "")}
    built.elements[placed.group_set("servers")] = {
        prefix + encode_endpoint(endpoint.address, endpoint.port): (b"", _describe_server(position, each))
        for position, (endpoint, each) in enumerate(placed.entry.destinations.items())
    }
    rules = _add_persistence(placed, built) if service.persistence_timeout else []
    built.chains[chain] = _chain(service.key, rules + _add_slots(placed, built))
    return built


def _chain(key: ServiceKey, rules: Iterable[bytes]) -> Chain:
    protocols = kind_of(key).protocols
    return Chain(tuple(rule.only(key.family, protocol) + rest for rest in rules for protocol in protocols))


def _add_slots(placed: PlacedService, built: Objects) -> list[bytes]:
    """Add the slots, and return the rules that pick one."""
    service, servers = placed.entry.service, _scheduled(placed.entry)
    kind, first = kind_of(service.key), placed.number % GROUP_SIZE * SLOT_RANGE
    targets = tuple(target_of(service.key, endpoint) for endpoint, _ in servers)
    weights = tuple(weight for _, weight in servers)
    contents = [(target, "") for target in targets]
    if service.scheduler in HASHING:
        slots = schedule.maglev(targets, weights, placed.slots)
    else:
        slots = schedule.spread(schedule.round_of(weights), placed.slots)
    if kind.with_port and servers:
        built.elements[kind.fallback] = {kind.encode(service.key): contents[weights.index(max(weights))]}
    rules, size = [], placed.slots
    for with_port in port_modes(placed.entry):
        own, name = slots, _slots_map(placed, with_port)
        rules.append(_picker(service, size, first) + _translate(name, kind.family, with_port))
        if not with_port:  # the rule for the targets with a port counts only what this one leaves
            own = tuple(slot for slot in slots if not servers[slot[1]][0].port)
            slots = tuple(slot for slot in slots if servers[slot[1]][0].port)
            if service.scheduler not in HASHING:
                slots, size = tuple(enumerate(server for _, server in slots)), max(1, len(slots))
        built.elements[name] = {NUMBER.pack(first + slot): contents[server] for slot, server in own}
    return rules


def _picker(service: Service, size: int, first: int) -> bytes:
    family = service.key.family
    if service.scheduler not in HASHING:
        return rule.next_number(size, first)
    if service.scheduler == "dh":
        return rule.hash_of((rule.DESTINATION[family],), size, first)
    port = (rule.SOURCE_PORT,) if SchedulerFlag.SCHED2 in service.flags else ()  # sh-port, mh-port
    return rule.hash_of((rule.SOURCE[family], *port), size, first)


@lru_cache(maxsize=16)
def _translate(name: str, family: Family, with_port: bool) -> bytes:
    return rule.look_up(name) + rule.translate_destination(family, with_port=with_port)


def _add_persistence(placed: PlacedService, built: Objects) -> list[bytes]:
    """Add the map of the clients and the chain that fills it, and return the rules that use it."""
    service = placed.entry.service
    kind, family, chain = kind_of(service.key), service.key.family, f"remember_{placed.number}"
    client = rule.load(rule.SOURCE[family])
    if service.netmask != HOST_NETMASK[family]:
        client += rule.mask(client_mask(service))
    recall, remember = [], []
    maps = placed.client_maps()
    for clients in maps:
        name, target, port = clients
        value, with_port = target[:1] if port else target, len(target) > 1
        built.sets[name] = Set((rule.SOURCE[family],), value, flags=SET_DYNAMIC | SET_TIMEOUT)
        server = rule.look_up(name) + (rule.append_port(family, port[:2]) if port else b"")
        recall.append(client + server + rule.translate_destination(family, with_port=with_port))
        update = client + rule.remember_in(name, value, service.persistence_timeout)
        if placed.renews:  # a connection to a server that is drained must not bring its client back
            usable = f"usable_{name}"
            built.sets[usable] = Set(target)
            built.elements[usable] = {each: MEMBER for each in sorted(targets(placed)) if clients.takes(each)}
            remember.append(rule.load(*target) + rule.is_in(usable) + update)
        elif len(maps) == 1:
            remember.append(update)
        else:
            servers = (each for each in placed.entry.destinations if bool(each.port) == with_port)
            remember += (
                rule.load(target[0]) + rule.compare(each.address.packed) + update for each in servers
            )
    built.chains[chain] = _chain(service.key, remember)
    built.elements[kind.persistent] = {kind.encode(service.key): (chain, "")}
    return recall


# ------------------------------------------------------------------------ comments


def _describe_service(placed: PlacedService) -> str:
    service = placed.entry.service
    return (
        f"number={placed.number} slots={placed.slots} scheduler={service.scheduler}"
        f" flags={service.flags.value} persistence={service.persistence_timeout} netmask={service.netmask:x}"
    )


def parse_service(key: ServiceKey, comment: str) -> PlacedService:
    """Return a service without its servers. Raises ValueError, KeyError."""
    words = _words(comment)
    flags, netmask = SchedulerFlag(int(words["flags"])), int(words["netmask"], 16)
    service = Service(key, words["scheduler"], flags, int(words["persistence"]), netmask)
    return PlacedService(ServiceEntry(service), int(words["number"]), int(words["slots"]))


def _describe_server(position: int, destination: Destination) -> str:
    tunnel = destination.tunnel
    text = f"position={position} method={destination.forwarding.name} weight={destination.weight}"
    if tunnel == NO_TUNNEL:
        return text
    return f"{text} tunnel={tunnel.type.value},{tunnel.port},{tunnel.checksum.value}"


def parse_server(endpoint: Endpoint, comment: str) -> tuple[int, Destination]:
    """Return a server with its position in the service. Raises ValueError, KeyError."""
    words, tunnel = _words(comment), NO_TUNNEL
    if "tunnel" in words:
        kind, port, checksum = map(int, words["tunnel"].split(","))
        tunnel = Tunnel(TunnelType(kind), port, TunnelChecksum(checksum))
    method, weight = Forwarding[words["method"]], abs(int(words["weight"]))
    return int(words["position"]), Destination(endpoint, method, weight, tunnel=tunnel)


@lru_cache(maxsize=256)
def _words(comment: str) -> dict[str, str]:
    return dict(word.split("=") for word in comment.split())
