"""Find and replace an address and a port in a text, such as a check's command, for `copies`. Pure.

A mention is an occurrence of the old address. It is clear if it is a word of its own, and only then it is
replaced. For others, such as in `web-10-0-0-1`, `leaves_address` is true, and the caller refuses the copy.

From 10.0.0.1:80 to 10.0.0.2:81:

| text | `applied` | also true |
|---|---|---|
| `curl 10.0.0.1:80` | `curl 10.0.0.2:81` | |
| `check -h10.0.0.1 -p 80` | `check -h10.0.0.2 -p 80` | `leaves_port` |
| `ping web-10-0-0-1` | unchanged | `leaves_address` |
| `ping 10.0.0.11` | unchanged | |
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from keepalive_py.net import Address, parse_address

__all__ = ["Renaming"]

# An IPv4 address, also spelt `10-0-0-1`, `10_0_0_1`, or with the escaped dots of a regular expression. Group
# 1 is the address and group 2 its separator. The lookahead lets matches overlap.
IPV4: Final = re.compile(r"(?<!\d)(?=(\d{1,3}([._-]|\\+\.|\[\.\])\d{1,3}\2\d{1,3}\2\d{1,3})(?!\d))")
# A run of hexadecimal digits with at least two colons. It may be longer than the address in it.
IPV6: Final = re.compile(r"[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:]*(?:(?:\.\d+){3})?")
WORD_START: Final = re.compile(r"(?<![\w.])|(?<=[\s\"']-[A-Za-z])")  # also after an option such as `-h`
WORD_END: Final = re.compile(r"(?!\w|\.\w)")
PORT_SUFFIX: Final = re.compile(r"(?P<separator>\]?:)(?P<number>\d+)")


class Mention(NamedTuple):
    """An occurrence of an address. `is_clear`: it is a word of its own, and not a part of a name."""

    start: int
    end: int
    is_clear: bool


class Replacement(NamedTuple):
    start: int
    end: int
    text: str


class Renaming(NamedTuple):
    """The change of address and port between an original block and its copy.

    - `addresses`: the old addresses; there are several for a group.
    - `address`: their replacement. With None, mentions are found but not replaced.
    - `old_port`, `new_port`: 0 if there is no port.
    """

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
        """Tell whether the text would still name the old address after `applied`, although it has changed."""
        is_same_address = self.address is not None and self.address in self.addresses
        return not is_same_address and self.mentions_address(self._unreplaced_text(text))

    def leaves_port(self, text: str) -> bool:
        """Tell whether the text would still have the old port after `applied`, although it has changed."""
        # The port as a whole number, and not as a part of a dotted address.
        number = rf"(?<!\d)(?<!\d\.){self.old_port}(?!\d|\.\d)"
        return self.changes_port and re.search(number, self._unreplaced_text(text)) is not None

    def _unreplaced_text(self, text: str) -> str:
        """Return the text without the parts that `applied` would replace."""
        for start, end, _ in reversed(list(self._replacements(text))):
            text = f"{text[:start]} {text[end:]}"
        return text

    def _replacements(self, text: str) -> Iterator[Replacement]:
        """Yield a replacement for each clear mention, with its port if that is the old one."""
        if self.address is None:
            return
        for start, end, is_clear in sorted(self._mentions(text)):
            if not is_clear or self._needs_other_brackets(text, start, end):
                continue
            # If the copy keeps the address, only the port can change.
            new = text[start:end] if self.address in self.addresses else str(self.address)
            port = PORT_SUFFIX.match(text, end)
            if port and self.new_port and port["number"] == str(self.old_port):
                yield Replacement(start, port.end(), f"{new}{port['separator']}{self.new_port}")
            else:
                yield Replacement(start, end, new)

    def _needs_other_brackets(self, text: str, start: int, end: int) -> bool:
        """Tell whether the replacement would have to add or remove brackets, which is not attempted.

        In a URL and before a port, an IPv6 address has brackets and an IPv4 address has none.
        """
        assert self.address is not None
        is_same_family = (":" in text[start:end]) == (self.address.version == 6)
        return not is_same_family and (text[:start].endswith(("[", "//", "@")) or text.startswith(":", end))

    def _mentions(self, text: str) -> Iterator[Mention]:
        for match in IPV4.finditer(text):
            written, separator = match.groups()
            start, end = match.span(1)
            if self._is_old(written.replace(separator, ".")):
                yield Mention(start, end, separator == "." and _is_word(text, start, end))
        for match in IPV6.finditer(text):
            start, end = match.span()
            is_word = _is_word(text, start, end)
            if self._is_old(match[0]):
                yield Mention(start, end, is_word)
            elif self._contains_old(match[0], is_word=is_word):
                yield Mention(start, end, is_clear=False)

    def _contains_old(self, run: str, *, is_word: bool) -> bool:
        """Tell whether a match of IPV6 contains the old address together with adjacent characters.

        The pattern also takes hexadecimal letters and colons beside an address, such as a `:80` after it. So
        try the run without such an end, and from each start. A word that is a valid address itself is tried
        only from its first character: otherwise `2001:db8::1` would seem to contain `db8::1`.
        """
        is_other_address = is_word and _address(run) is not None
        starts = range(1 if is_other_address else len(run))
        for core in (run, run.removesuffix(":"), run.removesuffix(f":{self.old_port}")):
            if any(self._is_old(core[start:]) for start in starts):
                return True
        return False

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
