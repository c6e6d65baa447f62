"""Write a value so that the parser reads it as that value, and as nothing else. Pure.

The language cannot quote every text. So the new line is read back with the real preprocessor, and refused
unless that gives the same words again.

A keyword's `Kind` is the type of its value. A `Switch` takes `on` or `off`. A `Flag` or a `Block` is on by
being written, so it can be switched off only by removing it.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.quoting import regex_words, shell_words
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import LineReader, ReadOptions
from keepalive_py.config.schema.declarations import BadValue, Keyword, Kind
from keepalive_py.config.schema.value_types import (
    FALSE_WORDS,
    TRUE_WORDS,
    Block,
    Flag,
    Lines,
    RegexLine,
    ScriptLine,
    Switch,
    decimal,
    shell_quoted,
    words_of,
)
from keepalive_py.config.secret import HIDDEN
from keepalive_py.config.tools.plain_values import WholePercent, inner_kind, words_meant
from keepalive_py.editing.errors import EditError

__all__ = [
    "Arguments",
    "Request",
    "Value",
    "entries_in",
    "entry_lines",
    "is_default",
    "is_off",
    "is_writable",
    "lines_for",
    "words_in",
]

Word = str | int | float
Value = bool | Word | Sequence[Word | Sequence[Word]]


class Arguments(NamedTuple):
    """A value from the command line: the words of a line, for each time that its keyword was given."""

    lines: Sequence[Sequence[str]]


Request = Value | Arguments

# What the preprocessor could expand: any `${`, or `$NAME` at the end of a word. Group 1 is NAME.
REFERENCE: Final = re.compile(r"\$\{|\$([A-Za-z_]\w*)(?=[ \t,)]|\Z)", re.ASCII)
# A word that may be an option of a list's entry. `default` is a whole route.
OPTION: Final = re.compile(r"(?!default$)[a-z_]+")


def is_off(keyword: Keyword, value: Request) -> bool:
    """Tell whether the value asks for a flag, a block or all lines of a keyword to be absent."""
    is_flag = isinstance(inner_kind(keyword.kind), Flag | Block)
    if isinstance(value, Arguments):
        value = value.lines[-1]
    elif keyword.repeated and value in ((), []):
        return not is_flag and not isinstance(keyword.kind, Lines)
    if not is_flag:
        return False
    words = words_in(keyword, value)
    return len(words) == 1 and words[0] in FALSE_WORDS


def is_default(keyword: Keyword, value: Request) -> bool:
    """Tell whether this is the value that `settings` shows for a keyword without a line."""
    return type(value) in (int, str) and type(value) is type(keyword.default) and value == keyword.default


def words_in(keyword: Keyword, value: object) -> list[str]:
    """Return the words of a value for one line."""
    if isinstance(value, bool):
        if value and not isinstance(inner_kind(keyword.kind), Switch):
            return []  # the keyword alone means "on"
        return [Switch().write(value)]
    if isinstance(value, WholePercent):
        return [f"{value}%"]
    words = [value] if isinstance(value, Word) else value
    if not isinstance(words, list | tuple) or not all(isinstance(word, Word) for word in words):
        raise TypeError(
            f"the value of `{keyword.name}` must be a text, a number, a boolean or a list of words"
        )
    return [decimal(word) if isinstance(word, float) else str(word) for word in words]


def lines_for(keyword: Keyword, value: Request, defined: Collection[str]) -> list[LogicalLine]:
    """Return the lines that set a keyword to a value. Only a repeatable keyword can need several.

    For such a keyword, a list that cannot be the words of one line has the value of each line.
    """
    if isinstance(value, Arguments):
        return [_line_for(keyword, words, defined) for words in value.lines[0 if keyword.repeated else -1 :]]
    if not keyword.repeated or not isinstance(value, list | tuple) or not value:
        return [_line_for(keyword, value, defined)]
    if not any(isinstance(item, list | tuple | bool) for item in value):
        with contextlib.suppress(EditError):
            return [_line_for(keyword, value, defined)]
    return [_line_for(keyword, item, defined) for item in value]


def _line_for(keyword: Keyword, value: object, defined: Collection[str]) -> LogicalLine:
    """Return the line that sets a keyword to a value. Raises EditError.

    `defined` are the names of the files' variables, which the value must not seem to refer to. The error
    messages never quote the value of a secret.
    """
    kind = inner_kind(keyword.kind)
    words = words_in(keyword, value)
    if keyword.secret and any(HIDDEN in word for word in words):
        raise EditError(
            f"`{HIDDEN}` only stands for a hidden secret: give the real value of `{keyword.name}`"
        )
    if isinstance(kind, Flag | Block) and len(words) == 1 and words[0] in TRUE_WORDS:
        words = []
    elif len(words) == 1 and not isinstance(kind, Flag | Block) and words[0].isprintable():
        # An empty argument of a command is more likely an unset variable than a wish for no words.
        words = words_meant(kind, words[0]) if words[0] or isinstance(value, str) else words
    quote, split = _quoting(kind)
    try:
        line = _written(keyword, [keyword.name, *words], [keyword.name, *map(quote, words)], split, defined)
        _validate(keyword, line)
    except BadValue as bad:
        # Only a kind with IS_TEXT allows blanks within a value.
        is_joined = any(" " in word for word in words) and not kind.IS_TEXT
        raise _invalid(keyword, bad, "; give each word as a value of its own" if is_joined else "") from None
    return line


def entries_in(keyword: Keyword, value: Request, defined: Collection[str]) -> Sequence[object]:
    """Return the entries that a value has for a list in braces, each as a text or as its words.

    A list has several entries, unless it is the words of one with an option, as in `eth1 weight 5`.
    """
    if isinstance(value, Arguments):
        return [words[0] if len(words) == 1 else words for words in value.lines]
    if not isinstance(value, list | tuple):
        return [value]
    are_words = len(value) > 1 and all(isinstance(word, Word) and " " not in str(word) for word in value)
    if are_words and any(OPTION.fullmatch(str(word)) for word in value):
        with contextlib.suppress(EditError):
            entry_lines(keyword, [list(map(str, value))], defined)
            return [value]
    return value


def entry_lines(
    keyword: Keyword, value: Request, defined: Collection[str], present: Collection[list[str]] = ()
) -> list[LogicalLine]:
    """Return the lines for the entries of a list in braces.

    `present` has the words of the list's lines. These are accepted even if the parser objects to them.
    """
    assert isinstance(keyword.kind, Lines)
    kind = keyword.kind.entry
    lines = []
    for entry in entries_in(keyword, value, defined):
        words = re.findall("[^ \t]+", entry) if isinstance(entry, str) else words_in(keyword, entry)
        if not words or not all(words) or isinstance(entry, bool):
            raise EditError(f"name an entry of `{keyword.name}`: {kind.name}")
        line = _written(keyword, words, list(map(words_of, words)), lambda line: line.texts, defined)
        try:
            kind.parse(line)
            if kind.extra_words(line):
                raise BadValue(f"too many words for `{kind.name}`")
        except BadValue as bad:
            if words not in present:
                raise _invalid(keyword, bad) from None
        lines.append(line)
    return lines


def _written(
    keyword: Keyword,
    words: list[str],
    quoted: list[str],
    split: Callable[[LogicalLine], list[str]],
    defined: Collection[str],
) -> LogicalLine:
    """Return the line of the `quoted` words. Raises EditError unless `split` reads it as `words`."""
    if "{" in words or "}" in words:
        raise EditError(f"a brace alone cannot be one value of `{keyword.name}`, even in quotes")
    line = _read_back(" ".join(quoted), defined)
    if line is None or split(line) != words:
        raise EditError(
            f"the value of `{keyword.name}` cannot be written as one value: the syntax cannot escape its "
            "double quote, line break or `$NAME`, or it is longer than a line"
        )
    return line


def _invalid(keyword: Keyword, bad: BadValue, hint: str = "") -> EditError:
    expected = f" (expected {bad.expected})" if bad.expected and bad.expected not in bad.summary else ""
    return EditError(f"{keyword.name}: {bad.summary}{expected}{hint}")


def is_writable(text: str, defined: Collection[str]) -> bool:
    """Tell whether a text would be read as exactly that logical line."""
    return _read_back(text, defined) is not None


def _quoting(kind: Kind) -> tuple[Callable[[str], str], Callable[[LogicalLine], list[str]]]:
    """Return how a word of this kind is quoted, and how the parser splits its line."""
    if isinstance(kind, RegexLine):
        return kind.write, lambda line: regex_words(line.raw)
    if isinstance(kind, ScriptLine):
        return _quoted_command, lambda line: shell_words(line.raw)
    return words_of, lambda line: line.texts


def _quoted_command(command: str) -> str:
    if '"' in command and "'" not in command:
        return f"'{command}'"
    return f'"{command}"' if " " in command else shell_quoted(command)


def _read_back(text: str, defined: Collection[str]) -> LogicalLine | None:
    """Return the text as a logical line, or None if the preprocessor would change, split or reject it."""
    for reference in REFERENCE.finditer(text):
        name = reference[1]  # None for `${`
        if name is None or name in defined:
            return None
    # Only the surrogates DC80 to DCFF stand for bytes (surrogateescape). No others can be written to a file.
    if re.search("[\ud800-\udc7f\udd00-\udfff]", text):
        return None
    reader = LineReader("value", Documents({"value": text}), ReadOptions())
    lines = list(reader)
    is_whole = len(lines) == 1 and lines[0].raw == text
    # A diagnostic without an `exit_class` is only a warning.
    return (
        lines[0] if is_whole and not any(diagnostic.exit_class for diagnostic in reader.diagnostics) else None
    )


def _validate(keyword: Keyword, line: LogicalLine) -> None:
    """Raises BadValue."""
    if isinstance(keyword.kind, Block):
        if len(line.texts) > 1:
            raise BadValue(f"it is a block: name a keyword in it, as in `{keyword.name}/KEYWORD`")
        return
    keyword.kind.parse(line)
    if keyword.kind.extra_words(line):
        raise BadValue(f"too many words for `{keyword.kind.name}`")
