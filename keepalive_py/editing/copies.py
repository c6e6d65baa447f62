"""Copy a server's or service's block for `--like`.

The copy gets a new head (the line before `{`), and the new address and port wherever the original named its
own. If a line may name the original in a way that cannot be rewritten safely, the edit is refused.

For a copy of the real server 10.0.0.1:80 as 10.0.0.2:81:

| line of the original | in the copy |
|---|---|
| `misc_path "check 10.0.0.1:80"` | `misc_path "check 10.0.0.2:81"` |
| `weight 80` | unchanged |
| `misc_path "check -p 80"` | refused: 80 may be the port |
| `bindto 10.0.0.1` | refused: the address may be meant to stay |

An `Entry` is a line with the block that it opens, if any. The `Layout` has the entries and the texts of all
files. A `Splice` replaces the text between two offsets.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Final

from keepalive_py.editing.document import Splice, spliced
from keepalive_py.editing.errors import EditError
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.mentions import Renaming
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.pools import WRITTEN_MARK
from keepalive_py.editing.server_index import SERVER_KEYWORDS
from keepalive_py.net import Endpoint

__all__ = ["copy_of", "is_ambiguous", "new_check_ports"]

# Keywords whose address may be meant to stay when the head changes. If one of them names the original's
# address, it is not clear whether to replace it, so the copy is refused.
OTHER_HOSTS: Final = (*SERVER_KEYWORDS, "sorry_server", "bindto")
NUMBERS: Final = re.compile(r"[-\d. ]*|[0-9A-Fa-f]{32}")  # a value such as a weight or a digest


def copy_of(
    layout: Layout,
    block: Entry,
    head: str,
    values: Mapping[Entry, str],
    renaming: Renaming,
    overridden: Collection[Entry],
) -> str:
    """Return the text of a copy of `block` with the new `head`. Raises EditError.

    - `values`: new values for some lines of the block.
    - `renaming`: replaces the original's address and port in all lines.
    - `overridden`: lines that the caller will set afterwards, so it does not matter what they name.
    """
    layout.require_editable_entry(block)
    for inner in block.descendants():
        is_copied = inner not in overridden and inner not in values
        if is_copied and is_ambiguous(block, inner, renaming):
            raise _ambiguity_error(layout, block, inner)
        is_renamed = is_copied and renaming.applied(inner.line.raw) != inner.line.raw
        if inner in values or is_renamed:
            _require_in_text(layout, block, inner)
    # Whoever names an original has chosen its checks, so they are not marked as inherited.
    body = WRITTEN_MARK.sub("", _body(layout, block, values))
    return f"{block.keyword} {head}{renaming.applied(body)}"


def new_check_ports(block: Entry, old: Endpoint, new: Endpoint) -> dict[Entry, str]:
    """Return the new value of each `connect_port` in a block of the server `old` that has its port.

    `Renaming` replaces a port only after an address.
    """
    return {
        inner: str(new.port)
        for inner in block.descendants()
        if inner.keyword == "connect_port" and inner.line.text(1) == str(old.port)
        if old.port != new.port and not _checks_another_host(inner, old)
    }


def _checks_another_host(port: Entry, server: Endpoint) -> bool:
    """Tell whether the check with this `connect_port` has a `connect_ip` that is not the server's."""
    assert port.parent is not None
    matcher = Renaming({server.address}, address=None, old_port=0, new_port=0)
    return any(not matcher.mentions_address(target.line.raw) for target in port.parent.named("connect_ip"))


def is_ambiguous(block: Entry, inner: Entry, renaming: Renaming) -> bool:
    """Tell whether the line `inner` may refer to the original in a way that cannot be rewritten safely.

    `leaves_address` and `leaves_port` say that the old address or port would remain after the renaming.
    """
    text = inner.line.raw
    if inner.keyword in OTHER_HOSTS:
        return renaming.leaves_address(text) or renaming.applied(text) != text
    if renaming.leaves_address(text):
        return True
    # The old port matters only if the check's `connect_ip` is the original's address.
    if inner.keyword == "connect_port" and inner.parent is not None:
        targets = inner.parent.named("connect_ip")
        return renaming.leaves_port(text) and any(
            renaming.mentions_address(target.line.raw) for target in targets
        )
    # A plain number, such as `weight 80`, equals the port only by chance.
    if NUMBERS.fullmatch(" ".join(inner.line.texts[1:])):
        return False
    # A bare port is taken for the original's in a real server's block, in a service's own lines, and beside
    # the old address. Deeper in a service's block, it belongs to one of the real servers.
    is_about_original = (
        block.keyword in SERVER_KEYWORDS or inner.parent is block or renaming.mentions_address(text)
    )
    return is_about_original and renaming.leaves_port(text)


def _ambiguity_error(layout: Layout, block: Entry, inner: Entry) -> EditError:
    """Return the error for an ambiguous line, with the path by which `--set` can give its value."""
    steps = []
    entry = inner
    while entry is not block and entry.parent is not None:
        same_keyword = entry.parent.named(entry.keyword)
        number = f" {same_keyword.index(entry) + 1}" if entry.is_block and len(same_keyword) > 1 else ""
        steps.append(entry.keyword + number)
        entry = entry.parent
    path = "/".join(reversed(steps))
    remedy = "copy the block by hand, or add it without --like"
    if layout.is_editable(inner) and not path.startswith(SERVER_KEYWORDS):
        remedy = (
            f"give its value in the copy, also if that is the same, with --set '{path}' VALUE or `settings`"
        )
    where = layout.position(inner.line.span)
    return EditError(f"{where}: `{inner.keyword}` may name the address or port of the original: {remedy}")


def _require_in_text(layout: Layout, block: Entry, inner: Entry) -> None:
    """Raise EditError unless a line that must change is written in the block's own text."""
    reason = layout.why_not_editable(inner.line) if inner.file == block.file else "is in an included file"
    if reason:
        # `reason` may end in ": REMEDY". That remedy is for an edit, so one for a copy replaces it.
        raise EditError(
            f"{layout.position(inner.line.span)}: `{inner.keyword}` must differ in the copy, but "
            f"{reason.partition(': ')[0]}: copy the block by hand, or add it without --like"
        )


def _body(layout: Layout, block: Entry, values: Mapping[Entry, str]) -> str:
    """Return the block's text after its head, with the new `values`.

    A comment after the head or the opening brace describes the original, and is left out.
    """
    assert block.opening is not None
    document = layout.document(block.file)
    start = document.end_of(block.line)
    # The offsets of the splices count from `start`, because they are applied to the body alone.
    splices = []
    for entry, value in values.items():
        words = entry.line.words
        keyword_width = words[1].span.column - words[0].span.column  # with the space after it
        value_start = document.start_of(entry.line) + keyword_width
        splices.append(Splice(block.file, value_start - start, document.end_of(entry.line) - start, value))
    for line in (block.line, block.opening):
        end = document.end_of(line)
        comment = (document.trailing_comment(end) or "").rstrip("\r\n")
        splices.append(Splice(block.file, end - start, end - start + len(comment)))
    body = document.text[start : document.end_of(block.last_line)]
    return spliced(body, splices)
