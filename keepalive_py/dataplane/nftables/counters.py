"""The statistics of the nftables dataplane, in the terms of IPVS."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from typing import Final

from keepalive_py.dataplane.flows import ConnectionCounts
from keepalive_py.dataplane.interface import Counters, ServiceCounters
from keepalive_py.dataplane.nftables import services
from keepalive_py.dataplane.nftables.services import PlacedService
from keepalive_py.kernel.codecs.nft_frame import kind_of
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.plan.table import ServiceKey, Table

RATE_INTERVAL: Final = 2.0  # s that two readings are apart at least, if rates are computed from them
ZEROS: Final = (0, 0, 0, 0, 0)

# By the name of a kind and the key of a counter: connections, packets in and out, bytes in and out.
Totals = dict[tuple[str, bytes], list[int]]


class Statistics:
    """`read` blocks, in the network namespace of the table."""

    def __init__(self) -> None:
        self._earlier: tuple[float, Totals] | None = None
        self._rates: Totals = {}
        self._exact, self._estimated = ConnectionCounts(), ConnectionCounts(is_exact=False)

    def read(
        self, kernel: NamedTable, placed: list[PlacedService], *, servers: bool, is_exact: bool = True
    ) -> dict[ServiceKey, ServiceCounters]:
        table = {each.entry.service.key: each.entry for each in placed}
        totals = _read_totals(kernel, table)
        self._update_rates(totals)
        if not servers:
            names = {key: (kind_of(key).name, kind_of(key).encode(key)) for key in table}
            return {
                key: ServiceCounters(Counters(*totals.get(name, ZEROS), *self._rates.get(name, ZEROS)), {})
                for key, name in names.items()
            }
        counts = self._exact if is_exact else self._estimated
        counts.update(table)
        return {each.entry.service.key: self._of_service(kernel, each, totals, counts) for each in placed}

    def _update_rates(self, totals: Totals) -> None:
        now = time.monotonic()
        then, before = self._earlier = self._earlier or (now, totals)
        if now - then >= RATE_INTERVAL:
            self._earlier = (now, totals)
            self._rates = {
                name: [
                    round(max(0, new - old) / (now - then))
                    for new, old in zip(values, before.get(name, ZEROS), strict=True)
                ]
                for name, values in totals.items()
                if values != before.get(name)
            }

    def _of_service(
        self, kernel: NamedTable, placed: PlacedService, totals: Totals, counts: ConnectionCounts
    ) -> ServiceCounters:
        service = placed.entry.service
        key, kind = service.key, kind_of(service.key)
        clients = Counter(
            value + each.port
            for each in placed.client_maps()
            for value, _ in kernel.elements(each.name).values()
            if isinstance(value, bytes)
        )

        def counters(server: bytes, *connections: int) -> Counters:
            name = (kind.name, kind.encode(key) + server)
            return Counters(*totals.get(name, ZEROS), *self._rates.get(name, ZEROS), *connections)

        destinations = {}
        for endpoint in placed.entry.destinations:
            target = services.target_of(key, endpoint)
            active, inactive = counts.of((key, endpoint))
            server = target if kind.with_port else endpoint.address.packed
            destinations[endpoint] = counters(server, active, inactive, clients[target])
        return ServiceCounters(counters(b""), destinations)


def _read_totals(kernel: NamedTable, table: Table) -> Totals:
    """Return the counters of each server, and of each service. These include its former servers."""
    totals: Totals = defaultdict(lambda: list(ZEROS))
    for kind in set(map(kind_of, table)):
        for raw, (connections, _) in kernel.counters(kind.connections).items():
            for name in (raw, raw[: kind.key_length]):
                totals[kind.name, name][0] += connections
        for raw, (packets, octets) in kernel.counters(kind.packets).items():
            is_reply = bool(raw[-4])
            for name in (raw[:-4], raw[: kind.key_length]):
                values = totals[kind.name, name]
                values[1 + is_reply] += packets
                values[3 + is_reply] += octets
    return totals
