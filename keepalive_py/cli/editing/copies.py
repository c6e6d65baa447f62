"""The text of a block with another head."""

from __future__ import annotations

from collections.abc import Mapping

from keepalive_py.cli.editing.document import Splice, spliced
from keepalive_py.cli.editing.layout import Layout
from keepalive_py.cli.editing.outline import Entry

__all__ = ["copy_of"]


def copy_of(layout: Layout, block: Entry, head: str, values: Mapping[Entry, str]) -> tuple[str, str]:
    """Return the first logical line of a copy, and the rest. `values` are new values of lines in the block.
    A comment on the line of the head describes the original, and is left out."""
    layout.require_whole(block)
    assert block.opening is not None
    document = layout.document(block.file)
    start = document.end_of(block.line)
    splices = []
    for entry, value in values.items():
        words = entry.line.words
        value_start = document.start_of(entry.line) + words[1].span.column - words[0].span.column
        splices.append(Splice(block.file, value_start - start, document.end_of(entry.line) - start, value))
    for line in (block.line, block.opening):
        end = document.end_of(line)
        comment = (document.idle_rest(end) or "").rstrip("\r\n")
        splices.append(Splice(block.file, end - start, end - start + len(comment)))
    body = document.text[start : document.end_of(block.last_line)]
    return f"{block.keyword} {head}", spliced(body, splices)
