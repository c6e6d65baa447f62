"""Write the lines that a new server gets from its pool: those of a `pools.Model`, with its own address.

Each line is copied by itself, so that the model may come from a variable, a loop or an included file.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from keepalive_py.config.redact import has_secret
from keepalive_py.editing.copies import is_ambiguous, new_check_ports
from keepalive_py.editing.document import NewLine, nested
from keepalive_py.editing.layout import DEFINITION, Layout
from keepalive_py.editing.mentions import Renaming
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.pools import KINDS, MARK, WRITTEN_MARK, Model
from keepalive_py.editing.values import is_writable
from keepalive_py.net import Endpoint

__all__ = ["Inheritance", "inherit"]


class Inheritance(NamedTuple):
    """The lines for the block that defines the new server, and for its extension in the side file.

    `got` describes them. `obstacles` says for each shared line that cannot be copied why that is so.
    """

    main: tuple[NewLine, ...] = ()
    side: tuple[NewLine, ...] = ()
    got: tuple[str, ...] = ()
    obstacles: tuple[str, ...] = ()
    has_check: bool = False


class _NotCopyable(Exception):
    pass


def inherit(
    layout: Layout, model: Model, new: Endpoint, wants: Callable[[Entry], bool], *, marks_checks: bool
) -> Inheritance:
    """Return those shared lines that `wants` selects. `marks_checks` adds the mark of `inherited`."""
    old = model.endpoint
    if len(model.ports) > 1:  # a port that they all name is then not that of each server
        old = Endpoint(old.address, new.port)
    renaming = Renaming({old.address}, new.address, old.port, new.port)
    main: list[NewLine] = []
    side: list[NewLine] = []
    got, obstacles = [], []
    has_check = False
    for entry in filter(wants, model.lines):
        assert entry.parent is not None
        try:
            *lines, last = _copied(layout, entry.parent, entry, renaming, new_check_ports(entry, old, new))
        except _NotCopyable as error:
            obstacles.append(f"`{entry.keyword}` of {model.endpoint} {error}")
            continue
        if marks_checks and entry.keyword in KINDS:
            last = last._replace(text=last.text + MARK)
        (main if entry.parent is model.server else side).extend([*lines, last])
        got.append(_description(entry))
        has_check |= entry.keyword in KINDS
    return Inheritance(tuple(main), tuple(side), tuple(got), tuple(obstacles), has_check)


def _description(entry: Entry) -> str:
    if entry.keyword in KINDS:
        return f"the check {entry.keyword}"
    return f"the weight {entry.line.text(1)}" if entry.keyword == "weight" else f"the `{entry.keyword}`"


def _copied(
    layout: Layout, server: Entry, entry: Entry, renaming: Renaming, values: Mapping[Entry, str]
) -> list[NewLine]:
    """Return an entry's text, or its expanded lines if it comes from a variable, a loop or the like."""
    if entry in values:
        return [NewLine(f"{entry.keyword} {values[entry]}")]
    lines = [entry, *entry.descendants()]
    if any(is_ambiguous(server, line, renaming) for line in lines if line not in values):
        raise _NotCopyable("may name that server")
    if layout.is_editable(entry) and entry.file == server.file and values.keys().isdisjoint(lines):
        text = layout.document(entry.file).text_of(entry)
        # The text of a variable would keep the old address.
        hides_address = "$" in text and any(
            renaming.applied(line.line.raw) != line.line.raw for line in lines
        )
        if not hides_address and not DEFINITION.search(text) and "include" not in text:
            return [NewLine(renaming.applied(WRITTEN_MARK.sub("", text)))]
    # A secret may be kept in a file that fewer users can read.
    if has_secret(entry.line.raw) or not is_writable(entry.line.raw, layout.defined):
        raise _NotCopyable("is not written in its block")
    head = renaming.applied(entry.line.raw)
    if not entry.is_block:
        return [NewLine(head)]
    inner = (_copied(layout, server, child, renaming, values) for child in entry.children)
    return nested(head, [line for of_child in inner for line in of_child])
