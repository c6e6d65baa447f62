"""Where a new line or block goes: into the main file or the side file, and where in its block.

Keywords that keepalived does not know (*extensions*) go into the side file, so that keepalived can still read
the main file. Each function returns a `Splice`, the replacement of a range of a file's text.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from keepalive_py.config.schema.declarations import Keyword
from keepalive_py.editing.document import NewLine, Splice, nested
from keepalive_py.editing.errors import EditError
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.scopes import Scope

__all__ = ["extension_error", "insert"]

# The blocks that refer to others by name, such as to a `vrrp_script`, which must be defined above them.
USERS: Final = ("vrrp_instance", "vrrp_sync_group", "virtual_server")


def insert(layout: Layout, scope: Scope, keywords: Sequence[Keyword], lines: Sequence[NewLine]) -> Splice:
    """Insert the `lines` of the last of `keywords`. The others are the missing blocks around it."""
    for missing in reversed(keywords[:-1]):
        lines = nested(missing.name, lines)
    # `since` is "ours" for a keyword that keepalived does not know.
    is_extension = any(keyword.since == "ours" for keyword in keywords)
    keyword = keywords[0]
    if is_extension and scope.main and not layout.extensions_in_main:
        if scope.parent is None:
            return _insert_at_top_level(layout, layout.side, keyword, lines)
        if not scope.side_head:  # the side file cannot extend this block
            raise extension_error(layout, scope.first, keyword.name)
        return scope.add_to_side(layout, lines)
    block = (scope.main or scope.side)[-1]
    if block.parent is None:
        return _insert_at_top_level(layout, block, keyword, lines)
    is_new_block = len(lines) > 1
    return (
        layout.insert_last(block, lines) if is_new_block else _insert_setting(layout, block, keyword, lines)
    )


def _insert_at_top_level(layout: Layout, top: Entry, keyword: Keyword, lines: Sequence[NewLine]) -> Splice:
    is_definition = getattr(keyword.kind, "keyed", False) and keyword.name not in USERS
    users = top.named(*USERS) if is_definition else []
    return layout.insert_above(users[0], lines) if users else layout.insert_last(top, lines)


def _insert_setting(layout: Layout, block: Entry, keyword: Keyword, lines: Sequence[NewLine]) -> Splice:
    anchor = _anchor(layout, block, keyword)
    if anchor is not None:
        return layout.insert_after(anchor, lines)
    assert block.opening is not None
    document = layout.document(block.opening.span.file)
    # `trailing_comment` is None only if more code follows on the line.
    brace_ends_line = document.trailing_comment(document.end_of(block.opening)) is not None
    # Insert at the top if the `{` ends an editable line. The forwarding method has to go there in any case,
    # because it applies only to the servers below it.
    has_room_at_top = brace_ends_line and not layout.why_not_editable(block.opening)
    if has_room_at_top or keyword.into == "forwarding":
        return layout.insert_first(block, lines)
    return layout.insert_last(block, lines)


def _anchor(layout: Layout, block: Entry, keyword: Keyword) -> Entry | None:
    """Return the entry after which a new keyword is inserted, or None.

    That is the keyword which the new one refines, as `sorry_server_inhibit` follows `sorry_server`. Otherwise
    it is the last line above the inner blocks.
    """
    candidates = [entry for entry in block.children if keyword.name.startswith(f"{entry.keyword}_")]
    if not candidates:
        candidates = list(takewhile(lambda entry: not entry.is_block, block.children))
    editable = [entry for entry in candidates if entry.file == block.file and layout.is_editable(entry)]
    return editable[-1] if editable else None


def extension_error(layout: Layout, near: Entry, text: str) -> EditError:
    return EditError(
        f"{layout.position(near.line.span)}: keepalived could no longer read this file with `{text}` here: "
        "accept that with --extensions-in-main, or `extensions_in_main=True`"
    )
