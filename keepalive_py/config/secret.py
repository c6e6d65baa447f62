"""A value of the configuration that no output shows. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keepalive_py.dataclasses import dataclass

__all__ = ["HIDDEN", "Secret", "hide"]

HIDDEN: Final = "********"


@dataclass(frozen=True, slots=True, repr=False)
class Secret:
    """The value of a keyword with `secret=True`: `str` and `repr` are `HIDDEN`, `text` is the value."""

    text: str

    def __str__(self) -> str:
        return HIDDEN

    __repr__ = __str__

    def encode(self) -> bytes:
        """Return the bytes as in the file."""
        return self.text.encode("utf-8", "surrogateescape")


def hide(text: str, secrets: Iterable[str]) -> str:
    """Replace the secrets in a text of another program, also where Python or a URL has escaped them."""
    forms = {form for secret in secrets if secret for form in _forms(secret)}
    for form in sorted(forms, key=len, reverse=True):
        text = text.replace(form, HIDDEN)
    return text


def _forms(secret: str) -> tuple[str, ...]:
    data = Secret(secret).encode()
    in_url = "".join(
        chr(byte) if bytes([byte]).isalnum() or byte in b"-._~" else f"%{byte:02X}" for byte in data
    )
    return secret, repr(secret)[1:-1], repr(data)[2:-1], in_url, in_url.replace("%20", "+")
