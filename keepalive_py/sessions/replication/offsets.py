"""Connections that `syn_proxy` has opened are sent with their offsets, in a message before them."""

from __future__ import annotations

from collections.abc import Iterator

from keepalive_py.kernel.codecs.conntrack_changes import select_destinations
from keepalive_py.net import Protocol
from keepalive_py.sessions.replication.holdings import Stamped
from keepalive_py.sessions.replication.messages import (
    Kind,
    Settings,
    decode_records,
    encode,
    encode_stamps,
    group_records,
)
from keepalive_py.sessions.replication.table import ConnectionTable


def encode_offsets(table: ConnectionTable, settings: Settings, size: int, body: bytes) -> list[bytes]:
    """Return the message with the offsets of the connections in `body`, if any has some."""
    if not settings.proxied or body[0] != Protocol.TCP:
        return []
    found = table.read_offsets(size, select_destinations(decode_records(size, body), settings.proxied))
    return [encode(Kind.OFFSETS, size, found)] if found else []


def encode_connections(
    table: ConnectionTable, settings: Settings, kind: Kind, stamped: Stamped
) -> Iterator[bytes]:
    for size, records in group_records(stamped):
        body = b"".join(records)
        yield from encode_offsets(table, settings, size, body)
        yield encode_stamps([stamped[record] for record in records])
        yield encode(kind, size, body)
