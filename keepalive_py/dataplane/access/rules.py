"""Build the nftables table that drops the clients whom a service's allow and deny lists exclude. Pure.

`component` calls `table`, and completes the result with `with_base_chains`. A `Policy` names the lists of one
service, and is OPEN if there are none. `Objects` holds chains, sets and their elements by name. A base chain
looks a packet's destination up in a map of the *guarded* services, which are those with lists. For a service
with a deny list and an allow list:

    map guarded_tcp4    { 192.0.2.1 . 80 : jump lists_tcp4_89ab }
    chain lists_tcp4_89ab { ip saddr @clients4_0123 jump refuse_tcp4; ip saddr @ranges4_4567 accept;
                            jump refuse_tcp4 }
    chain refuse_tcp4   { add @refused_tcp4 { ip daddr . tcp dport counter }; drop }

A set of clients is named after its content, and never changes. So a large new set can be filled in many
transactions while no rule uses it, and one last transaction switches the rules from the old set to the new
one. Single addresses get a set of their own, because its hash table is faster than a set of intervals.

A rule is a byte string of encoded expressions, which `+` joins. A `Kind` is a class of services with the same
form of key, such as TCP over IPv4 with a port.
"""

from __future__ import annotations

import hashlib
from bisect import bisect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from keepalive_py.config.blocks.access_lists import AccessList
from keepalive_py.config.model import Config
from keepalive_py.dataplane.access.policy import OPEN, Policy, joined, spans
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs.nft_frame import (
    IS_REQUEST,
    KINDS,
    LOOPBACK,
    Kind,
    has_port,
    kind_of,
)
from keepalive_py.kernel.codecs.nft_objects import MEMBER, Chain, Elements, Objects, Set
from keepalive_py.kernel.codecs.nftables import DIGIT, LENGTH
from keepalive_py.kernel_resources import PREROUTING, PROXIED, Hook, Hooks
from keepalive_py.net import Family, Protocol
from keepalive_py.plan.table import ServiceKey

CLIENT_SETS: Final = ("clients", "ranges")  # the beginnings of their names
# The name of a `Kind` of service follows these prefixes.
GUARDED: Final = "guarded_"  # a map from the services to the chains of their lists
REFUSED: Final = "refused_"  # a set that counts the dropped packets of each service
# A `fault` says why a service's lists cannot be installed, and makes its policy deny every client. CLOSED
# uses that effect for services that are no longer configured.
CLOSED: Final = Policy(fault="the service leaves")
PASS_WITHOUT_SYN: Final = rule.of_protocol(Protocol.TCP) + rule.tcp_flags(0, rule.SYN) + rule.ACCEPT
PASS_TRACKED: Final = rule.has_bits(rule.STATUS, rule.STATUS_CONFIRMED) + rule.ACCEPT
PASS_UNPROXIED: Final = rule.has_number(rule.CONNECTION_MARK, PROXIED, equal=False) + rule.ACCEPT


def base_chains(*, in_ipvs: bool, has_syn_proxy: bool, every_packet: bool) -> dict[str, Chain]:
    """Return the base chains, each with its hook and its first rules. `with_base_chains` adds the lookups.

    `every_packet` is set while a denied client may have an open connection, as after a change of the lists.
    Otherwise the first rules accept the packets that cannot open a connection, which saves their lookup. The
    SYN proxy answers a client before either dataplane is reached, so it needs a chain at an earlier hook.

    | chain | dataplane | exists | without `every_packet`, skips |
    |---|---|---|---|
    | before_balance | nftables | always | all but first packets, as any NAT chain does |
    | before_nat | nftables | with `every_packet` | |
    | before_proxy | nftables | without `every_packet` | packets that are not for the SYN proxy |
    | before_ipvs | IPVS | always | TCP packets without SYN |
    | before_nat | IPVS | with a SYN proxy | connections that conntrack knows |
    """
    if not in_ipvs:
        chains = {"before_balance": Chain((), Hooks.ACCESS_BALANCE)}
        if every_packet:
            return chains | {"before_nat": Chain((), Hooks.ACCESS_EARLY)}
        return chains | {"before_proxy": Chain((PASS_UNPROXIED,), Hooks.ACCESS_PROXY)}
    chains = {"before_ipvs": Chain(() if every_packet else (PASS_WITHOUT_SYN,), Hooks.ACCESS_IPVS)}
    if has_syn_proxy:
        chains["before_nat"] = Chain(() if every_packet else (PASS_TRACKED,), Hooks.ACCESS_EARLY)
    return chains


class _ListKey(NamedTuple):
    allows: bool
    name: str
    family: Family


class _EncodedList(NamedTuple):
    source: AccessList
    sets: Objects


class ClientSets:
    """A cache of the nf_tables sets of each list. The sets of unchanged lists are reused from `before`."""

    def __init__(self, config: Config, before: ClientSets | None = None) -> None:
        self._allow_lists = config.allow_lists
        self._deny_lists = config.deny_lists
        self._cache: dict[_ListKey, _EncodedList] = {}
        if before:
            for key, encoded in before._cache.items():
                if self._lists(key.allows).get(key.name) == encoded.source:
                    self._cache[key] = encoded

    def _lists(self, allows: bool) -> Mapping[str, AccessList]:
        return self._allow_lists if allows else self._deny_lists

    def of(self, name: str, family: Family, *, allows: bool) -> Objects:
        key = _ListKey(allows, name, family)
        if key not in self._cache:
            access_list = self._lists(allows)[name]
            self._cache[key] = _EncodedList(access_list, _client_sets(access_list, family))
        return self._cache[key].sets

    def denial_test(self, policy: Policy, family: Family) -> Callable[[bytes], bool]:
        """Return a function that tells whether the policy's rules deny a packed address."""
        if policy.fault:
            return lambda client: True
        denying = [_member_test(self.of(name, family, allows=False)) for name in policy.deny]
        allowing = [_member_test(self.of(name, family, allows=True)) for name in policy.allow]

        def is_denied(client: bytes) -> bool:
            is_allowed = not allowing or any(has(client) for has in allowing)
            return not is_allowed or any(has(client) for has in denying)

        return is_denied


def _member_test(sets: Objects) -> Callable[[bytes], bool]:
    """Return a function that tells whether a packed address is in a result of `_client_sets`."""
    by_flags = {declared.flags: sets.elements[name] for name, declared in sets.sets.items()}
    single = by_flags.get(0, {})  # the set of single addresses has no flags
    bounds = list(by_flags.get(objects.SET_INTERVAL, ()))
    # Starts and ends alternate, so an address inside an interval follows an odd number of bounds. With
    # [10, 20, 30, 40], 15 follows one bound and is inside; 25 follows two and is outside.
    return lambda client: client in single or bisect(bounds, client) % 2 == 1


def _client_sets(access_list: AccessList, family: Family) -> Objects:
    """Return the sets of one list: one for its single addresses, and one for its intervals."""
    size = LENGTH[family]
    version = int(DIGIT[family])
    ranges = sorted(spans(access_list, family))  # addresses as numbers; the end is excluded
    single: Elements = {first.to_bytes(size): MEMBER for first, end in ranges if end - first == 1}
    bounds: Elements = {}
    # The kernel refuses intervals that overlap.
    for first, end in joined((first, end) for first, end in ranges if end - first > 1):
        bounds[first.to_bytes(size)] = MEMBER
        if end < 1 << (8 * size):  # an interval up to the last address has no end
            bounds[end.to_bytes(size)] = objects.INTERVAL_END
    built = Objects()
    for prefix, elements, flags in zip(CLIENT_SETS, (single, bounds), (0, objects.SET_INTERVAL), strict=True):
        if elements:
            name = f"{prefix}{version}_{_digest(b''.join(elements))}"
            # The kernel takes a faster table for a set whose size it knows.
            built.sets[name] = Set((rule.SOURCE[family],), flags=flags, capacity=0 if flags else len(single))
            built.elements[name] = elements
    return built


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


def table(policies: Mapping[ServiceKey, Policy], clients: ClientSets) -> Objects:
    """Return the table for all services, without base chains; it is empty if none has a list."""
    built = Objects()
    chain_names: dict[tuple[Kind, Policy], str] = {}  # services with the same lists share a chain
    guarded_addresses = {  # with a list for all their ports
        key.endpoint.address
        for key, policy in policies.items()
        if policy != OPEN and key.endpoint and not has_port(key)
    }
    for key, policy in policies.items():
        if policy == OPEN:
            # A service without lists needs an entry only if the service for all ports of its address has
            # lists: 192.0.2.1:80 would otherwise get those of 192.0.2.1:0.
            needs_exemption = key.endpoint and has_port(key) and key.endpoint.address in guarded_addresses
            if not needs_exemption:
                continue
        kind = kind_of(key)
        if (kind, policy) not in chain_names:
            rules = tuple(_policy_rules(built, kind, policy, clients))
            chain_names[kind, policy] = f"lists_{kind.name}_{_digest(b''.join(rules))}"
            built.chains[chain_names[kind, policy]] = Chain(rules)
        jump_to_lists = (chain_names[kind, policy], "")  # the element's target chain, and its comment
        guarded_services = built.elements.setdefault(GUARDED + kind.name, {})
        guarded_services[kind.encode(key)] = jump_to_lists
    for kind in _kinds(built):
        _add_map_and_refusal(built, kind)
    return built


def _add_map_and_refusal(built: Objects, kind: Kind) -> None:
    """Declare the map of a kind's guarded services, and add the chain that counts and drops a packet."""
    built.sets[GUARDED + kind.name] = Set(kind.in_packet, has_verdicts=True)
    built.sets[REFUSED + kind.name] = Set(kind.in_packet, flags=objects.SET_DYNAMIC)
    count = rule.only(kind.family, kind.protocol) + rule.load(*kind.in_packet)
    built.chains[f"refuse_{kind.name}"] = Chain((count + rule.count_in(REFUSED + kind.name), rule.DROP))


def with_base_chains(lists: Objects, bases: Mapping[str, Chain]) -> Objects:
    """Return the result of `table` with the base chains `bases`, which come from `base_chains`."""
    kinds = _kinds(lists)
    chains = dict(lists.chains)
    if kinds:
        for name, (first_rules, hook) in bases.items():
            assert hook is not None
            rules = list(first_rules)
            for kind in kinds:
                rules += _lookup_rules(kind, hook)
            chains[name] = Chain(tuple(rules), hook)
    return replace(lists, chains=chains)


def closed(lists: Objects) -> Objects:
    """Return the table without its sets of clients. It denies every client of a service with a list."""
    chains = {}
    for name, chain in lists.chains.items():
        chains[name] = Chain((rule.DROP,)) if name.startswith("lists_") else chain
    sets = {name: declared for name, declared in lists.sets.items() if not name.startswith(CLIENT_SETS)}
    elements = {name: keys for name, keys in lists.elements.items() if not name.startswith(CLIENT_SETS)}
    return Objects(chains, sets, elements)


def _kinds(lists: Objects) -> list[Kind]:
    return [kind for kind in KINDS.values() if GUARDED + kind.name in lists.elements]


def _lookup_rules(kind: Kind, hook: Hook) -> Iterator[bytes]:
    """Yield the rules of a base chain that send a packet to the lists of its service."""
    condition = b""
    # A service by firewall mark. The node's own packets on loopback and the servers' answers can have the
    # mark too, and must not be tested against the lists.
    if kind.protocol is None:
        condition = rule.load(rule.INPUT_INTERFACE) + rule.compare(LOOPBACK, equal=False)
        if hook.number == PREROUTING:
            condition += IS_REQUEST
    lookup = rule.load(*kind.in_packet) + rule.dispatch(GUARDED + kind.name)
    for protocol in kind.protocols:
        yield rule.only(kind.family, protocol) + condition + lookup


def _policy_rules(built: Objects, kind: Kind, policy: Policy, clients: ClientSets) -> Iterator[bytes]:
    """Yield the rules for the deny lists, the allow lists and all other clients. Add the sets to `built`."""
    refuse = rule.jump(f"refuse_{kind.name}")
    for names, verdict in ((policy.deny, refuse), (policy.allow, rule.ACCEPT)):
        for name in names:
            sets = clients.of(name, kind.family, allows=verdict is rule.ACCEPT)
            built.sets.update(sets.sets)
            built.elements.update(sets.elements)
            for set_name in sets.sets:
                is_listed = rule.load(rule.SOURCE[kind.family]) + rule.is_in(set_name)
                yield rule.only(kind.family) + is_listed + verdict
    yield refuse if policy.fault or policy.allow else rule.ACCEPT
