"""Recognize a reply that says the same as an earlier one. Pure.

Nearly every reply repeats the previous one, and the resolver then reuses its parsed result: dnspython needs
many times as long to parse a reply as this module needs for a fingerprint. Comparing the bytes would not
work, because name servers shuffle the records and caches count the TTL down.
"""

from __future__ import annotations

import struct
from collections.abc import Hashable
from typing import Final, NamedTuple

__all__ = ["Fingerprint", "fingerprint_of"]

# RFC 1035, 4.1.
HEADER: Final = struct.Struct("!2xHHHHH")  # flags, and the number of entries in each section
RECORD: Final = struct.Struct("!HHIH")  # type, class, TTL, length of the data
QUESTION_TAIL: Final = 4  # bytes of type and class
# A length byte with these two bits starts a compression pointer. Its other 14 bits are the offset of a name.
POINTER: Final = 0xC0
OFFSET_MASK: Final = 0x3FFF
TYPE_CNAME: Final = 5
TYPE_SRV: Final = 33
NAME_OFFSETS: Final = {TYPE_CNAME: 0, TYPE_SRV: 6}  # where the data of a record has a name
MAX_POINTERS: Final = 16  # in one name


class Fingerprint(NamedTuple):
    """What identifies a reply.

    `content` is equal for replies that differ only in id, order and TTLs. `ttl` is the shortest one of the
    answer section."""

    content: Hashable
    ttl: int


def fingerprint_of(reply: bytes) -> Fingerprint:
    """Raises ValueError if the reply is malformed."""
    try:
        return _read_reply(reply)
    except (IndexError, struct.error):
        raise ValueError("the message ends early") from None


def _read_reply(reply: bytes) -> Fingerprint:
    flags, questions, answers, authorities, additionals = HEADER.unpack_from(reply)
    names: dict[int, bytes] = {}
    offset = HEADER.size
    for _ in range(questions):
        _, name_end = _read_name(reply, offset, names)
        offset = name_end + QUESTION_TAIL
    question = reply[HEADER.size : offset]
    records = set()
    ttls = []
    for index in range(answers + authorities + additionals):
        owner, offset = _read_name(reply, offset, names)
        kind, record_class, ttl, length = RECORD.unpack_from(reply, offset)
        start = offset + RECORD.size
        offset = start + length
        # A compressed name has other bytes when the records are in another order, so it is expanded.
        if kind in NAME_OFFSETS:
            name_start = start + NAME_OFFSETS[kind]
            data = reply[start:name_start] + _read_name(reply, name_start, names)[0]
        else:
            data = reply[start:offset]
        is_answer = index < answers
        records.add((is_answer, owner, kind, record_class, data))
        if is_answer:
            ttls.append(ttl)
    if offset != len(reply):
        raise ValueError("the records do not fill the message")
    return Fingerprint((flags, question, frozenset(records)), min(ttls, default=0))


def _read_name(reply: bytes, start: int, names: dict[int, bytes], depth: int = 0) -> tuple[bytes, int]:
    """Return the name at `start` with its compression pointers expanded, and the offset after it.

    `names` caches the targets of pointers by their offset. `depth` counts the pointers followed so far.
    """
    offset = start
    while 0 < reply[offset] < POINTER:
        offset += 1 + reply[offset]
    if reply[offset] == 0:
        return reply[start:offset], offset + 1
    target = (reply[offset] << 8 | reply[offset + 1]) & OFFSET_MASK
    if not HEADER.size <= target < start:
        raise ValueError("a pointer does not lead to an earlier name")
    if target not in names:
        if depth == MAX_POINTERS:
            raise ValueError("a name has too many pointers")
        names[target] = _read_name(reply, target, names, depth + 1)[0]
    return reply[start:offset] + names[target], offset + 2
