"""Find virtual servers again whose text did not change since the last reading. Pure.

Reading a virtual server takes a hundred times longer than comparing its text. A block is known by its text
and the definitions above it. It is read anew if anything else can change its meaning: an include, a random
number, a script, a file or a BFD session that it refers to. So is a block that makes definitions, or that has
diagnostics, which are reported again. The blocks of a service that the side file extends are known only
together.

The position (`where`) of a block that was found again is that of the first reading.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from keepalive_py.config.blocks.virtual_server import Service, VirtualServer
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.preprocess.definitions import Definition
from keepalive_py.config.preprocess.line_reader import LineReader
from keepalive_py.config.schema.declarations import Draft

__all__ = ["BlockFinder", "BlockText", "ExtendedText", "KnownBlock", "KnownBlocks"]

# Words by which the meaning of a block depends on more than its text and the definitions.
_VARIABLE: Final = re.compile(r"include|~SEQ|_RANDOM|_PWD|\$[A-Za-z_][A-Za-z0-9_]*=")
# The line with the opening brace has nothing after it but a comment.
_OPENING: Final = re.compile(r"[^{#!]*\{\s*(?:[#!].*)?")

Definitions = Mapping[str, Definition]


class BlockText(NamedTuple):
    """The text of a block: its first line, the number of lines, and a hash of them; and the definitions above
    it, if it has references."""

    head: str
    length: int
    digest: int
    definitions: Definitions | None


class ExtendedText(NamedTuple):
    """The texts of all blocks with one head, in the main file and in the side file."""

    main: tuple[BlockText, ...]
    side: tuple[BlockText, ...]


class KnownBlock(NamedTuple):
    """A virtual server and the text that it was made of."""

    text: BlockText
    value: VirtualServer
    extended: ExtendedText | None = None

    @property
    def head(self) -> Service:
        return Service(self.value.endpoint, self.value.fwmark, self.value.group)


class KnownBlocks:
    """The virtual servers of one reading by their text. `context` is the rest of the configuration, as far as
    virtual servers depend on it."""

    def __init__(self) -> None:
        self.context: Any = None
        self.by_head: dict[str, list[KnownBlock]] = {}
        self.ids: set[int] = set()  # of the virtual servers

    def add(self, block: KnownBlock) -> None:
        self.by_head.setdefault(block.text.head, []).append(block)
        self.ids.add(id(block.value))

    def without(self, heads: Collection[Service]) -> KnownBlocks:
        others = KnownBlocks()
        others.context = self.context
        for blocks in self.by_head.values():
            for block in blocks:
                if block.head not in heads:
                    others.add(block)
        return others


class BlockFinder:
    """Compares the text that a reader is in with the blocks of the last reading."""

    def __init__(self, known: KnownBlocks, reader: LineReader) -> None:
        self.texts: dict[int, BlockText] = {}  # of the drafts that can be known next time, by id
        self._known = known
        self._reader = reader
        self._compared: tuple[Definitions | None, Definitions | None, bool] = (None, None, False)
        self._checked: tuple[Definitions | None, bool] = (None, False)

    def find(self, line: LogicalLine) -> KnownBlock | None:
        """Return the block that begins with `line`, if its text is known."""
        lines = self._reader.lines_around(line)
        if lines is None:
            return None
        start = line.span.line - 1
        for block in self._known.by_head.get(lines[start], ()):
            text = block.text
            if text.digest == hash(tuple(lines[start : start + text.length])) and self._is_defined(text):
                return block
        return None

    def _is_defined(self, text: BlockText) -> bool:
        """Check that the definitions are those of the last reading, if the block refers to any."""
        if text.definitions is None:
            return True
        before, now = text.definitions, self._reader.definitions
        if self._compared[0] is not before or self._compared[1] is not now:
            self._compared = (before, now, before == now)
        return self._compared[2]

    def skip(self, text: BlockText, line: LogicalLine, opening: LogicalLine) -> None:
        """Skip the lines after the opening brace, to the end of the block."""
        count = line.span.line + text.length - 1 - opening.span.line
        self._reader.skip_lines(count)

    def remember(
        self, draft: Draft, line: LogicalLine, opening: LogicalLine | None, closing: LogicalLine | None
    ) -> None:
        """Note the text of a block that was read, unless its meaning depends on more."""
        lines = self._reader.lines_around(line)
        if lines is None or opening is None or opening.brace != "{" or closing is None:
            return
        if not opening.span.origin is closing.span.origin is line.span.origin:
            return
        start, end = line.span.line - 1, closing.span.line
        if (
            opening.span.line >= end
            or lines[end - 1].strip() != "}"
            or not _OPENING.fullmatch(lines[opening.span.line - 1])
            or not lines[start].lstrip().startswith(line.keyword)
        ):
            return
        text = "\n".join(lines[start:end])
        definitions = self._reader.definitions if "$" in text else None
        if _is_variable(text) or (definitions is not None and self._uses_variable(definitions)):
            return
        self.texts[id(draft)] = BlockText(
            lines[start], end - start, hash(tuple(lines[start:end])), definitions
        )

    def _uses_variable(self, definitions: Definitions) -> bool:
        if self._checked[0] is not definitions:
            lines = (line for value in definitions.values() for line in value.lines)
            self._checked = (definitions, any(map(_is_variable, lines)))
        return self._checked[1]


def _is_variable(text: str) -> bool:
    """Search for the words of `_VARIABLE`. Nearly all texts lack these three, which is found faster."""
    return any(word in text for word in ("$", "~", "include")) and _VARIABLE.search(text) is not None
