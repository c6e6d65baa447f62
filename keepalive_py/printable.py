"""Make text of other programs safe to show on a terminal or in a log. Pure.

The daemon has no control over the texts of servers, API clients, scripts and routing daemons. So `printable`
is called where such a text enters: in the result of a check, in a field of the API, in the name of a caller,
in the event log. Log lines and the output of commands pass through `printable` once more.
"""

from __future__ import annotations

from typing import Final

__all__ = ["MAX_LENGTH", "printable"]

MAX_LENGTH: Final = 1024  # characters


def printable(text: str, limit: int | None = MAX_LENGTH, keep: str = "") -> str:
    r"""Escape characters that could control a terminal or end a line, such as `\u001b`, and cut at `limit`.

    Escaped are control characters (C0, DEL, C1), format characters (bidirectional overrides, zero width),
    line and paragraph separators, lone surrogates, and spaces other than the blank. The escapes are those of
    JSON, so a JSON document keeps its meaning. Characters in `keep` are not escaped.
    """
    if limit is not None and len(text) > limit:
        text = text[: limit - 1] + "…"
    if text.isprintable():
        return text
    import json  # rarely needed, and programs that print little should start fast

    text = "".join(char if char.isprintable() or char in keep else json.dumps(char)[1:-1] for char in text)
    # Escapes are longer than their characters, so apply the limit again.
    return text if limit is None or len(text) <= limit else text[: limit - 1] + "…"
