"""Lets the kernel's table of connections decide whether a service is full."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from keepalive_py.dataplane.limits import rules
from keepalive_py.dataplane.limits.connections import OpenConnections
from keepalive_py.dataplane.limits.services import LimitedService
from keepalive_py.dataplane.limits.table import LimitTable
from keepalive_py.dataplane.table_keeper import KeptTable
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import LIMITS_TABLE
from keepalive_py.system.switch_interval import short_switch_interval

CROWDED_SHARE: Final = 0.9  # of `max_connections`
CROWDED_TIME: Final = 5.0  # s for which a service stays crowded; its count swings with the kernel's sweeps
CALM_SHARE: Final = 0.8
CALM_AUDITS: Final = 4  # in a row below CALM_SHARE end that earlier; fewer may all meet the low of a swing
# A pause is so many times the processor time of the audit before it.
URGENT_PAUSE: Final = 10
ROUTINE_PAUSE: Final = 100
ROUTINE_INTERVAL: Final = 1.0  # s, at least


class Findings(NamedTuple):
    stale: dict[str, set[bytes]]  # by set: the places without a connection
    shares: dict[int, float]  # by the number of the service: how much of its limit is in use
    cost: float  # s of processor time


class Crowding:
    """Decides from the audits which services are crowded."""

    def __init__(self) -> None:
        self._crowded_at: dict[int, float] = {}
        self._calm_audits: dict[int, int] = {}

    def update(self, shares: Mapping[int, float], now: float) -> set[int]:
        """Return the numbers of the crowded services."""
        self._crowded_at = {number: at for number, at in self._crowded_at.items() if now - at < CROWDED_TIME}
        self._calm_audits = {number: self._calm_audits[number] + 1 for number in self._crowded_at}
        for number, share in shares.items():
            if share >= CROWDED_SHARE:
                self._crowded_at[number] = now
            if share >= CALM_SHARE:
                self._calm_audits[number] = 0
        return {number for number in self._crowded_at if self._calm_audits[number] < CALM_AUDITS}


class Auditor:
    """Audits a service when a client has found no place: it frees the places whose connections the kernel no
    longer has, and tells the rules whether the service is really crowded.

    A dropped client repeats its SYN, and then gets in. One that has come through the SYN proxy has no second
    attempt, so those services are also audited as a routine."""

    def __init__(self, table: KeptTable) -> None:
        self._table = table
        self._suspects: set[int] = set()
        self._crowding = Crowding()
        self._crowded: set[int] = set()
        self._urgent_due = 0.0
        self._routine_due = 0.0

    def suspect(self, numbers: Iterable[int]) -> None:
        self._suspects.update(numbers)

    async def audit_if_due(self, connections: OpenConnections) -> None:
        """Raises KeepaliveError, OSError."""
        now = time.monotonic()
        numbers = self._suspects | self._crowded
        is_routine = now >= self._routine_due
        if now < self._urgent_due or not (numbers or is_routine):
            return
        services = [
            service
            for service in connections.services
            if service.vs.max_connections
            and (service.number in numbers or (is_routine and service.is_proxied))
        ]
        cost = 0.0
        if services or numbers:
            with short_switch_interval():
                findings = await asyncio.to_thread(_examine, connections, services)
            await self._correct(findings)
            cost = findings.cost
        self._suspects.clear()
        now = time.monotonic()
        if numbers:
            self._urgent_due = now + URGENT_PAUSE * cost
        if is_routine:
            self._routine_due = now + max(ROUTINE_INTERVAL, ROUTINE_PAUSE * cost)

    async def _correct(self, findings: Findings) -> None:
        crowded = self._crowding.update(findings.shares, time.monotonic())

        def write(table: NamedTable) -> None:
            assert isinstance(table, LimitTable)
            table.correct(findings.stale, crowded)

        await self._table.use(write)
        self._crowded = crowded


def _examine(connections: OpenConnections, services: Sequence[LimitedService]) -> Findings:
    """The places are read first, so that a connection which begins meanwhile keeps its own. This has a socket
    of its own, because the repair of the table must not wait for it."""
    began = time.thread_time()
    owners = {
        rules.open_set(service, family, connections.idle): service
        for service in services
        for family in service.families
    }
    places = _read_places(owners, connections.namespace)
    stale = {}
    shares: dict[int, float] = {}
    for name, census in connections.count(owners).items():
        stale[name] = places[name] - census.unfinished
        service = owners[name]
        share = census.established / service.vs.max_connections
        shares[service.number] = max(share, shares.get(service.number, 0.0))
    return Findings(stale, shares, time.thread_time() - began)


def _read_places(names: Collection[str], namespace: str | None) -> dict[str, set[bytes]]:
    with contextlib.closing(NamedTable(LIMITS_TABLE, namespace)) as table:
        return {name: table.keys(name) for name in names}
