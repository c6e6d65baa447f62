"""The real servers of an outline by their address, so that an operation need not parse them all. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from keepalive_py.config.blocks.real_server import ServerHead
from keepalive_py.config.schema.declarations import UNSET, BadValue, Kind
from keepalive_py.editing.outline import Entry
from keepalive_py.net import Address, Endpoint

__all__ = ["SERVER_KEYWORDS", "ServerIndex", "value_of"]

SERVER_KEYWORDS: Final = ("real_server", "backup_real_server")


def value_of(kind: Kind, entry: Entry) -> object:
    """Return the value that the parser takes from a line: for an invalid one, its substitute, or None."""
    try:
        return kind.parse(entry.line)
    except BadValue as bad:
        return None if bad.used is UNSET else bad.used


class ServerIndex:
    """The entries of the real servers in the blocks `services`. `endpoints` has their heads as written."""

    def __init__(self, services: Iterable[Entry]) -> None:
        self.endpoints: dict[Entry, Endpoint] = {}
        self._by_address: dict[Address, dict[Entry, list[Entry]]] = {}
        for service in services:
            self.add(service, service.children)

    def at(self, address: Address | None) -> Mapping[Entry, list[Entry]]:
        """Return the servers with this address, by the block of their service."""
        return {} if address is None else self._by_address.get(address, {})

    def add(self, service: Entry, entries: Iterable[Entry]) -> None:
        for entry in entries:
            endpoint = value_of(ServerHead(), entry) if entry.keyword in SERVER_KEYWORDS else None
            if isinstance(endpoint, Endpoint):
                self.endpoints[entry] = endpoint
                servers = self._by_address.setdefault(endpoint.address, {}).setdefault(service, [])
                servers.append(entry)
                if len(servers) > 1:
                    servers.sort(key=service.children.index)

    def remove(self, service: Entry, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if endpoint := self.endpoints.pop(entry, None):
                self._by_address[endpoint.address][service].remove(entry)
