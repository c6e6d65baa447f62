"""Finds which access lists a service has, and which clients they deny. Pure.

A deny list wins over an allow list. If a service has allow lists, a client must be in one of them. So an
allow list without entries admits nobody. An entry is a range of addresses, or a `str` for an invalid line.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from keepalive_py.config.blocks.access_lists import ALLOW, DENY, AccessList
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.dataplane.nftables.support import FTP_PORT
from keepalive_py.net import Address, Endpoint, Family, Protocol, family_of
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey


class Policy(NamedTuple):
    """The names of one service's lists that have an effect. `fault` says why they cannot be installed."""

    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()
    fault: str = ""

    def join(self, other: Policy) -> Policy:
        if fault := self.fault or other.fault:
            return Policy(fault=fault)
        allow = dict.fromkeys(self.allow + other.allow)
        deny = dict.fromkeys(self.deny + other.deny)
        return Policy(tuple(allow), tuple(deny))


OPEN: Final = Policy()
# A range of addresses as integers. The first is included, and the second is not.
Span = tuple[int, int]


class Policies:
    """The policies of one configuration. `guarded` has the virtual servers with a list."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._faults: dict[tuple[str, str], str] = {}
        self.guarded: list[tuple[VirtualServer, Policy]] = []
        for vs in config.virtual_servers:
            if vs.allow_list is None and vs.deny_list is None:
                continue
            policy = self.of(vs)
            if policy != OPEN:
                self.guarded.append((vs, policy))

    def of(self, vs: VirtualServer) -> Policy:
        names: dict[str, tuple[str, ...]] = {ALLOW: (), DENY: ()}
        for block, name, access_list in self._lists(vs):
            if (block, name) not in self._faults:
                self._faults[block, name] = _fault(f"{block} {name}", access_list)
            if fault := self._faults[block, name]:
                return Policy(fault=fault)
            if block == ALLOW or (access_list and access_list.entries):
                names[block] += (name,)
        return Policy(names[ALLOW], names[DENY])

    def _lists(self, vs: VirtualServer) -> Iterator[tuple[str, str, AccessList | None]]:
        """Yield the keyword, name and content of each list. Deny lists come first, which `barring` needs."""
        yield from ((DENY, name, self.config.deny_lists.get(name)) for name in vs.deny_list or ())
        yield from ((ALLOW, name, self.config.allow_lists.get(name)) for name in vs.allow_list or ())

    def by_service(self, *, in_ipvs: bool) -> dict[ServiceKey, Policy]:
        """Return the policy of every service; OPEN for a service without lists.

        A service that several virtual servers share has the lists of all of them.
        """
        policies: dict[ServiceKey, Policy] = {}
        # Joining OPEN changes no policy, so this only adds the services without lists.
        all_as_open = ((vs, OPEN) for vs in self.config.virtual_servers)
        for vs, policy in (*self.guarded, *all_as_open):
            for slot in slots(vs, self.config):
                key = slot.service.key
                policies[key] = policies[key].join(policy) if key in policies else policy
        if in_ipvs:
            self._add_other_ports_of_ftp(policies)
        return policies

    def _add_other_ports_of_ftp(self, policies: dict[ServiceKey, Policy]) -> None:
        """Extend the lists of a persistent FTP service to all ports of its address.

        IPVS gives such a service the connections to the other ports too, which would otherwise bypass the
        lists.
        """
        for vs, policy in self.guarded:
            if not vs.persistence_timeout:
                continue
            for slot in slots(vs, self.config):
                endpoint = slot.service.key.endpoint
                if endpoint and endpoint.port == FTP_PORT and vs.protocol is Protocol.TCP:
                    all_ports = ServiceKey(endpoint.family, vs.protocol, Endpoint(endpoint.address, 0))
                    policies.setdefault(all_ports, policy)

    def barring(self, vs: VirtualServer, client: Address) -> str:
        """Return why the lists deny a client, or "" if they admit it."""
        allow_lists = []
        for block, name, access_list in self._lists(vs):
            if access_list is None:
                continue
            for entry in access_list.entries:
                if not isinstance(entry, str) and client in entry:
                    return f"{block} {name} has {entry}" if block == DENY else ""
            if block == ALLOW:
                allow_lists.append(name)
        return "; ".join(f"{ALLOW} {name} does not have {client}" for name in allow_lists)

    def admitted(self, policy: Policy, family: Family) -> list[Span]:
        """Return the clients that are served, in ascending order."""
        allowed = joined(
            span for name in policy.allow for span in spans(self.config.allow_lists[name], family)
        )
        denied = joined(span for name in policy.deny for span in spans(self.config.deny_lists[name], family))
        everybody = (0, 1 << (32 if family is Family.INET else 128))
        # A policy with a fault has no lists, so `allowed` is empty and nobody is admitted.
        return without(allowed if policy.allow or policy.fault else [everybody], denied)


def spans(access_list: AccessList, family: Family) -> list[Span]:
    ranges = (entry for entry in access_list.entries if not isinstance(entry, str))
    return [(int(entry.first), int(entry.last) + 1) for entry in ranges if family_of(entry.first) is family]


def joined(parts: Iterable[Span]) -> list[Span]:
    """Sort spans, and join those that overlap."""
    result: list[Span] = []
    for first, end in sorted(parts):
        if result and first <= result[-1][1]:
            previous_first, previous_end = result[-1]
            result[-1] = (previous_first, max(previous_end, end))
        else:
            result.append((first, end))
    return result


def without(whole: Iterable[Span], holes: Sequence[Span]) -> list[Span]:
    """Return the parts of `whole` outside of `holes`. Both must be as `joined` returns them."""
    rest = []
    for start, end in whole:
        first = start
        index = bisect(holes, start, key=lambda hole: hole[1])  # the first hole that ends after `start`
        while index < len(holes):
            hole_first, hole_end = holes[index]
            if hole_first >= end:
                break
            rest.append((first, hole_first))
            first = hole_end
            index += 1
        rest.append((first, end))
    return [(first, end) for first, end in rest if first < end]


def _fault(title: str, access_list: AccessList | None) -> str:
    if access_list is None:
        return f"there is no {title}"
    if access_list.loss:
        return f"{title} was not read whole: {access_list.loss}"
    for entry in access_list.entries:
        if isinstance(entry, str):
            return f"{title} has the line `{entry}`"
    return ""
