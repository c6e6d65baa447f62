"""A cache of HTTP responses that have passed a check, which saves the CPU time of evaluating them again.

`http_get` adds each response that passes. If a later response matches an entry, it passes without parsing,
digest or regex search. Two responses match if these parts are equal:

- the status line;
- the header fields Content-Length and Transfer-Encoding;
- the length of the body;
- the body itself, but only if it is chunked or the url has a digest or regex.

Other header fields, such as Date, may differ. All servers whose urls have equal criteria share the entries.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.wire.http import outline

__all__ = ["GOOD_REPLIES", "GoodReplies"]

MAX_BYTES: Final = 2 << 20  # above this size the whole cache is cleared
ENTRY_BYTES: Final = 500  # the overhead that is counted for each entry


class GoodReplies:
    """The cache. `criteria` is an opaque key for everything that a url demands of its response."""

    def __init__(self) -> None:
        # The required body, by criteria and `outline` of the response. b"" accepts any content.
        self._bodies: dict[tuple[object, object], bytes] = {}
        self._bytes = 0

    def add(self, criteria: object, reply: bytes, *, with_body: bool) -> None:
        """Remember a response that has passed. It must be complete and have no interim (1xx) response.

        `with_body`: a later response matches only if its body is the same.
        """
        if self._bytes > MAX_BYTES:
            self._bodies.clear()
            self._bytes = 0
        reply_outline = outline(reply)
        if reply_outline is None:
            return
        body_length = reply_outline[0]
        body = reply[len(reply) - body_length :] if with_body else b""
        self._bodies[criteria, reply_outline] = body
        self._bytes += len(reply) + ENTRY_BYTES

    def has(self, criteria: object, reply: bytes) -> bool:
        """Return whether a matching response has passed these criteria before."""
        body = self._bodies.get((criteria, outline(reply)))
        return body is not None and reply.endswith(body)


GOOD_REPLIES: Final = GoodReplies()
