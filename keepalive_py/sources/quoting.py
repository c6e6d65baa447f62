"""Jinja2 filters that quote a value for keepalived.conf, a shell or a systemd unit. Pure.

They keep a value from being read as syntax. Each raises ValueError for a value that it cannot make safe.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from typing import Final

from keepalive_py.config.language.characters import name_of
from keepalive_py.text import encode_text

__all__ = ["FILTERS", "conf_word", "one_line"]

MAX_BYTES: Final = 990  # with its keyword it has to fit a line of keepalived.conf
UNIT_WORD: Final = r"[\w@+=:,./-]+"


def one_line(value: object) -> str:
    """Return the value as text, if it is printable and fits one line. That suffices for a comment."""
    text = str(value)
    if not text.isprintable():
        unprintable = next(character for character in text if not character.isprintable())
        raise ValueError(f"has the character {name_of(unprintable)}")
    if len(encode_text(text)) > MAX_BYTES:
        raise ValueError(f"is longer than {MAX_BYTES} bytes")
    return text


def conf_word(value: object) -> str:
    """Return the value as one word of keepalived.conf, in double quotes if needed.

    That format has no escapes, so a quote or a backslash is refused. So are `${`, `$_`, `~SEQ` and `~LST`,
    which the preprocessor expands even within quotes.
    """
    text = one_line(value)
    syntax = re.search(r'["\\]|\$[{_]|~(SEQ|LST)', text)
    if syntax:
        raise ValueError(
            f"has `{syntax[0]}`, which keepalived.conf cannot quote (a URL can have %XX instead)"
        )
    return f'"{text}"' if not text or re.search("[ #!{}]", text) else text


def shell_word(value: object) -> str:
    return shlex.quote(one_line(value))


def unit_word(value: object) -> str:
    """Return one argument of a command line in a unit (systemd.service(5))."""
    text = one_line(value)
    if re.fullmatch(UNIT_WORD, text):
        return text
    escaped = re.sub(r'["\\]', r"\\\g<0>", text)
    doubled = re.sub("[%$]", r"\g<0>\g<0>", escaped)  # systemd would expand single ones
    return f'"{doubled}"'


def unit_option(value: object) -> str:
    """As `unit_word`, but `--option argument` stays two words."""
    text = one_line(value)
    return text if re.fullmatch(rf"(-\w|--[\w-]+)( {UNIT_WORD})+", text) else unit_word(text)


FILTERS: Final[dict[str, Callable[[object], str]]] = {
    function.__name__: function for function in (one_line, conf_word, shell_word, unit_word, unit_option)
}
