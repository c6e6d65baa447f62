"""Which lists a service has, and whom they bar. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from keepalive_py.config.blocks.access_lists import ALLOW, DENY, AccessList
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.dataplane.nftables.support import FTP_PORT
from keepalive_py.net import Address, Endpoint, Protocol
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey


class Policy(NamedTuple):
    """The names of the lists that have an effect. `fault`: why they cannot be installed."""

    allow: str | None = None
    deny: str | None = None
    fault: str = ""


OPEN: Final = Policy()


class Policies:
    """`guarded` has the virtual servers with a list."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._faults: dict[tuple[str, str], str] = {}
        named = (vs for vs in config.virtual_servers if (vs.allow_list, vs.deny_list) != (None, None))
        self.guarded = [(vs, policy) for vs in named if (policy := self.of(vs)) != OPEN]

    def of(self, vs: VirtualServer) -> Policy:
        names: dict[str, str] = {}
        for block, name, found in self._lists(vs):
            if (block, name) not in self._faults:
                self._faults[block, name] = _fault(f"{block} {name}", found)
            if fault := self._faults[block, name]:
                return Policy(fault=fault)
            if found and found.entries:
                names[block] = name
        return Policy(names.get(ALLOW), names.get(DENY))

    def _lists(self, vs: VirtualServer) -> Iterator[tuple[str, str, AccessList | None]]:
        if vs.deny_list is not None:
            yield DENY, vs.deny_list, self.config.deny_lists.get(vs.deny_list)
        if vs.allow_list is not None:
            yield ALLOW, vs.allow_list, self.config.allow_lists.get(vs.allow_list)

    def by_service(self, *, in_ipvs: bool) -> dict[ServiceKey, Policy]:
        """Return all services. Of virtual servers that share one, the first with a list counts."""
        found: dict[ServiceKey, Policy] = {}
        for vs, policy in (*self.guarded, *((vs, OPEN) for vs in self.config.virtual_servers)):
            for slot in slots(vs, self.config):
                found.setdefault(slot.service.key, policy)
        # IPVS gives a persistent service of FTP the connections to the other ports of its address, too.
        for vs, policy in self.guarded if in_ipvs else ():
            for slot in slots(vs, self.config) if vs.persistence_timeout else ():
                end = slot.service.key.endpoint
                if end and end.port == FTP_PORT and vs.protocol is Protocol.TCP:
                    found.setdefault(ServiceKey(end.family, vs.protocol, Endpoint(end.address, 0)), policy)
        return found

    def barring(self, vs: VirtualServer, client: Address) -> str:
        """Return what bars a client, or ""."""
        for block, name, found in self._lists(vs):
            if found and found.entries:
                entry = next((e for e in found.entries if not isinstance(e, str) and client in e), None)
                if block == DENY and entry is not None:
                    return f"{block} {name} has {entry}"
                if block == ALLOW and entry is None:
                    return f"{block} {name} does not have {client}"
        return ""


def _fault(title: str, found: AccessList | None) -> str:
    if found is None:
        return f"there is no {title}"
    return next((f"{title} has the line `{each}`" for each in found.entries if isinstance(each, str)), "")
