"""The reports of ends of the releases up to 0.3, which know no stamps. Pure.

Such a member deletes an entry as soon as it is told, so its reports are sent after LINGER_TIME.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from keepalive_py.kernel.codecs.conntrack_changes import Ends
from keepalive_py.sessions.replication.holdings import UNKNOWN, End
from keepalive_py.sessions.replication.journal import Report
from keepalive_py.sessions.replication.messages import TIME, Kind, decode_ends, encode, join_records
from keepalive_py.sessions.replication.pending import LINGER_TIME

REPORTS: Final = frozenset((Kind.ENDED, Kind.ENDED_BEFORE, Kind.STALE))


def encode_report(
    ends: Iterable[Ends], age: float, *, is_certain: bool, has_welcomed: bool
) -> Iterator[bytes]:
    for size, body in join_records(ends):
        if is_certain:
            yield encode(Kind.ENDED, size, body)
        elif has_welcomed:  # it rounds idle times up, so a lower age would delete an entry in use
            yield encode(Kind.ENDED_BEFORE, size, TIME.pack(max(age, LINGER_TIME)) + body)
        else:
            yield encode(Kind.STALE, size, body)


def decode_report(kind: int, size: int, body: bytes, now: float) -> Report:
    """Raise struct.error, KeyError if the message is malformed."""
    if kind == Kind.STALE:  # any packet on this node speaks against it
        return Report(decode_ends(size, body), End(now, UNKNOWN))
    if kind == Kind.ENDED:
        return Report(decode_ends(size, body), End(now - LINGER_TIME, now - LINGER_TIME), is_certain=True)
    at = now - TIME.unpack_from(body)[0]  # the sender has added up to a second to the age
    return Report(decode_ends(size, body[TIME.size :]), End(at + 1, at + 0.5))
