"""Typos in a file, as they follow from the declarations of its keywords. Nothing here knows which do harm."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from typing import NamedTuple

from strategies import loaded

from keepalive_py.config.schema.declarations import Keyword
from keepalive_py.config.schema.registry import Grammar
from keepalive_py.config.schema.value_types import Block, Integer, Lines, Seconds
from lab.generated_files.files import TOP


class Typo(NamedTuple):
    """`keyword` is the one whose line or block it changes."""

    keyword: str
    description: str
    lines: list[str]

    @property
    def text(self) -> str:
        return "\n".join((*self.lines, ""))


class Statement(NamedTuple):
    """The lines from `start` to before `end`. `inner` is the grammar of the block that it opens."""

    keyword: Keyword
    start: int
    end: int
    path: str
    inner: Grammar | None = None


def statements(lines: list[str], start: int = 0, grammar: Grammar = TOP, path: str = "") -> list[Statement]:
    """Return those of one block, with the inner ones. An entry of a list has the list's keyword."""
    result = []
    while start < len(lines) and lines[start] != "}":
        keyword = grammar.find(lines[start].split()[0])
        own_path = path + lines[start].removesuffix(" {")
        end = start + 1
        inner = None
        if isinstance(keyword.kind, Block):
            inner = grammar.inner(keyword)
            content = statements(lines, end, inner, f"{own_path} / ")
            end = (content[-1].end if content else end) + 1
            result += content
        elif isinstance(keyword.kind, Lines):
            end = lines.index("}", start) + 1
            for entry in range(start + 1, end - 1):
                result.append(Statement(keyword, entry, entry + 1, f"{own_path} / {lines[entry]}"))
        result.append(Statement(keyword, start, end, own_path, inner))
        start = end
    return result


def without_a_digit(line: str) -> list[str]:
    return sorted({line[:index] + line[index + 1 :] for index, char in enumerate(line) if char.isdigit()})


def lost_digits(lines: list[str]) -> Iterator[Typo]:
    """In a written value, and in the declared default of a number that the operator writes out."""
    for keyword, start, end, path, inner in statements(lines):
        for line in without_a_digit(lines[start]):
            yield Typo(keyword.name, f"{path} becomes `{line}`", [*lines[:start], line, *lines[start + 1 :]])
        for name, declared in inner.keywords.items() if inner else ():
            if isinstance(declared.kind, Integer | Seconds) and isinstance(declared.default, int | float):
                for line in without_a_digit(f"{name} {declared.kind.write(declared.default)}"):
                    yield Typo(
                        "a default", f"{path} gets `{line}`", [*lines[: end - 1], line, *lines[end - 1 :]]
                    )


def deletions(lines: list[str]) -> Iterator[Typo]:
    """A line that opens a block takes the block with it."""
    for keyword, start, end, path, _ in statements(lines):
        yield Typo(keyword.name, f"{path} is deleted", lines[:start] + lines[end:])


def pasted_blocks(lines: list[str]) -> Iterator[Typo]:
    """Into each block that declares its keyword, and over the content of each other block of its kind."""
    blocks = [statement for statement in statements(lines) if statement.end > statement.start + 1]
    for source, target in itertools.permutations(blocks, 2):
        name = source.keyword.name
        copy = lines[source.start : source.end]
        if target.inner is not None and target.inner.find(name):
            edited = lines[: target.end - 1] + copy + lines[target.end - 1 :]
            yield Typo(name, f"{source.path} is pasted into {target.path}", edited)
        if target.keyword.name == name:
            edited = lines[: target.start + 1] + copy[1:] + lines[target.end :]
            yield Typo(name, f"{source.path} is pasted over {target.path}", edited)


def generate_typos(text: str, seed: int) -> Iterator[Typo]:
    """Yield the three sorts in turn. Within a sort the keywords take turns, so rare ones get their share.
    A typo that changes nothing, or that `-t` rejects, needs no trial and is left out."""
    chance = random.Random(seed)
    known = [loaded(text).config]

    def needs_trial(typo: Typo) -> bool:
        result = loaded(typo.text)
        if result.exit_status or result.config in known:
            return False
        known.append(result.config)
        return True

    sorts = []
    for derive in (lost_digits, deletions, pasted_blocks):
        typos = list(derive(text.splitlines()))
        chance.shuffle(typos)
        by_keyword: dict[str, list[Typo]] = {}
        for typo in typos:
            by_keyword.setdefault(typo.keyword, []).append(typo)
        sorts.append(_in_turn([filter(needs_trial, deck) for deck in by_keyword.values()]))
    return _in_turn(sorts)


def _in_turn(decks: list[Iterator[Typo]]) -> Iterator[Typo]:
    for hand in itertools.zip_longest(*decks):
        yield from filter(None, hand)
