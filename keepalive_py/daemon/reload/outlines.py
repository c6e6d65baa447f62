"""Read the outlines (`config.outline`) of saved texts. It does no I/O.

An outline costs about as much as a load without a cache, and most edits touch few services. So `EditReader`
passes over the body of each service that has the same text on both sides, and that nobody asks about. It
recognizes those by the cache of a load (`config.known_blocks`), which has no block with a mistake.
"""

from __future__ import annotations

import dataclasses
import json
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from typing import NamedTuple

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import SIDE_FILE, language
from keepalive_py.config.differences import digest
from keepalive_py.config.known_blocks import BlockFinder, KnownBlock, KnownBlocks
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.source import directory_of, join
from keepalive_py.config.outline import REGISTERED, Line, Outline
from keepalive_py.config.preprocess.line_reader import LineReader, ReadOptions
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import node_of
from keepalive_py.sources.capture import ConfigSnapshot, SnapshotSource
from keepalive_py.sources.registered import is_pool_file

__all__ = ["EditReader", "meaning_of", "outline_of"]

# Tells by its first line whether the body of a cached service may be passed over.
MaySkip = Callable[[Line, KnownBlock], bool]


class _File:
    """The logical lines of the main or the side file. Implements `config.outline.FileLines`."""

    def __init__(self, reader: LineReader, known: KnownBlocks, may_skip: MaySkip) -> None:
        self._lines = iter(reader)
        self._finder = BlockFinder(known, reader)
        self._may_skip = may_skip

    def __iter__(self) -> Iterator[LogicalLine]:
        return self._lines

    def skip_body(self, logical: LogicalLine, line: Line) -> bool:
        block = self._finder.find(logical)
        if block is None or not self._may_skip(line, block):
            return False
        self._finder.skip(block.text, logical, opening=next(self._lines))
        return True


def outline_of(
    capture: ConfigSnapshot,
    config_id: str | None,
    state_directory: str = "",
    known: KnownBlocks | None = None,
    may_skip: MaySkip = lambda line, block: False,
) -> Outline:
    """With `state_directory`, an include of registered servers counts as one line, whoever has registered."""
    pools = [pattern for pattern in capture.matches if is_pool_file(pattern, state_directory)]
    names = {pool: pool.translate(str.maketrans("*?[]", "____")) for pool in pools}
    stand_ins = {name: b"include_of_pool " + os.fsencode(os.path.basename(name)) for name in names.values()}
    matches = {**capture.matches, **{pool: (name,) for pool, name in names.items()}}
    source = SnapshotSource(
        dataclasses.replace(capture, texts={**capture.texts, **stand_ins}, matches=matches)
    )
    node = node_of(Options(config_id=config_id))
    reading = ReadOptions(config_id=node, environment=dict(os.environ), directory=os.getcwd())
    side = join(directory_of(capture.main), SIDE_FILE) if capture.extra is None else capture.extra
    registered = {server for servers in _pools_of(capture).values() for server in servers}
    readers = (LineReader(path, source, reading) for path in (capture.main, side) if path)
    files = (_File(reader, known or KnownBlocks(), may_skip) for reader in readers)
    return Outline(files, language(REGISTRY).top, registered)


def _pools_of(capture: ConfigSnapshot) -> dict[str, set[str]]:
    """Return the address and port of each server that a template could take from etcd, by its pool."""
    pools = capture.inputs.pools if capture.inputs else {}
    return {
        name: {f"{each['address']} {each['port']}" for each in json.loads(text)}
        for name, text in pools.items()
    }


def meaning_of(outline: Outline, capture: ConfigSnapshot) -> str:
    """Return a digest of the lines of `capture` in their order, without comments and layout.

    Registered servers come and go, so only their pool counts, and the lines that a template gives them.
    """
    pools = _pools_of(capture)
    written: list[str] = []
    rendered: set[str] = set()
    for line in outline:
        if REGISTERED not in line.key:
            written.append("\0".join((*line.key, line.text)))
        elif line.key[-1] != REGISTERED:
            rendered.add("\0".join((*line.key, line.text)))
    for block in outline.top if pools else ():
        servers = {line.text for line in block.children if line.key[-1] == REGISTERED}
        if servers:
            rendered.update(f"{block.key[0]}\0{name}" for name, pool in pools.items() if pool <= servers)
    return digest([*written, *sorted(rendered)])


class _Side(NamedTuple):
    outline: Outline
    skipped: Counter[tuple[str, int]]  # the head of each block that is passed over, and the id of its text

    def heads_in_doubt(self, other: _Side) -> set[str]:
        """Return the heads that are passed over here, although the other side or a namesake differs."""
        heads = Counter(line.text for line in self.outline.top if line.name == "virtual_server")
        read = heads - Counter(head for head, _ in self.skipped.elements())
        unmatched = (head for head, _ in (self.skipped - other.skipped) + (other.skipped - self.skipped))
        return {*unmatched, *read}


class EditReader:
    """Reads both outlines of an edit when the first is needed.

    `known` may be the cache of any load. `is_wanted` names further services whose bodies must be read.
    """

    def __init__(
        self,
        read: Callable[..., Outline],
        captures: tuple[ConfigSnapshot, ConfigSnapshot],
        known: KnownBlocks | None,
        is_wanted: MaySkip = lambda line, block: False,
    ) -> None:
        self._read = read
        self._captures = captures
        self._known = known
        self._is_wanted = is_wanted

    def old(self) -> Outline:
        return self._sides[0].outline

    def new(self) -> Outline:
        return self._sides[-1].outline

    @cached_property
    def _sides(self) -> list[_Side]:
        old, new = self._captures
        captures = [old] if old is new else [old, new]
        known = _texts_of(self._known.blocks() if self._known else ())
        doubtful: set[str] = set()
        sides = [self._read_side(capture, known, doubtful) for capture in captures]
        doubtful = sides[0].heads_in_doubt(sides[-1]) | sides[-1].heads_in_doubt(sides[0])
        for at, capture in enumerate(captures):
            if any(head in doubtful for head, _ in sides[at].skipped):
                sides[at] = self._read_side(capture, known, doubtful)
        return sides

    def _read_side(self, capture: ConfigSnapshot, known: KnownBlocks, doubtful: set[str]) -> _Side:
        skipped: Counter[tuple[str, int]] = Counter()

        def may_skip(line: Line, block: KnownBlock) -> bool:
            if line.text in doubtful or self._is_wanted(line, block):
                return False
            skipped[line.text, id(block.text)] += 1
            return True

        return _Side(self._read(capture, known=known, may_skip=may_skip), skipped)


def _texts_of(blocks: Iterable[KnownBlock]) -> KnownBlocks:
    """Return these blocks with those of the side file, and let all of them move within their file."""
    known = KnownBlocks()
    for block in blocks:
        for text in (block.text, *(block.extended.side if block.extended else ())):
            known.add(KnownBlock(text._replace(warnings=()), block.value))
    return known
