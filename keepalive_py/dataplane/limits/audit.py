"""Lets the kernel's table of connections decide whether a service is full."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from keepalive_py.dataplane.limits import rules
from keepalive_py.dataplane.limits.connections import OpenConnections
from keepalive_py.dataplane.limits.crowding import Crowding
from keepalive_py.dataplane.limits.services import LimitedService
from keepalive_py.dataplane.limits.table import LimitTable
from keepalive_py.dataplane.table_keeper import KeptTable
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import LIMITS_TABLE
from keepalive_py.system.pacing import FOLLOW_UP, ROUTINE, Pace
from keepalive_py.system.switch_interval import short_switch_interval

MISLEADING_SHARE: Final = 0.1  # of `max_connections`; so many stale places make a calm service look crowded


class Findings(NamedTuple):
    stale: dict[str, set[bytes]]  # by set: the places without a connection
    cost: float  # s of processor time


class Auditor:
    """Audits a service when a client has found no place: it frees the places whose connections the kernel no
    longer has.

    A dropped client repeats its SYN, and then gets in. One that has come through the SYN proxy has no second
    attempt, so those services are also audited as a routine."""

    def __init__(self, table: KeptTable, crowding: Crowding) -> None:
        self._table = table
        self._crowding = crowding
        self._suspects: set[int] = set()
        self._urgent_pace = Pace(FOLLOW_UP, share=0.1, interval=0)
        self._routine_pace = Pace(ROUTINE, share=0.01, interval=1.0)
        self._urgent_due = 0.0
        self._routine_due = 0.0

    def suspect(self, numbers: Iterable[int]) -> None:
        self._suspects.update(numbers)

    async def audit_if_due(self, connections: OpenConnections) -> None:
        """Raises KeepaliveError, OSError."""
        now = time.monotonic()
        suspects = set(self._suspects)
        is_routine = now >= self._routine_due
        if now < self._urgent_due or not (suspects or is_routine):
            return
        owners = {}
        for service in connections.services:
            is_due = service.number in suspects or (is_routine and service.is_proxied)
            if is_due and service.vs.max_connections:
                for family in service.families:
                    owners[rules.open_set(service, family, connections.idle)] = service
        cost = await self._audit(connections, owners) if owners else 0.0
        self._suspects -= suspects
        now = time.monotonic()
        if suspects:
            self._urgent_due = now + self._urgent_pace.after(cost)
        if is_routine:
            self._routine_due = now + self._routine_pace.after(cost)

    async def _audit(self, connections: OpenConnections, owners: Mapping[str, LimitedService]) -> float:
        """Return the processor time that it took."""
        with short_switch_interval():
            findings = await asyncio.to_thread(_examine, connections, owners)

        def free(table: NamedTable) -> dict[str, int]:
            assert isinstance(table, LimitTable)
            return table.free(findings.stale)

        for name, freed in (await self._table.use(free)).items():
            if freed >= MISLEADING_SHARE * owners[name].vs.max_connections:
                self._crowding.forget(owners[name].number)
        return findings.cost


def _examine(connections: OpenConnections, owners: Mapping[str, LimitedService]) -> Findings:
    """The places are read first, so that a connection which begins meanwhile keeps its own. This has a socket
    of its own, because the repair of the table must not wait for it."""
    began = time.thread_time()
    places = _read_places(owners, connections.namespace)
    stale = {name: places[name] - keys for name, keys in connections.unfinished(owners).items()}
    return Findings(stale, time.thread_time() - began)


def _read_places(names: Collection[str], namespace: str | None) -> dict[str, set[bytes]]:
    with contextlib.closing(NamedTable(LIMITS_TABLE, namespace)) as table:
        return {name: table.keys(name) for name in names}
