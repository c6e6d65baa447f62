"""Which lists a service has, and whom they bar. Pure."""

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
    """The names of the lists that have an effect. `fault`: why they cannot be installed."""

    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()
    fault: str = ""

    def join(self, other: Policy) -> Policy:
        if fault := self.fault or other.fault:
            return Policy(fault=fault)
        allow, deny = dict.fromkeys(self.allow + other.allow), dict.fromkeys(self.deny + other.deny)
        return Policy(tuple(allow), tuple(deny))


OPEN: Final = Policy()
Span = tuple[int, int]  # the number of the first address, and that behind the last


class Policies:
    """`guarded` has the virtual servers with a list."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._faults: dict[tuple[str, str], str] = {}
        named = (vs for vs in config.virtual_servers if (vs.allow_list, vs.deny_list) != (None, None))
        self.guarded = [(vs, policy) for vs in named if (policy := self.of(vs)) != OPEN]

    def of(self, vs: VirtualServer) -> Policy:
        names: dict[str, tuple[str, ...]] = {ALLOW: (), DENY: ()}
        for block, name, found in self._lists(vs):
            if (block, name) not in self._faults:
                self._faults[block, name] = _fault(f"{block} {name}", found)
            if fault := self._faults[block, name]:
                return Policy(fault=fault)
            if found and found.entries:
                names[block] += (name,)
        return Policy(names[ALLOW], names[DENY])

    def _lists(self, vs: VirtualServer) -> Iterator[tuple[str, str, AccessList | None]]:
        yield from ((DENY, name, self.config.deny_lists.get(name)) for name in vs.deny_list or ())
        yield from ((ALLOW, name, self.config.allow_lists.get(name)) for name in vs.allow_list or ())

    def by_service(self, *, in_ipvs: bool) -> dict[ServiceKey, Policy]:
        """Return all services. One that virtual servers share has the lists of them all."""
        found: dict[ServiceKey, Policy] = {}
        for vs, policy in (*self.guarded, *((vs, OPEN) for vs in self.config.virtual_servers)):
            for slot in slots(vs, self.config):
                key = slot.service.key
                found[key] = found[key].join(policy) if key in found else policy
        # IPVS gives a persistent service of FTP the connections to the other ports of its address, too.
        for vs, policy in self.guarded if in_ipvs else ():
            for slot in slots(vs, self.config) if vs.persistence_timeout else ():
                end = slot.service.key.endpoint
                if end and end.port == FTP_PORT and vs.protocol is Protocol.TCP:
                    found.setdefault(ServiceKey(end.family, vs.protocol, Endpoint(end.address, 0)), policy)
        return found

    def barring(self, vs: VirtualServer, client: Address) -> str:
        """Return what bars a client, or ""."""
        allowing = []
        for block, name, found in self._lists(vs):
            if found and found.entries:
                entry = next((e for e in found.entries if not isinstance(e, str) and client in e), None)
                if entry is not None:
                    return f"{block} {name} has {entry}" if block == DENY else ""
                allowing += [name] if block == ALLOW else []
        return "; ".join(f"{ALLOW} {name} does not have {client}" for name in allowing)

    def admitted(self, policy: Policy, family: Family) -> list[Span]:
        """Return the clients that are served, in ascending order."""
        allowed = joined(
            span for name in policy.allow for span in spans(self.config.allow_lists[name], family)
        )
        denied = joined(span for name in policy.deny for span in spans(self.config.deny_lists[name], family))
        everybody = (0, 1 << (32 if family is Family.INET else 128))
        return without(allowed if policy.allow or policy.fault else [everybody], denied)


def spans(found: AccessList, family: Family) -> list[Span]:
    ranges = (each for each in found.entries if not isinstance(each, str))
    return [(int(each.first), int(each.last) + 1) for each in ranges if family_of(each.first) is family]


def joined(parts: Iterable[Span]) -> list[Span]:
    """Sort spans, and join those that overlap."""
    result: list[Span] = []
    for first, end in sorted(parts):
        if result and first <= result[-1][1]:
            result[-1] = result[-1][0], max(result[-1][1], end)
        else:
            result.append((first, end))
    return result


def without(whole: Iterable[Span], holes: Sequence[Span]) -> list[Span]:
    """Both are as `joined` returns them."""
    rest = []
    for start, end in whole:
        first, index = start, bisect(holes, start, key=lambda hole: hole[1])
        while index < len(holes) and holes[index][0] < end:
            rest.append((first, holes[index][0]))
            first, index = holes[index][1], index + 1
        rest.append((first, end))
    return [(first, end) for first, end in rest if first < end]


def _fault(title: str, found: AccessList | None) -> str:
    if found is None:
        return f"there is no {title}"
    if found.loss:
        return f"{title} was not read whole: {found.loss}"
    return next((f"{title} has the line `{each}`" for each in found.entries if isinstance(each, str)), "")
