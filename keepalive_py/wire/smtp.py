"""SMTP replies and commands (RFC 5321 section 4.2) as values. Pure.

A reply may have several lines, `220-` up to the last one, `220 `. It may arrive in any pieces, so
`ReplyReader` collects bytes until a reply is complete.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from keepalive_py.errors import WireError
from keepalive_py.text import encode_text

__all__ = ["MAX_REPLY_LENGTH", "Reply", "ReplyReader", "command"]

# RFC 5321 section 4.5.3.1.5 allows 512 bytes per line.
MAX_REPLY_LENGTH: Final = 16384
CODE: Final = 3  # digits of a reply code


@dataclass(frozen=True, slots=True)
class Reply:
    """A reply; its lines have neither code nor line end."""

    code: int
    lines: tuple[str, ...]


@dataclass(slots=True)
class ReplyReader:
    """Collects received bytes. Bytes that follow a complete reply are kept for the next reply."""

    buffer: bytearray = field(default_factory=bytearray)

    def feed(self, data: bytes) -> None:
        self.buffer += data

    def reply(self) -> Reply | None:
        """Return the next complete reply, or None if more bytes are needed. Raises WireError."""
        lines: list[str] = []
        start = 0
        while (end := self.buffer.find(b"\n", start)) >= 0:
            code, is_last, text = _split(bytes(self.buffer[start:end]).removesuffix(b"\r"))
            lines.append(text)
            start = end + 1
            if is_last:
                del self.buffer[:start]
                return Reply(code, tuple(lines))
        if len(self.buffer) > MAX_REPLY_LENGTH:
            raise WireError("the reply does not end")
        return None


def _split(line: bytes) -> tuple[int, bool, str]:
    """Return the code, whether this is the last line, and the text. A line may have only the code."""
    code = line[:CODE]
    separator = line[CODE : CODE + 1]
    text = line[CODE + 1 :]
    if len(code) < CODE or not code.isdigit() or separator not in (b"", b" ", b"-"):
        raise WireError(f"not an SMTP reply: {line[:40].decode('latin-1')!r}")
    return int(code), separator != b"-", text.decode("utf-8", "replace")


def command(*words: str) -> bytes:
    """Encode a command such as `HELO name`. Line ends are removed, since they would begin another command."""
    return encode_text(" ".join(words).replace("\r", "").replace("\n", "")) + b"\r\n"
