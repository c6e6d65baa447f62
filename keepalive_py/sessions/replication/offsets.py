"""Encode connections together with their TCP sequence offsets.

A connection that `syn_proxy` has opened has different sequence numbers on its two sides, and a copy needs the
offsets between them. They travel in an OFFSETS message just before the message with the connections.
"""

from __future__ import annotations

from collections.abc import Iterator

from keepalive_py.kernel.codecs.conntrack_changes import select_destinations
from keepalive_py.net import Protocol
from keepalive_py.sessions.replication.entry_rules import PROTOCOL_BYTE, TimedRecords
from keepalive_py.sessions.replication.messages import (
    Kind,
    Settings,
    decode_records,
    encode,
    encode_timestamps,
    group_records,
)
from keepalive_py.sessions.replication.table import ConnectionTable


def encode_offsets(table: ConnectionTable, settings: Settings, address_size: int, body: bytes) -> list[bytes]:
    """Return the message with the offsets of the connections in `body`, if any has some."""
    if not settings.proxied or body[PROTOCOL_BYTE] != Protocol.TCP:
        return []
    proxied = select_destinations(decode_records(address_size, body), settings.proxied)
    offsets = table.read_offsets(address_size, proxied)
    return [encode(Kind.OFFSETS, address_size, offsets)] if offsets else []


def encode_connections(
    table: ConnectionTable, settings: Settings, kind: Kind, connections: TimedRecords
) -> Iterator[bytes]:
    """Yield messages of this kind with the connections, each preceded by their offsets and timestamps."""
    for address_size, records in group_records(connections):
        body = b"".join(records)
        yield from encode_offsets(table, settings, address_size, body)
        yield encode_timestamps([connections[record] for record in records])
        yield encode(kind, address_size, body)
