"""One node's view of the files as trees of lines, and the rules for which lines may be changed.

A line can be edited only if it is written literally in one place. Lines that come from a template, a
variable, `~SEQ`, an `@ID` condition or a file that is included twice are refused with a remedy.

The tree is the *outline*. Each `Entry` in it is a line, with the block that it opens, if any: the `children`
and the braces `opening` and `closing`. The top level is an entry without a `parent`. A `Document` is the text
of one file, and a file is *rendered* if a template has produced its text.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import pairwise
from typing import Any, Final, TypeVar

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.model import Config
from keepalive_py.config.preprocess.line_reader import LineReader
from keepalive_py.config.schema.registry import Grammar
from keepalive_py.config.schema.value_types import Block, Ignored, Lines
from keepalive_py.editing.document import Document, NewLine, Splice
from keepalive_py.editing.errors import EditError
from keepalive_py.editing.outline import Entry, outline
from keepalive_py.editing.refresh import NeedsRereading, Refreshed, refresh
from keepalive_py.editing.server_index import SERVER_KEYWORDS, ServerIndex
from keepalive_py.editing.storage import NodeFiles

__all__ = ["Layout"]

# The preprocessor's syntax: `@ID` conditions, `~SEQ` and `~LST` loops, `$NAME` references, `$NAME=`
# definitions.
CONDITION: Final = re.compile(r"(?:^|[{}])\s*(@\S*)")
SEQUENCE: Final = re.compile(r"(~(?:SEQx?|LST))\b")
REFERENCE: Final = re.compile(r"\$\{?(\w+)")
DEFINITION: Final = re.compile(r"^[ \t]*(?:@\S+[ \t]+)?(\$\w+)=", re.MULTILINE)
# Each splice slows the look-up of a position. After so many, it is faster to read the files again.
MAX_REFRESHES: Final = 500

T = TypeVar("T")


class Layout:
    """The outlines of a node's files, with methods that return splices (replacements of text).

    `main` and `side` are the top levels of the main file and of the side file, which has the keywords that
    keepalived does not know. With `extensions_in_main`, such keywords may be written to the main file.
    `config` supplies the members of groups. After a change of the texts, a layout needs `follow`.

    `service_cache` is for what depends only on the services' heads and own settings.
    """

    def __init__(self, files: NodeFiles, config: Config, *, extensions_in_main: bool) -> None:
        self.config = config
        self.extensions_in_main = extensions_in_main
        self.defined: set[str] = set()  # the names of variables
        self._files = files
        self._include_counts: Counter[str] = Counter()  # how often each file is included, by real path
        self._names: dict[str, str] = {}  # by which each file is included, by real path
        self._documents: dict[str, Document] = {}
        self._refreshes = 0
        self._verified: set[Entry] = set()  # the blocks that have passed `require_braces`
        self._remembered: dict[Entry, dict[object, Any]] = {}
        self.service_cache: dict[str | None, Any] = {}
        self.main = self._outline(files.main)
        self.side = self._outline(files.side)

    def _outline(self, path: str) -> Entry:
        reader = LineReader(path, self._files, self._files.read_options)
        top = outline(path, reader)
        identities = list(map(self._files.identity, reader.files.paths))
        self._include_counts.update(identities)
        self._names.update(zip(identities, reader.files.paths, strict=True))
        self.defined.update(reader.definitions)
        return top

    def name_of(self, path: str) -> str | None:
        """Return the name by which the configuration reads a file, or None if it does not."""
        return self._names.get(self._files.identity(path))

    def document(self, file: str) -> Document:
        if file not in self._documents:
            self._documents[file] = Document(file, self._files.text(file))
        return self._documents[file]

    def place(self, span: Span) -> Span:
        """Return the position that a user sees. For a rendered text, that is the position in its template."""
        if span.file in self._documents:
            span = replace(span, line=self._documents[span.file].present_number(span.line))
        return self._files.original_span(span)

    def position(self, span: Span) -> str:
        """Return "FILE:LINE" for a message."""
        place = self.place(span)
        return f"{place.file}:{place.line}"

    @cached_property
    def servers(self) -> ServerIndex:
        return ServerIndex([*self.main.named("virtual_server"), *self.side.named("virtual_server")])

    def remembered(self, entry: Entry, compute: Callable[[Entry], T]) -> T:
        """Return `compute(entry)`, which is called again only after a change within the entry."""
        results = self._remembered.setdefault(entry, {})
        if compute not in results:
            results[compute] = compute(entry)
        result: T = results[compute]
        return result

    # Changes of the texts.

    def follow(self, splices: Sequence[Splice]) -> None:
        """Update the layout for splices that were made from it. Raises NeedsRereading."""
        self._refreshes += len(splices)
        ordered = sorted(dict.fromkeys(splices), key=lambda splice: (splice.file, splice.start))
        overlap = any(one.file == other.file and one.end > other.start for one, other in pairwise(ordered))
        if overlap or self._refreshes > MAX_REFRESHES:
            raise NeedsRereading
        for splice in reversed(ordered):  # from the end, so that the positions of the others stay valid
            if splice.file not in self._first_entries:
                raise NeedsRereading
            first = self._first_entries[splice.file]
            self._forget(refresh(first, self._documents[splice.file], splice, self._files.read_options))

    @cached_property
    def _first_entries(self) -> dict[str, Entry]:
        """The first entry of each file. Only its parent and origin are used, so it may since have gone."""
        tops = (self.main, self.side)
        has_includes = self._include_counts.keys() - {self._files.identity(top.file) for top in tops}
        first: dict[str, Entry] = {}
        for top in tops:
            for entry in top.descendants() if has_includes else top.children[:1]:
                first.setdefault(entry.file, entry)
        return first

    def _forget(self, change: Refreshed) -> None:
        """Drop or update what was computed from the entries that have changed."""
        block, old, new = change
        outer: Entry | None = block
        while outer is not None:
            self._verified.discard(outer)
            self._remembered.pop(outer, None)
            outer = outer.parent
        if block.parent is None:
            self.service_cache.clear()
            vars(self).pop("servers", None)
        elif block.keyword == "virtual_server" and block.parent.parent is None:
            # The first server decides the address family of a firewall mark.
            if block.line.text(1) == "fwmark" or any(
                each.keyword not in SERVER_KEYWORDS for each in old + new
            ):
                self.service_cache.clear()
            if "servers" in vars(self):
                self.servers.remove(block, old)
                self.servers.add(block, new)

    # Which lines may be changed.

    def why_not_editable(self, line: LogicalLine) -> str:
        """Return why a line cannot be edited, with the remedy. Return "" if it can."""
        span = line.span
        if self._files.is_rendered(span.file):
            return "comes from this template: edit it or its values"
        document = self.document(span.file)
        start = document.start_of(line)
        before = document.line_prefix(start)
        written = document.text[start : document.end_of(line)]
        if sequence := SEQUENCE.search(before):
            return f"comes from `{sequence[1]}`: edit that line by hand"
        # If the parser has read the line as it is written, a `$` in it is plain text, and does not count.
        if variable := REFERENCE.search(before if written == line.raw else before + written):
            return f"comes from the variable `${variable[1]}`: edit its definition, or that line, by hand"
        if condition := CONDITION.search(before):
            return f"depends on the node, by `{condition[1]}`: edit that line by hand"
        count = self._include_counts[self._files.identity(span.file)]
        if count > 1:
            included = span.origin.included_from
            here = "" if included is None else f", here by {self.position(included)}"
            return f"is in a file that is included {count} times{here}: edit it by hand, for all of them"
        return ""

    def is_editable(self, entry: Entry) -> bool:
        """Tell whether an entry's first and last line are both editable, and in the same file."""
        has_one_file = entry.line.span.origin is entry.last_line.span.origin
        return (
            has_one_file
            and not self.why_not_editable(entry.line)
            and not self.why_not_editable(entry.last_line)
        )

    def require_editable_line(self, line: LogicalLine) -> None:
        if reason := self.why_not_editable(line):
            raise EditError(f"{self.position(line.span)}: `{line.keyword}` {reason}")

    def require_editable_entry(self, entry: Entry) -> None:
        """Refuse an entry that cannot be removed or copied as one piece of text."""
        self.require_editable_line(entry.line)
        self.require_editable_line(entry.last_line)
        where = f"{self.position(entry.line.span)}: `{entry.keyword}`"
        if not self.is_editable(entry):
            raise EditError(f"{where} ends in another file: edit it by hand")
        if definition := DEFINITION.search(self.document(entry.file).text_of(entry)):
            raise EditError(f"{where} defines `{definition[1]}`, which later lines can use: edit it by hand")

    def require_braces(self, entry: Entry, outer: Grammar) -> None:
        """Raise EditError if the braces in an entry do not match what its keywords need.

        `outer` is the grammar of the enclosing block. The outline follows the braces alone, whereas the
        parser follows the keywords. If they disagree, an edit would land in another block than it seems to.
        """
        if entry in self._verified:
            return
        keyword = outer.find(entry.keyword)
        kind = None if keyword is None else keyword.kind
        needs_braces = isinstance(kind, Block | Lines)
        # The parser skips an `Ignored` keyword with or without a block.
        if entry.is_block != needs_braces and not isinstance(kind, Ignored):
            raise self._wrong_braces(entry)
        if entry.is_block and entry.closing is None:  # the closing brace is missing
            raise self._wrong_braces(entry)
        if keyword is not None and isinstance(kind, Block):
            inner = outer.inner(keyword)
            for child in entry.children:
                self.require_braces(child, inner)
            self._verified.add(entry)

    def _wrong_braces(self, entry: Entry) -> EditError:
        return EditError(
            f"{self.position(entry.line.span)}: the braces do not match the blocks here: "
            "correct what `keepalive-ctl config check` reports first"
        )

    # Splices.

    def remove(self, entry: Entry) -> Splice:
        self.require_editable_entry(entry)
        return self.document(entry.file).remove(entry)

    def insert_after(self, anchor: Entry, lines: Sequence[NewLine]) -> Splice:
        document = self.document(anchor.file)
        indent = document.indent_of(anchor.line)
        if not document.starts_line(anchor.line):  # as `weight 1` in `real_server ... { weight 1`
            indent += document.indent_unit
        return document.insert_after(anchor.last_line, indent, lines)

    def insert_first(self, block: Entry, lines: Sequence[NewLine]) -> Splice:
        assert block.opening is not None
        self.require_editable_line(block.opening)
        document = self.document(block.opening.span.file)
        return document.insert_after(block.opening, self._inner_indent(block, block.opening), lines)

    def insert_last(self, block: Entry, lines: Sequence[NewLine]) -> Splice:
        if block.parent is None:
            return self._append(block, lines)
        assert block.closing is not None
        if reason := self.why_not_editable(block.closing):
            raise EditError(f"{self.position(block.closing.span)}: this `{block.keyword}` {reason}")
        document = self.document(block.closing.span.file)
        return document.insert_before(block.closing, self._inner_indent(block, block.closing), lines)

    def insert_above(self, entry: Entry, lines: Sequence[NewLine]) -> Splice:
        """Insert above an entry of the top level. If its line is not editable, go above its `include`."""
        span = entry.line.span
        if self.why_not_editable(entry.line) and span.origin.included_from is not None:
            span = span.origin.included_from
        document = self.document(span.file)
        before = document.text[document.start_of_physical_line(span.line) :][: span.column - 1]
        if self._files.is_rendered(span.file):
            raise EditError(f"{self.position(span)}: the new block belongs here: edit this template")
        if "}" in before:  # the block before it ends on this line
            assert entry.parent is not None
            previous = entry.parent.children[entry.parent.children.index(entry) - 1]
            if previous.last_line.span.file == span.file and not self.why_not_editable(previous.last_line):
                return document.insert_after(previous.last_line, "", lines)
            raise EditError(f"{self.position(span)}: the new block belongs here: break this line at the `}}`")
        return document.insert_above(span, lines)

    def append_to(self, file: str, lines: Sequence[NewLine]) -> Splice:
        """Insert at the end of a file, which is named as by `name_of`."""
        for top in (self.main, self.side):
            if file == top.file:
                return self._append(top, lines)
        if (count := self._include_counts[self._files.identity(file)]) > 1:
            raise EditError(f"{file} is included {count} times: choose another file")
        return self.document(file).append(lines)

    def _append(self, top: Entry, lines: Sequence[NewLine]) -> Splice:
        if self._files.is_rendered(top.file):
            where = self._files.original_span(top.line.span).file
            raise EditError(f"{where}: the main file comes from this template: edit it or its values")
        if top.children and top.children[-1].is_block and top.children[-1].closing is None:
            raise self._wrong_braces(top.children[-1])
        return self.document(top.file).append(lines)

    def _inner_indent(self, block: Entry, brace: LogicalLine) -> str:
        """Return the indentation for a new line in a block: that of its lines, or one level below `brace`."""
        document = self.document(brace.span.file)
        for child in block.children:
            if child.file == document.file and document.starts_line(child.line):
                return document.indent_of(child.line)
        return document.indent_of(brace) + document.indent_unit
