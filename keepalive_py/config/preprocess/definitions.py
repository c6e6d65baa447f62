"""`$NAME=value` and the references to it. Pure.

`${NAME}` may stand anywhere; `$NAME` only before a blank, a comma, a closing parenthesis
or the end of the line, so that `$` keeps its meaning in regular expressions and shell
commands. The result is expanded again, so a value may hold references.

A `Text` is a string (`text`) with the source column of each character. `cut` returns a slice of it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from keepalive_py.config.language.lexer import Text
from keepalive_py.config.preprocess.reading_stack import MAX_NESTING

__all__ = [
    "Definition",
    "Definitions",
    "Expansion",
    "ReferenceProblem",
    "MultilineReference",
    "parse_definition",
]

# Beyond these limits, the expansion of a line counts as endless or as a mistake.
MAX_REFERENCES = 400
MAX_LINE_LENGTH = 4096

_DEFINITION = re.compile(r"\$([A-Za-z_][A-Za-z0-9_]*)=(.*)", re.DOTALL)
_REFERENCE = re.compile(
    r"""\$ (?: \{ (?P<braced> [A-Za-z_][A-Za-z0-9_]*) (?: [ \t]+ (?P<arguments> [A-Za-z0-9_ \t]*) )? \}
             | (?P<bare> [A-Za-z_][A-Za-z0-9_]*) (?= [ \t,)] | \Z ) )""",
    re.VERBOSE,
)
_MAX_RANDOM = 32767


@dataclass(frozen=True, slots=True)
class Definition:
    """The value of a definition. `is_multiline` is true if it was written over several lines. A reference to
    it then inserts whole lines, even if the value has only one."""

    lines: tuple[str, ...]
    is_multiline: bool = False


@dataclass(frozen=True, slots=True)
class ReferenceProblem:
    """A problem with a reference. `code` is that of the diagnostic."""

    code: str
    name: str
    reference: Text


@dataclass(frozen=True, slots=True)
class MultilineReference:
    """A reference to a multi-line definition, and the lines that replace it."""

    name: str
    lines: tuple[str, ...]
    reference: Text


@dataclass(frozen=True, slots=True)
class Expansion:
    """A text with its references resolved. A final reference to a multi-line definition is cut off, and
    returned in `multiline`."""

    text: Text
    changed: bool
    multiline: MultilineReference | None
    problems: tuple[ReferenceProblem, ...]


def parse_definition(text: str) -> tuple[str, str] | None:
    """Name and value of `$NAME=value`, or None when the line is something else."""
    match = _DEFINITION.fullmatch(text)
    return (match.group(1), match.group(2).strip(" \t")) if match else None


class Definitions:
    """The definitions read so far. Names that begin with `_` are keepalived's own; a definition
    in the file overrides them."""

    def __init__(
        self, *, config_id: str, environment: Mapping[str, str], random: Callable[[int, int], int]
    ) -> None:
        self._defined: dict[str, Definition] = {}
        self._config_id = config_id
        self._environment = environment
        self._random = random
        self._consulted: set[str] = set()

    def define(self, name: str, definition: Definition) -> None:
        self._defined[name] = definition

    def set(self, name: str, value: str) -> None:
        self.define(name, Definition((value,)))

    @property
    def by_name(self) -> Mapping[str, Definition]:
        return self._defined

    def take_consulted(self) -> dict[str, Definition | None]:
        """Return the names that references have asked for since the last call, with their present values."""
        consulted = {name: self._defined.get(name) for name in self._consulted}
        self._consulted.clear()
        return consulted

    def names(self) -> list[str]:
        return [*self._defined, *_PREDEFINED]

    def count_lines(self, name: str) -> int:
        """Return how many lines a multi-line definition makes, with the definitions that its lines insert.

        Lines with a condition count as one, and so do those that would be nested too deep."""
        counts: dict[str, int] = {}

        def count(name: str, depth: int) -> int:
            definition = self._defined.get(name)
            if definition is None or not definition.is_multiline or depth > MAX_NESTING:
                return 0
            if name not in counts:
                counts[name] = 0  # a definition that uses itself inserts nothing
                lines = (line for line in definition.lines if "@" not in line and "=" not in line)
                inner = (
                    found["braced"] or found["bare"] for found in filter(None, map(_REFERENCE.search, lines))
                )
                counts[name] = len(definition.lines) + sum(count(each, depth + 1) for each in inner)
            return counts[name]

        return count(name, 0)

    def expand_value(self, text: str, directory: str) -> str:
        """`text` with the references to one-line values resolved."""
        return self.expand(Text.of_line(text), directory).text.text

    def expand(self, text: Text, directory: str) -> Expansion:
        """Resolve the references from left to right. `directory` is the value of `${_PWD}`."""
        position = 0
        count = 0
        problems: list[ReferenceProblem] = []
        inserted: dict[str, str] = {}  # the values that were inserted, by name
        while match := _REFERENCE.search(text.text, position):
            start, end = match.span()
            name = _name(match)
            reference = text.cut(start, end)
            definition = self._resolve(match, directory)
            if definition is None:
                # Leave an undefined reference as it is. Only `${NAME}` is a problem, because a bare `$NAME`
                # may belong to a shell command or a pattern.
                if match["braced"]:
                    is_quoted = text.text.count('"', 0, start) % 2 == 1
                    code = "undefined-in-quotes" if is_quoted else "undefined-reference"
                    problems.append(ReferenceProblem(code, name, reference))
                position = start + 1
            elif not definition.is_multiline:
                text = text.replace(start, end, definition.lines[0])
                # Search the inserted value too, because it may contain references.
                position = start
                count += 1
                inserted[name] = definition.lines[0]
                if count > MAX_REFERENCES or len(text) > MAX_LINE_LENGTH:
                    code = "endless-definition" if _has_cycle(inserted) else "definition-too-long"
                    problems.append(ReferenceProblem(code, name, reference))
                    # The empty text makes the reader ignore the line.
                    return Expansion(text.cut(0, 0), changed=True, multiline=None, problems=tuple(problems))
            elif end == len(text):  # a multi-line definition can only be used at the end of a line
                multiline = MultilineReference(name, definition.lines, reference)
                return Expansion(
                    text.cut(0, start), changed=True, multiline=multiline, problems=tuple(problems)
                )
            else:
                problems.append(ReferenceProblem("definition-not-last", name, reference))
                position = end
        return Expansion(text, changed=count > 0, multiline=None, problems=tuple(problems))

    def _resolve(self, match: re.Match[str], directory: str) -> Definition | None:
        name = _name(match)
        self._consulted.add(name)
        arguments = match["arguments"]
        if arguments is None and name in self._defined:
            return self._defined[name]
        value = self._predefined(name, (arguments or "").split(), directory)
        return None if value is None else Definition((value,))

    def _predefined(self, name: str, arguments: list[str], directory: str) -> str | None:
        if name == "_RANDOM":
            return self._random_number(arguments)
        if name == "_ENV":
            return self._environment.get(" ".join(arguments), "") if arguments else None
        fixed = {"_PWD": directory, "_INSTANCE": self._config_id, "_HASH": "#", "_BANG": "!"}
        return None if arguments else fixed.get(name)

    def _random_number(self, arguments: list[str]) -> str | None:
        """Return the value of `${_RANDOM [LOW [HIGH]]}`, or None if the arguments are invalid."""
        if len(arguments) > 2 or not all(word.isascii() and word.isdigit() for word in arguments):
            return None
        low = int(arguments[0]) if arguments else 0
        high = int(arguments[1]) if len(arguments) == 2 else _MAX_RANDOM
        return str(self._random(low, high) if low <= high else low)


_PREDEFINED = ("_PWD", "_INSTANCE", "_RANDOM", "_ENV", "_HASH", "_BANG")


def _name(match: re.Match[str]) -> str:
    name: str = match["braced"] or match["bare"]
    return name


def _has_cycle(texts: Mapping[str, str]) -> bool:
    from graphlib import CycleError, TopologicalSorter  # seldom needed

    references = {name: [*map(_name, _REFERENCE.finditer(text))] for name, text in texts.items()}
    try:
        TopologicalSorter(references).prepare()
    except CycleError:
        return True
    return False
