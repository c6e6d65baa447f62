"""The table of the access lists. Pure.

    map guarded_tcp4    { 192.0.2.1 . 80 : jump lists_tcp4_89ab }
    chain lists_tcp4_89ab { ip saddr @clients4_0123 jump refuse_tcp4; ip saddr @ranges4_4567 accept;
                            jump refuse_tcp4 }
    chain refuse_tcp4   { add @refused_tcp4 { ip daddr . tcp dport counter }; drop }

A set of clients is named after its content, and never changes. So it can be filled in many transactions, and
one more puts it in the place of another. Single addresses have a hash table, which is faster than intervals.
"""

from __future__ import annotations

import hashlib
from bisect import bisect
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from keepalive_py.config.blocks.access_lists import AccessList
from keepalive_py.config.model import Config
from keepalive_py.dataclasses import replace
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
GUARDED, REFUSED = "guarded_", "refused_"  # before the name of a kind
CLOSED: Final = Policy(fault="the service leaves")
PASS_WITHOUT_SYN: Final = rule.of_protocol(Protocol.TCP) + rule.tcp_flags(0, rule.SYN) + rule.ACCEPT
PASS_TRACKED: Final = rule.has_bits(rule.STATUS, rule.STATUS_CONFIRMED) + rule.ACCEPT
PASS_UNPROXIED: Final = rule.has_number(rule.CONNECTION_MARK, PROXIED, equal=False) + rule.ACCEPT


def entrances(*, in_ipvs: bool, has_syn_proxy: bool, every_packet: bool) -> dict[str, Chain]:
    """Return the base chains. Without `every_packet`, they pass what cannot open a connection. The SYN proxy
    answers before either dataplane is reached."""
    if not in_ipvs:
        chains = {"before_balance": Chain((), Hooks.ACCESS_BALANCE)}
        if every_packet:
            return chains | {"before_nat": Chain((), Hooks.ACCESS_EARLY)}
        return chains | {"before_proxy": Chain((PASS_UNPROXIED,), Hooks.ACCESS_PROXY)}
    chains = {"before_ipvs": Chain(() if every_packet else (PASS_WITHOUT_SYN,), Hooks.ACCESS_IPVS)}
    if has_syn_proxy:
        chains["before_nat"] = Chain(() if every_packet else (PASS_TRACKED,), Hooks.ACCESS_EARLY)
    return chains


class ClientSets:
    """Makes the sets of each list once, and takes those of unchanged lists from `before`."""

    def __init__(self, config: Config, before: ClientSets | None = None) -> None:
        self._lists = {True: config.allow_lists, False: config.deny_lists}
        known = before._made.items() if before else ()
        self._made: dict[tuple[bool, str, Family], tuple[AccessList, Objects]] = {
            key: made for key, made in known if self._lists[key[0]].get(key[1]) == made[0]
        }

    def of(self, name: str, family: Family, *, allows: bool) -> Objects:
        if (key := (allows, name, family)) not in self._made:
            found = self._lists[allows][name]
            self._made[key] = found, _client_sets(found, family)
        return self._made[key][1]

    def barring(self, policy: Policy, family: Family) -> Callable[[bytes], bool]:
        """Return a test of a packed address, with the result of the policy's rules."""
        if policy.fault:
            return lambda client: True
        denying = [_member_test(self.of(name, family, allows=False)) for name in policy.deny]
        allowing = [_member_test(self.of(name, family, allows=True)) for name in policy.allow]

        def is_barred(client: bytes) -> bool:
            is_allowed = not allowing or any(has(client) for has in allowing)
            return not is_allowed or any(has(client) for has in denying)

        return is_barred


def _member_test(sets: Objects) -> Callable[[bytes], bool]:
    by_flags = {each.flags: sets.elements[name] for name, each in sets.sets.items()}
    single, bounds = by_flags.get(0, {}), list(by_flags.get(objects.SET_INTERVAL, ()))
    return lambda client: client in single or bisect(bounds, client) % 2 == 1


def _client_sets(found: AccessList, family: Family) -> Objects:
    size, version = LENGTH[family], int(DIGIT[family])
    lines = sorted(spans(found, family))
    single: Elements = {first.to_bytes(size): MEMBER for first, end in lines if end - first == 1}
    bounds: Elements = {}
    # The kernel refuses intervals that overlap.
    for first, end in joined((first, end) for first, end in lines if end - first > 1):
        bounds[first.to_bytes(size)] = MEMBER
        if end < 1 << 8 * size:
            bounds[end.to_bytes(size)] = objects.INTERVAL_END
    built = Objects()
    for word, elements, flags in zip(CLIENT_SETS, (single, bounds), (0, objects.SET_INTERVAL), strict=True):
        if elements:
            name = f"{word}{version}_{_digest(b''.join(elements))}"
            # The kernel takes a faster table for a set whose size it knows.
            built.sets[name] = Set((rule.SOURCE[family],), flags=flags, capacity=0 if flags else len(single))
            built.elements[name] = elements
    return built


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


def table(policies: Mapping[ServiceKey, Policy], clients: ClientSets) -> Objects:
    """Return the table for all services, without base chains; it is empty if none has a list."""
    built = Objects()
    chains: dict[tuple[Kind, Policy], str] = {}
    whole = {k.endpoint.address for k, p in policies.items() if p != OPEN and k.endpoint and not has_port(k)}
    for key, policy in policies.items():
        # A service without a list has to be exempt from that of a service for all ports.
        if policy != OPEN or (key.endpoint and has_port(key) and key.endpoint.address in whole):
            kind = kind_of(key)
            if (kind, policy) not in chains:
                rules = tuple(_checks(built, kind, policy, clients))
                chains[kind, policy] = f"lists_{kind.name}_{_digest(b''.join(rules))}"
                built.chains[chains[kind, policy]] = Chain(rules)
            built.elements.setdefault(GUARDED + kind.name, {})[kind.encode(key)] = (chains[kind, policy], "")
    for kind in _kinds(built):
        built.sets[GUARDED + kind.name] = Set(kind.in_packet, has_verdicts=True)
        built.sets[REFUSED + kind.name] = Set(kind.in_packet, flags=objects.SET_DYNAMIC)
        count = rule.only(kind.family, kind.protocol) + rule.load(*kind.in_packet)
        built.chains[f"refuse_{kind.name}"] = Chain((count + rule.count_in(REFUSED + kind.name), rule.DROP))
    return built


def hooked(lists: Objects, at: Mapping[str, Chain]) -> Objects:
    """Return the result of `table` with the `entrances`."""
    kinds, chains = _kinds(lists), dict(lists.chains)
    for name, (first, hook) in at.items() if kinds else ():
        assert hook is not None
        chains[name] = Chain((*first, *(each for kind in kinds for each in _dispatch(kind, hook))), hook)
    return replace(lists, chains=chains)


def closed(lists: Objects) -> Objects:
    """Return a table without its sets of clients, which bars everybody in their place."""
    return Objects(
        {
            name: Chain((rule.DROP,)) if name.startswith("lists_") else each
            for name, each in lists.chains.items()
        },
        {name: each for name, each in lists.sets.items() if not name.startswith(CLIENT_SETS)},
        {name: each for name, each in lists.elements.items() if not name.startswith(CLIENT_SETS)},
    )


def _kinds(lists: Objects) -> list[Kind]:
    return [kind for kind in KINDS.values() if GUARDED + kind.name in lists.elements]


def _dispatch(kind: Kind, hook: Hook) -> Iterator[bytes]:
    condition = b""
    if kind.protocol is None:  # answers can have the mark, too
        condition = rule.load(rule.INPUT_INTERFACE) + rule.compare(LOOPBACK, equal=False)
        if hook.number == PREROUTING:
            condition += IS_REQUEST
    lookup = rule.load(*kind.in_packet) + rule.dispatch(GUARDED + kind.name)
    for protocol in kind.protocols:
        yield rule.only(kind.family, protocol) + condition + lookup


def _checks(built: Objects, kind: Kind, policy: Policy, clients: ClientSets) -> Iterator[bytes]:
    """Yield the rules for a policy, and add their sets."""
    refuse = rule.jump(f"refuse_{kind.name}")
    for names, verdict in ((policy.deny, refuse), (policy.allow, rule.ACCEPT)):
        for name in names:
            sets = clients.of(name, kind.family, allows=verdict is rule.ACCEPT)
            built.sets.update(sets.sets)
            built.elements.update(sets.elements)
            for each in sets.sets:
                yield (
                    rule.only(kind.family) + rule.load(rule.SOURCE[kind.family]) + rule.is_in(each) + verdict
                )
    yield refuse if policy.fault or policy.allow else rule.ACCEPT
