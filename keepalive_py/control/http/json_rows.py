"""Encode long lists as JSON in time slices, so that health checks run in between."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from keepalive_py.aliases import fields as aliases
from keepalive_py.control.http.resource import encode_json
from keepalive_py.system.switch_interval import TimeSlice

CHUNK_SIZE: Final = 64 * 1024  # bytes

Rows = Iterable[Mapping[str, Any]]


async def encode_rows(head: Mapping[str, object], name: str, rows: Rows) -> list[bytes]:
    """Return `{…head, "name": [rows]}` in chunks, with the former names of fields."""
    shape = aliases.LISTS.get(name, aliases.UNCHANGED)
    row_shape = shape.inner.get(name, aliases.UNCHANGED)
    start = encode_json(shape.with_former(head))[:-1]
    chunks, part = list[bytes](), [start + (b"," if head else b"") + encode_json(name) + b":["]
    size, comma, time_slice = 0, b"", TimeSlice()
    for row in rows:
        text = encode_json(row_shape.with_former(row))
        part += (comma, text)
        comma, size = b",", size + len(text)
        if size > CHUNK_SIZE:
            chunks.append(b"".join(part))
            part, size = [], 0
        await time_slice.checkpoint()
    part.append(b"]}")
    return [*chunks, b"".join(part)]
