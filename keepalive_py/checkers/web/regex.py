r"""Search with the patterns of HTTP_GET: PCRE2 syntax and options, on the `regex` library. Pure.

`regex` instead of `re`, because its searches have a timeout and release the GIL: a pattern that backtracks
excessively on some response must not delay other checks.

Most patterns mean the same in both. Translated here: `(?<name>`, POSIX classes such as `[[:digit:]]`,
`\h \H \v \N \R \z \Z \e \x{..}`, `\Q..\E`. With an unsupported feature (callouts, most verbs) the check
always fails, as in keepalived with a pattern that PCRE2 refuses.

Options:

- `caseless`, `dotall`, `multiline` and `extended` are flags of `regex`.
- `utf` matches characters instead of bytes, and `ucp` gives classes their Unicode meaning.
- `firstline` and `dollar_endonly` are implemented here.
- The options in `NO_DIFFERENCE` affect only captures or the speed, so they need no implementation.
- The options in `IGNORED` have no counterpart in `regex`. They are accepted with a warning.
"""

from __future__ import annotations

import codecs
import re
import time
import warnings
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

from keepalive_py.text import decode_text, encode_text

FLAGS: Final = {"caseless": "IGNORECASE", "dotall": "DOTALL", "multiline": "MULTILINE", "extended": "VERBOSE"}
IMPLEMENTED: Final = frozenset(("firstline", "dollar_endonly", "utf", "ucp", "never_utf", "never_ucp"))
NO_DIFFERENCE: Final = frozenset(
    (
        "auto_callout",
        "no_auto_capture",
        "no_auto_possess",
        "no_dotstar_anchor",
        "no_start_optimize",
        "ungreedy",
        "never_backslash_c",
        "use_offset_limit",
    )
)
IGNORED: Final = frozenset(
    ("allow_empty_class", "alt_bsux", "alt_circumflex", "alt_verbnames", "dupnames", "match_unset_backref")
)
OPTIONS: Final = frozenset(FLAGS) | IMPLEMENTED | NO_DIFFERENCE | IGNORED

POSIX_CLASSES: Final = {
    "alnum": "0-9A-Za-z",
    "alpha": "A-Za-z",
    "ascii": r"\x00-\x7f",
    "blank": r" \t",
    "cntrl": r"\x00-\x1f\x7f",
    "digit": "0-9",
    "graph": "!-~",
    "lower": "a-z",
    "print": " -~",
    "punct": r"!-/:-@\[-`{-~",
    "space": r" \t-\r",
    "upper": "A-Z",
    "word": r"\w",
    "xdigit": "0-9A-Fa-f",
}
ESCAPES: Final = {
    r"\h": r"[ \t]",
    r"\H": r"[^ \t]",
    r"\R": r"(?:\r\n|[\n\v\f\r])",
    r"\z": r"\Z",
    r"\Z": r"(?=\n?\Z)",
    r"\e": r"\x1b",
    r"\v": r"[\n-\r]",
    r"\N": r"[^\n]",
}
IN_CLASS: Final = {r"\h": r" \t", r"\e": r"\x1b", r"\v": r"\n-\r"}
# One token of a PCRE2 pattern, for `translate`.
TOKEN: Final = re.compile(
    r"\\Q(?P<quoted>.*?)(?:\\E|\Z)"
    r"|\\x\{(?P<code>[0-9A-Fa-f]{1,8})\}"
    r"|\[:(?P<posix>\^?[a-z]+):\]"
    r"|\(\?<(?P<name>[A-Za-z_]\w*)>"
    r"|\\."
    r"|.",
    re.DOTALL,
)
# `regex` compiles a repetition such as `x{1000}` by writing it out. This limits the size of the result.
MAX_SIZE: Final = 200_000
# One item for `expanded_size`.
ITEM: Final = (
    r"(?s)\{\s*(\d[\d\s]*)(?:,[\d\s]*)?\}"  # a repetition {m,n}, with m as group 1
    r"|\(\?#[^)]*\)"  # a comment
    r"|\[\^?\]?(?:\\.|[^]\\])*\]"  # a character class
    r"|\\."  # an escape
    r"|."
)
MAX_STRETCH: Final = 8  # the factor by which the time limit of a search may grow on a busy node


class UnusablePattern(ValueError):
    """The pattern has an error or an unsupported feature."""


class TooSlow(Exception):
    """The search exceeded its time limit (the argument, in seconds) or the memory."""


@dataclass(slots=True)
class Pattern:
    """A compiled pattern, shared by all checks that have it."""

    compiled: Any  # regex.Pattern
    characters: bool  # the option `utf`: search decoded text instead of bytes
    first_line: bool  # the option `firstline`: a match must begin in the first line

    def search(
        self, body: bytes | bytearray, first: int, last: int | None, timeout: float, *, is_whole: bool = True
    ) -> bool | int:
        """Search for a match that starts at one of the byte offsets `first` to `last`.

        Returns True or False if that is decided. Without `is_whole`, `body` is only the beginning of the
        text, and the rest may change the result. Then the offset is returned at which to search again with
        more data.

        Raises TooSlow after about `timeout` seconds of CPU time.
        """
        text: Any = body
        start = first
        if self.characters:
            decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
            text = decoder.decode(body, is_whole)
            start = len(decode_text(body[:first]))
        try:
            match = self._search_within(timeout, text, start, is_partial=not is_whole)
        except (TimeoutError, MemoryError):  # `regex` uses up to 1 GB for backtracking
            raise TooSlow(timeout) from None
        if match is None and is_whole:
            return False
        match_start = len(text) if match is None else match.start()
        if self.first_line and text.find("\n" if self.characters else b"\n", start, match_start) >= 0:
            return False
        offset = len(encode_text(text[:match_start])) if self.characters else match_start
        if last is not None and offset > last:
            return False
        # In an incomplete body, a match at the end is not certain: `$` and `\b` match there, but may not when
        # more data follows. `$` also matches before a final line feed, hence the margin of one character.
        is_certain = is_whole or (match is not None and not match.partial and match.end() < len(text) - 1)
        return True if is_certain else max(first, int(offset))

    def _search_within(self, timeout: float, text: Any, start: int, *, is_partial: bool) -> Any:
        """Search with a limit of about `timeout` seconds of CPU time. Raises TimeoutError.

        Depending on its version, `regex` measures wall-clock time or the CPU time of all threads. On a busy
        node it therefore times out early, which is not the server's fault. So if this thread got less than
        half of `timeout`, the search is retried with twice the limit, up to MAX_STRETCH times `timeout`.
        """
        limit = timeout
        while True:
            began = time.thread_time()
            try:
                return self.compiled.search(text, start, timeout=limit, partial=is_partial)
            except TimeoutError:
                if time.thread_time() - began >= timeout / 2 or limit >= MAX_STRETCH * timeout:
                    raise
            limit *= 2


@lru_cache(maxsize=4096)
def compile_pattern(pattern: str, options: frozenset[str]) -> Pattern:
    """Compile a pattern of keepalived.conf(5). Raise UnusablePattern."""
    import regex  # its import takes longer than a test of a small configuration

    characters = "utf" in options and "never_utf" not in options
    flags = regex.VERSION0
    for option, flag in FLAGS.items():
        if option in options:
            flags |= getattr(regex, flag)
    if characters and "ucp" not in options:
        flags |= regex.ASCII
    try:
        text = translate(pattern, "dollar_endonly" in options)
        if expanded_size(text) > MAX_SIZE:
            raise UnusablePattern(f"its repetitions stand for more than {MAX_SIZE} characters")
        source: Any = text if characters else encode_text(text)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", FutureWarning)  # about syntax that PCRE2 does not have
            compiled = regex.compile(source, flags)
    except (regex.error, OverflowError, RecursionError, ValueError) as error:
        raise UnusablePattern(str(error)) from None
    return Pattern(compiled, characters, "firstline" in options)


def expanded_size(pattern: str) -> int:
    """Estimate the length of a translated pattern with the minimum of each repetition written out.

    `a{3}` has the size 4. A group adds 1, and nested repetitions multiply: `(a{3}){2}` has (4 + 1) * 3 = 15.
    """
    group_sizes = [0]  # of the open groups, the innermost last
    last_size = 1  # of the item that a repetition would apply to
    for item in re.finditer(ITEM, pattern):
        text = item[0]
        minimum = item[1]
        if minimum or text == "+":
            # `x{m,n}` compiles to m copies of x, and one more in the loop for further repetitions. That last
            # copy was already counted when x was read.
            copies = int("".join(minimum.split())) if minimum else 1
            group_sizes[-1] += last_size * copies
            last_size *= copies + 1
        elif text == "(":
            group_sizes.append(0)
        elif text == ")" and len(group_sizes) > 1:
            last_size = group_sizes.pop() + 1
            group_sizes[-1] += last_size
        elif not text.startswith("(?#"):
            group_sizes[-1] += 1
            if not text.isspace():  # the option `extended` skips blanks
                last_size = 1
    return sum(group_sizes)


def translate(pattern: str, dollar_endonly: bool) -> str:
    """Convert the syntax of PCRE2 to that of `regex`."""
    parts: list[str] = []
    is_in_class = False
    members = 0  # of the open character class, not counting `[` and `^`
    for token in TOKEN.finditer(pattern):
        text = token[0]
        if not is_in_class:
            parts.append(_translate_outside_class(token, dollar_endonly))
            is_in_class = text == "["
            members = 0
        elif text == "]" and members:  # as the first member, it is a literal
            parts.append(text)
            is_in_class = False
        else:
            parts.append(_translate_in_class(token))
            is_negation = text == "^" and parts[-2] == "["
            if not is_negation:
                members += 1
    return "".join(parts)


def _translate_outside_class(token: re.Match[str], dollar_endonly: bool) -> str:
    text = token[0]
    if token["quoted"] is not None:
        return re.escape(token["quoted"])
    if token["code"] is not None:
        return _character(token["code"])
    if token["posix"] is not None:
        raise UnusablePattern(f"{text} is outside a character class")
    if token["name"] is not None:
        return f"(?P<{token['name']}>"
    if text == "$" and dollar_endonly:
        return r"\Z"
    return ESCAPES.get(text, text)


def _translate_in_class(token: re.Match[str]) -> str:
    text = token[0]
    if token["quoted"] is not None:
        return re.escape(token["quoted"])
    if token["code"] is not None:
        return _character(token["code"])
    if token["posix"] is not None:
        return _posix(token["posix"])
    if text == "[":
        return r"\["
    return IN_CLASS.get(text, text)


def _character(code: str) -> str:
    number = int(code, 16)
    if number > 0x10FFFF:
        raise UnusablePattern(f"{code} is not a code point")
    return f"\\x{number:02x}" if number < 0x100 else re.escape(chr(number))


def _posix(name: str) -> str:
    members = POSIX_CLASSES.get(name)
    if members is None:
        raise UnusablePattern(f"[:{name}:] is not supported")
    return members
