"""Where a text, such as a command, names an address or a port. Pure."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from keepalive_py.net import Address, parse_address

__all__ = ["Renaming"]

# Also as in `10-0-0-1`, and with the escaped dots of a regular expression.
IPV4: Final = re.compile(r"(?<!\d)(?=(\d{1,3}([._-]|\\+\.|\[\.\])\d{1,3}\2\d{1,3}\2\d{1,3})(?!\d))")
IPV6: Final = re.compile(r"[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:]*(?:(?:\.\d+){3})?")
WORD_START: Final = re.compile(r"(?<![\w.])|(?<=[\s\"']-[A-Za-z])")  # also after an option such as `-h`
WORD_END: Final = re.compile(r"(?!\w|\.\w)")
PORT_SUFFIX: Final = re.compile(r"(\]?:)(\d+)")


class Mention(NamedTuple):
    """`is_clear`: it is a word of its own, and not a part of a name."""

    start: int
    end: int
    is_clear: bool


class Renaming(NamedTuple):
    """How a copy differs from its original. `address` replaces the old `addresses`; without it they have no
    counterpart. A port is 0 if there is none."""

    addresses: Container[Address]
    address: Address | None
    old_port: int
    new_port: int

    @property
    def changes_port(self) -> bool:
        return self.old_port not in (0, self.new_port)

    def applied(self, text: str) -> str:
        """Return the text with the new address and port wherever it clearly names the old ones."""
        for start, end, new in reversed(list(self._replacements(text))):
            text = text[:start] + new + text[end:]
        return text

    def mentions_address(self, text: str) -> bool:
        return any(self._mentions(text))

    def leaves_address(self, text: str) -> bool:
        """Tell whether the text would still name the old address."""
        is_kept = self.address is not None and self.address in self.addresses
        return not is_kept and self.mentions_address(self._rest(text))

    def leaves_port(self, text: str) -> bool:
        """Tell whether the text would still have the number of the old port."""
        number = rf"(?<!\d)(?<!\d\.){self.old_port}(?!\d|\.\d)"
        return self.changes_port and re.search(number, self._rest(text)) is not None

    def _rest(self, text: str) -> str:
        for start, end, _ in reversed(list(self._replacements(text))):
            text = f"{text[:start]} {text[end:]}"
        return text

    def _replacements(self, text: str) -> Iterator[tuple[int, int, str]]:
        if self.address is None:
            return
        for start, end, is_clear in sorted(self._mentions(text)):
            if not is_clear or self._needs_other_brackets(text, start, end):
                continue
            new = text[start:end] if self.address in self.addresses else str(self.address)
            port = PORT_SUFFIX.match(text, end)
            if port and self.new_port and port[2] == str(self.old_port):
                yield start, port.end(), f"{new}{port[1]}{self.new_port}"
            else:
                yield start, end, new

    def _needs_other_brackets(self, text: str, start: int, end: int) -> bool:
        """In a URL and before a port, only an IPv6 address has brackets."""
        assert self.address is not None
        is_same_family = (":" in text[start:end]) == (self.address.version == 6)
        return not is_same_family and (text[:start].endswith(("[", "//", "@")) or text.startswith(":", end))

    def _mentions(self, text: str) -> Iterator[Mention]:
        for match in IPV4.finditer(text):
            if self._is_old(match[1].replace(match[2], ".")):
                yield Mention(*match.span(1), match[2] == "." and _is_word(text, *match.span(1)))
        for match in IPV6.finditer(text):
            run, is_word = match[0], _is_word(text, *match.span())
            if self._is_old(run):
                yield Mention(*match.span(), is_word)
                continue
            # Letters and colons beside an address look like a part of it.
            starts = range(1 if is_word and _address(run) is not None else len(run))
            cores = (run, run.removesuffix(":"), run.removesuffix(f":{self.old_port}"))
            if any(self._is_old(core[start:]) for core in cores for start in starts):
                yield Mention(*match.span(), is_clear=False)

    def _is_old(self, text: str) -> bool:
        address = _address(text)
        return address is not None and address in self.addresses


def _is_word(text: str, start: int, end: int) -> bool:
    return bool(WORD_START.match(text, start) and WORD_END.match(text, end))


def _address(text: str) -> Address | None:
    try:
        return parse_address(text)
    except ValueError:
        return None
