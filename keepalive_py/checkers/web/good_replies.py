"""Responses that have passed. One that equals them in all relevant bytes needs no parsing, digest or search.

Relevant are the status line, the fields that frame the body, and its length; its content only if it has
chunks, or the url looks at it. Servers with equal criteria share what is known.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.wire.http import outline

__all__ = ["GOOD_REPLIES", "GoodReplies"]

MAX_BYTES: Final = 2 << 20  # then all are forgotten
ENTRY_BYTES: Final = 500  # besides those of the response


class GoodReplies:
    """`criteria` stands for all that a url asks of its response."""

    def __init__(self) -> None:
        self._bodies: dict[tuple[object, object], bytes] = {}
        self._bytes = 0

    def add(self, criteria: object, reply: bytes, *, with_body: bool) -> None:
        """Remember a complete response without an interim one."""
        if self._bytes > MAX_BYTES:
            self._bodies.clear()
            self._bytes = 0
        if (parts := outline(reply)) is not None:
            self._bytes += len(reply) + ENTRY_BYTES
            self._bodies[criteria, parts] = reply[len(reply) - parts[0] :] if with_body else b""

    def has(self, criteria: object, reply: bytes) -> bool:
        body = self._bodies.get((criteria, outline(reply)))
        return body is not None and reply.endswith(body)


GOOD_REPLIES: Final = GoodReplies()
