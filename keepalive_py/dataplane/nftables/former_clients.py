"""The persistent clients that a flush has removed, from their copy in `session_rules.flush_guard`."""

from __future__ import annotations

import contextlib
from collections import defaultdict

from keepalive_py.dataplane.nftables import services
from keepalive_py.dataplane.nftables.services import PlacedService
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.nft_frame import Kind, kind_of
from keepalive_py.kernel.codecs.nftables import LENGTH
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import FLUSH_GUARD

Client = tuple[bytes, bytes, int]  # its address, its server, and the milliseconds until they part


class FormerClients:
    """Reads the copy when it is first needed, and blocks meanwhile."""

    def __init__(self, namespace: str | None) -> None:
        self._namespace = namespace
        self._copies: dict[str, dict[bytes, list[tuple[int, bytes]]]] = {}

    def of(self, placed: PlacedService) -> list[Client]:
        """Return the clients of a service, the most recent first."""
        service = placed.entry.service
        kind, size = kind_of(service.key), LENGTH[service.key.family]
        targets, mask = services.targets(placed), int.from_bytes(services.client_mask(service))
        found: dict[bytes, Client] = {}
        copy = self._copy(kind, kind.clients(service.persistence_timeout))
        for left, rest in sorted(copy.get(kind.encode(service.key), ()), reverse=True):
            client = (int.from_bytes(rest[:size]) & mask).to_bytes(size)
            for target in targets.intersection((rest[size:], rest[size : 2 * size])):
                found.setdefault(client, (client, target, left))
        return list(found.values())

    def _copy(self, kind: Kind, name: str) -> dict[bytes, list[tuple[int, bytes]]]:
        if name not in self._copies:
            copy = self._copies[name] = defaultdict(list)
            with (
                contextlib.suppress(KeepaliveError, OSError),  # the service matters more than its clients
                contextlib.closing(NamedTable(FLUSH_GUARD, self._namespace)) as guard,
            ):
                for key, left in guard.expirations(name):
                    if left:
                        copy[key[: kind.key_length]].append((left, key[kind.key_length :]))
        return self._copies[name]
