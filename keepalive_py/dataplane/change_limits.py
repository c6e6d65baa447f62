"""Finds the changes that DPVS cannot carry out as the manual promises.

`capabilities` evaluates whether a configuration can run at all. This module is about the transition: DPVS can
run the result, but on the way it resets connections or leaves an old setting in place. Reloads and overrides
ask here before anything changes. `keepalive-ctl lab accept` tests the answers with real connections. A
`forwarder` is the name of the dataplane.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.reasons import Reason, ReasonKind, reasons_of
from keepalive_py.dataplane import agent_of
from keepalive_py.dataplane.writer import TableWriter
from keepalive_py.health.decision import Decision
from keepalive_py.health.messages.names import vs_label
from keepalive_py.health.override import Action, Override
from keepalive_py.net import DPVS, Protocol
from keepalive_py.plan.desired import desired, removes_idle_servers
from keepalive_py.plan.table import OPTION_NAMES, ServiceEntry, Table
from keepalive_py.wire import dpvs

__all__ = ["ChangeLimits", "broken_promise", "impossible_override"]

RESETS: Final = "DPVS resets the open connections of a server with weight 0 in a persistent service"
KEEPS_CONNECTIONS: Final = "DPVS leaves open connections with a server that is out of its table"
KEEPS_FLOWS: Final = "DPVS leaves flows of UDP with a drained server while their clients send"
RECREATE: Final = "unless one reload removes the service and the next adds it"


def impossible_override(override: Override, forwarder: str) -> str:
    """Return why the forwarder would not take the override at all, or ""."""
    if forwarder == DPVS and override.weight > dpvs.MAX_WEIGHT:
        return f"DPVS takes weights up to {dpvs.MAX_WEIGHT}"
    return ""


def broken_promise(override: Override, vs: VirtualServer, forwarder: str) -> str:
    """Return what the clients of a virtual server would get in place of the promised effect, or ""."""
    if forwarder != DPVS or vs.expire_quiescent_conn:  # with that keyword, the file asks for the resets
        return ""
    if override.action is Action.WEIGHT:
        return RESETS if vs.persistence_timeout and not override.weight else ""
    if override.action is Action.DISABLE:
        # A disable should end the open connections, which DPVS does only in a persistent service.
        return "" if vs.persistence_timeout else KEEPS_CONNECTIONS
    # What remains is a drain. It should move flows of UDP, and leave other connections open.
    if vs.protocol is Protocol.UDP:
        return "" if vs.persistence_timeout else KEEPS_FLOWS
    return RESETS if vs.persistence_timeout else ""


class ChangeLimits(Component):
    """Makes a reload need a confirmation if DPVS would carry it out only in part, or would reset connections.

    The operator can always confirm, because the rest of the new file may be what ends an outage.
    """

    name: ClassVar[str] = "change limits"

    def __init__(self, writer: TableWriter) -> None:
        self._mirror = writer.mirror
        self._dataplane = writer.dataplane.name
        self._config = Config()  # the running one: `prepare` replaces it only after `review_reload`

    async def prepare(self, config: Config) -> None:
        self._config = config

    async def prepare_pools(self, change: PoolChange) -> None:
        self._config = change.config

    async def review_reload(self, config: Config) -> list[Reason]:
        if self._dataplane != DPVS:
            return []
        return reasons_of(
            ReasonKind.BEHAVES_DIFFERENTLY, *self._find_impossible(config), *self._find_resets(config)
        )

    def _find_impossible(self, config: Config) -> list[str]:
        """Return the changes that DPVS cannot make, except those that the running file asks for already."""
        table = self._mirror.present  # the writer's copy of the table in DPVS
        changes = list(_impossible_changes(table, config))
        known = set(_impossible_changes(table, self._config)) if changes else ()
        return [f"{change}, {RECREATE}" for change in changes if change not in known]

    def _find_resets(self, config: Config) -> list[str]:
        """Return the servers of persistent services whose weight becomes 0."""
        serving: set[tuple[object, object]] = set()
        for vs in self._config.virtual_servers:
            if removes_idle_servers(vs, DPVS):  # true for a persistent service
                serving.update((vs.identity, rs.endpoint) for rs in vs.real_servers if rs.weight)
        resets = []
        for vs in config.virtual_servers:
            if not removes_idle_servers(vs, DPVS) or vs.expire_quiescent_conn:
                continue
            for rs in vs.real_servers:
                if not rs.weight and (vs.identity, rs.endpoint) in serving:
                    resets.append(f"{vs_label(vs)}: {rs.endpoint} gets weight 0, and {RESETS}")
        return resets


def _impossible_changes(table: Table, config: Config) -> Iterator[str]:
    """Yield what DPVS cannot change in the services of `table` that `config` keeps."""
    agent = agent_of(config)
    # Only the settings and local addresses of the services matter here, so all pools are left empty.
    without_servers = (Decision([None] * len(vs.real_servers)) for vs in config.virtual_servers)
    # `holds` names the options of services that the dataplane stores, which for DPVS is all of them.
    for key, wanted in desired(config, without_servers, holds=OPTION_NAMES, dataplane=DPVS).items():
        if key in table:
            for change in _impossible_in_service(table[key], wanted, agent.device if agent else ""):
                yield f"{key}: {change}"


def _impossible_in_service(present: ServiceEntry, wanted: ServiceEntry, device: str) -> Iterator[str]:
    remaining = set(wanted.local_addresses)
    for address in present.local_addresses:
        if address not in remaining:
            yield f"the agent of DPVS cannot remove the local address {address}"
        elif (present.interfaces.get(address) or device) != (wanted.interfaces.get(address) or device):
            yield f"the agent of DPVS cannot move the local address {address} to another device"
    if present.destinations and dpvs.changes_limit(present.service, wanted.service):
        yield "real servers of DPVS keep their first limit_proportion"
