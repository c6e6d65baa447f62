"""Decode thousands of netlink messages at once, without a step of Python for each message. Pure.

The kernel gives messages of one kind the same layout, so only one example is parsed. All messages of that
length are then joined and read as a table with one message in each row. A *column* is the byte at one offset
in all messages, and a single slice copies it: with messages of 100 bytes, `table[8::100]` is byte 8 of each.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress, groupby
from typing import NamedTuple

from keepalive_py.kernel.codecs.netlink import ATTRIBUTE, ATTRIBUTE_TYPE, HEADER, NETFILTER, aligned


class Layout(NamedTuple):
    """Where the interesting bytes of a message are, as offsets.

    - `signature`: the bytes that identify the layout, such as the headers of attributes. Messages of one
      length have the same layout if these bytes are equal.
    - `record`: the bytes that are extracted from each message, in this order.
    """

    signature: Sequence[int]
    record: Sequence[int]


def expand(*fields: tuple[int, int]) -> list[int]:
    """Return the offset of each byte of fields that are given by offset and length."""
    return [offset for start, length in fields for offset in range(start, start + length)]


def split(data: bytes | bytearray, length: int) -> list[bytes]:
    """Cut data into records of this length. Raises struct.error if the data ends with a partial record."""
    # Most records are unpacked 50 at a time: a tuple for each record would take three times as long.
    bulk_length = len(data) - len(data) % (50 * length)
    bulk = struct.iter_unpack(f"{length}s" * 50, data[:bulk_length])
    rest = struct.iter_unpack(f"{length}s", data[bulk_length:])
    return list(chain(*bulk, *rest))


def locate_attributes(message: bytes) -> dict[int, tuple[int, int]]:
    """Return offset and length of the attributes of a netfilter message, with their headers, by type."""
    attributes = {}
    offset = HEADER.size + NETFILTER.size
    while offset + ATTRIBUTE.size <= len(message):
        length, kind = ATTRIBUTE.unpack_from(message, offset)
        if length < ATTRIBUTE.size or offset + length > len(message):
            break
        attributes[kind & ATTRIBUTE_TYPE] = (offset, length)
        offset += aligned(length)
    return attributes


def decode_groups(
    messages: Iterable[bytes], find_layout: Callable[[bytes], Layout | None]
) -> Iterator[tuple[bytes, list[bytes]]]:
    """Group the messages by layout, and yield one example message and the records of all for each group.

    `find_layout` parses an example. Messages for which it returns None are skipped.
    """
    for length, group in groupby(sorted(messages, key=len), len):
        remaining = list(group)
        while remaining:
            example = remaining[-1]
            layout = find_layout(example)
            if layout is None:
                remaining.pop()
                continue
            table = b"".join(remaining)
            records = split(_select(table, length, layout.record), len(layout.record))
            signatures = _select(table, length, layout.signature)
            expected = bytes(signatures[-len(layout.signature) :])  # the example's, which is the last row
            if signatures == expected * len(remaining):
                yield example, records
                break
            matches = [signature == expected for signature in split(signatures, len(expected))]
            yield example, list(compress(records, matches))
            remaining = [
                message for message, is_alike in zip(remaining, matches, strict=True) if not is_alike
            ]


def rearrange(rows: Iterable[bytes], length: int, offsets: Sequence[int]) -> list[bytes]:
    """Return the bytes at these offsets of each of the rows, which all have this length."""
    return split(_select(b"".join(rows), length, offsets), len(offsets))


def _select(table: bytes, length: int, offsets: Sequence[int]) -> bytearray:
    """Return the bytes at these offsets of each row of this length."""
    width = len(offsets)
    selected = bytearray(len(table) // length * width)
    for column, offset in enumerate(offsets):
        selected[column::width] = table[offset::length]
    return selected
