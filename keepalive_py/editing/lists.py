"""Add, remove and replace the entries of a list.

The declarations of the keywords say what a list is. There are two forms:

    virtual_ipaddress {         kind `Lines`: each line in the braces is an entry
        192.0.2.10/24
    }
    prefix 192.0.2.0/24         a `repeated` keyword: each of its lines is an entry

Entries are compared by meaning. For a removal, the start of an entry in braces is enough: its address or
name, without the options. A *subject* is what only one entry of a list should be about, such as that address.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from keepalive_py.config.blocks.virtual_server_group import GroupMember
from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.interfaces import LinkDelay
from keepalive_py.config.blocks.vrrp.peers import UnicastPeer
from keepalive_py.config.blocks.vrrp.routes import VirtualRoute
from keepalive_py.config.blocks.vrrp.rules import VirtualRule
from keepalive_py.config.blocks.vrrp.tracking import TrackedName
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Keyword, Kind
from keepalive_py.config.schema.registry import Grammar
from keepalive_py.config.schema.value_types import Block, Lines, words_of
from keepalive_py.config.tools.plain_values import line_of
from keepalive_py.editing.document import NewLine, Splice, nested
from keepalive_py.editing.errors import EditError, UnknownTarget
from keepalive_py.editing.findings import ROUTE_SELECTORS, attributes_of, destination_of, warning
from keepalive_py.editing.keyword_paths import (
    declarations,
    descend,
    find_entries,
    misspelling_of,
    refuse_misspelt_name,
    takes_name,
)
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.placement import insert
from keepalive_py.editing.scopes import Scope, top_grammar
from keepalive_py.editing.server_index import value_of
from keepalive_py.editing.values import (
    Arguments,
    Request,
    entries_in,
    entry_lines,
    is_writable,
    lines_for,
    words_in,
)
from keepalive_py.net import AddressRange

__all__ = [
    "DYNAMIC",
    "add_entries",
    "has_value",
    "head_of",
    "in_other_lists",
    "refuse_dropping_entries",
    "remove_entries",
    "replace_entries",
    "split_name",
]

COMMENT_LINE: Final = re.compile(r"^[ \t]*[#!].*\n", re.MULTILINE)
# A condition, an include, a variable or a loop.
DYNAMIC: Final = re.compile(r"(?:^|\{)[ \t]*(?:@|include|[$~])", re.MULTILINE)
# Lists whose entries have the same effect on the node.
RELATED_LISTS: Final = (
    ("virtual_ipaddress", "virtual_ipaddress_excluded", "static_ipaddress"),
    ("virtual_routes", "static_routes"),
    ("virtual_rules", "static_rules"),
)


class _Item(NamedTuple):
    """An entry of a list in braces. A line of names, as in `group { a b }`, has an item for each."""

    entry: Entry
    words: list[str]
    value: Any  # None if the line is invalid


class _Target(NamedTuple):
    """The list at the end of a path. `entries` are its blocks, or the lines of a repeated keyword."""

    scope: Scope  # the innermost block of the path that exists
    keywords: list[Keyword]  # of the missing blocks below it, and then of the list
    step: str
    entries: list[Entry]

    @property
    def keyword(self) -> Keyword:
        return self.keywords[-1]

    @property
    def entry_kind(self) -> Kind:
        assert isinstance(self.keyword.kind, Lines)
        return self.keyword.kind.entry

    def items(self) -> list[_Item]:
        lines = (entry for block in self.entries for entry in block.children)
        return [item for entry in lines for item in _items(self.entry_kind, entry)]

    def requested(self, layout: Layout, value: Request) -> list[_Item]:
        present = [entry.line.texts for block in self.entries for entry in block.children]
        lines = entry_lines(self.keyword, value, layout.defined, present)
        return [item for line in lines for item in _items(self.entry_kind, Entry(line, None))]


def _target(layout: Layout, scope: Scope, path: str) -> _Target:
    steps = path.split("/")
    keywords = declarations(scope.grammar, steps)
    keyword = keywords[-1]
    if isinstance(keyword.kind, Block):
        raise EditError(f"`{keyword.name}` is a block: name a list in it, as in `{keyword.name}/KEYWORD`")
    if not isinstance(keyword.kind, Lines) and not keyword.repeated:
        raise EditError(
            f"`{keyword.name}` is no list: `set` changes it, and `unset` without a value removes it"
        )
    scope, missing = descend(layout, scope, steps, keywords)
    entries = [] if missing else find_entries(layout, scope, keyword, steps[-1]).both
    if takes_name(keyword) and len(steps[-1].split()) < 2:
        raise EditError(f"name the list in the path, as in `{keyword.name} NAME`")
    if not entries and not missing:
        refuse_misspelt_name(layout, scope, keyword, steps[-1])
    return _Target(scope, [*missing, keyword], steps[-1], entries)


def _items(kind: Kind, entry: Entry) -> list[_Item]:
    value = _comparable(value_of(kind, entry))
    if isinstance(value, list | tuple):
        return [_Item(entry, [name], name) for name in entry.line.texts]
    return [_Item(entry, entry.line.texts, value)]


def _comparable(value: object) -> object:
    """Drop the spelling that routes and rules keep."""
    return replace(value, text="") if isinstance(value, VirtualRoute | VirtualRule) else value


def _subject(value: object) -> object:
    match value:
        case VirtualAddress() | UnicastPeer():
            return value.address
        case TrackedName():
            return value.name
        case LinkDelay():
            return value.interface
    return None


def has_value(keyword: Keyword, entry: Entry, line: LogicalLine) -> bool:
    """Tell whether an entry means the same as a new line of its keyword."""
    try:
        return bool(keyword.kind.parse(entry.line) == keyword.kind.parse(line))
    except BadValue:
        return False


def split_name(grammar: Grammar, path: str, value: Request) -> tuple[str, Request | None]:
    """Take the name of the path's last block from the value, if the path lacks it. Return both, or None for a
    value that was only that name: `vrrp_script` and `alive` give `vrrp_script alive` and None."""
    steps = path.split("/")
    if len(steps[-1].split()) > 1 or not takes_name(declarations(grammar, steps)[-1]):
        return path, value
    words = [value] if isinstance(value, str) else value.lines[0] if isinstance(value, Arguments) else []
    if not words or not re.fullmatch(r"[^\s/]+", words[0]):
        raise EditError(f"name the block in the path, as in `{steps[-1]} NAME`")
    return f"{path} {words[0]}", Arguments([words[1:]]) if words[1:] else None


def head_of(layout: Layout, keyword: Keyword, step: str) -> str:
    """Return the first line of a new block for this step."""
    name = step.split()[1:] if takes_name(keyword) else []
    head = " ".join([keyword.name, *map(words_of, name)])
    if takes_name(keyword) and (
        len(name) != 1 or re.search('["{}]', name[0]) or not is_writable(head, layout.defined)
    ):
        raise EditError(f"give the new block a name of one word, as in `{keyword.name} NAME`")
    return head


# Adding


def add_entries(layout: Layout, scope: Scope, path: str, value: Request) -> list[Splice]:
    """Append the entries that the list lacks, and create the list if necessary."""
    target = _target(layout, scope, path)
    if isinstance(target.keyword.kind, Lines):
        items = target.items()
        for new in (wanted := target.requested(layout, value)):
            _refuse_second_of_subject(layout, items, new)
        return _append(layout, target, _lacking(items, wanted))
    lines = [
        NewLine(line.raw)
        for line in lines_for(target.keyword, value, layout.defined)
        if not any(has_value(target.keyword, entry, line) for entry in target.entries)
    ]
    if not lines or not target.entries:
        return [insert(layout, target.scope, target.keywords, lines)] if lines else []
    block = target.entries[-1].parent
    assert block is not None
    # Keywords that fill the same field form one sequence, as `send` and `expect` do.
    declared = ((entry, target.scope.grammar.find(entry.keyword)) for entry in block.children)
    last = [entry for entry, keyword in declared if keyword and keyword.into == target.keyword.into][-1]
    return [
        layout.insert_after(last, lines) if layout.is_editable(last) else layout.insert_last(block, lines)
    ]


def _lacking(items: Sequence[_Item], wanted: Sequence[_Item]) -> list[_Item]:
    known = {item.value for item in items}
    return list({new.value: new for new in wanted if new.value not in known}.values())


def _refuse_second_of_subject(layout: Layout, items: Sequence[_Item], new: _Item) -> None:
    subject = _subject(new.value)
    rivals = [] if subject is None else [item for item in items if _subject(item.value) == subject]
    # One address can be on several interfaces.
    if isinstance(new.value, VirtualAddress) and new.value.interface:
        rivals = [item for item in rivals if item.value.interface in (None, new.value.interface)]
    if rivals and all(item.value != new.value for item in rivals):
        line = rivals[0].entry.line
        raise EditError(
            f"{layout.position(line.span)}: the list has `{line.raw}` already: unset that entry first"
        )


def _append(layout: Layout, target: _Target, items: Sequence[_Item]) -> list[Splice]:
    lines = [NewLine(words_of(*item.words)) for item in items]
    if not lines:
        return []
    if target.entries:
        # Of two lists with the same name, only the first counts.
        return [layout.insert_last(target.entries[0 if takes_name(target.keyword) else -1], lines)]
    if not takes_name(target.keyword) and len(target.step.split()) > 1:
        raise UnknownTarget(f"{layout.position(target.scope.first.line.span)}: there is no `{target.step}`")
    block = nested(head_of(layout, target.keyword, target.step), lines)
    return [insert(layout, target.scope, target.keywords, block)]


# Removing


def remove_entries(layout: Layout, scope: Scope, path: str, value: Request) -> list[Splice]:
    """Remove entries. One that is not there is no error, unless the request seems to mean another."""
    target = _target(layout, scope, path)
    if not isinstance(target.keyword.kind, Lines):
        lines = lines_for(target.keyword, value, layout.defined)
        found = [
            each for each in target.entries if any(has_value(target.keyword, each, line) for line in lines)
        ]
        return [_remove_from(layout, target.scope, entry) for entry in found]
    items = target.items()
    removed: list[_Item] = []
    for words in _requested_words(layout, target.keyword, value):
        removed += _selected(layout, target, items, words)
    return _remove(layout, target, items, removed)


def _requested_words(layout: Layout, keyword: Keyword, value: Request) -> list[list[str]]:
    lists = (words_in(keyword, entry) for entry in entries_in(keyword, value, layout.defined))
    return [words[0].split() if len(words) == 1 else words for words in lists]


def in_other_lists(layout: Layout, path: str, value: Request) -> Iterator[Diagnostic]:
    """After a removal that found nothing, warn of that entry in another list, and of a similar route."""
    name = path.rpartition("/")[2].strip()
    family = next((names for names in RELATED_LISTS if name in names), ())
    if not family:
        return
    keyword = declarations(top_grammar(), path.split("/"))[-1]
    assert isinstance(keyword.kind, Lines)
    kind = keyword.kind.entry
    requests = _requested_words(layout, keyword, value)
    wanted = [item for words in requests for item in _items(kind, Entry(line_of(words), None))]
    for owner in (each for top in (layout.main, layout.side) for each in (top, *top.named("vrrp_instance"))):
        for block in owner.named(*family):
            other = f"{owner.line.raw}/{block.keyword}" if owner.parent else block.keyword
            for item in (item for entry in block.children for item in _items(kind, entry)):
                if other != path and any(_is_about_same(item.value, each.value) for each in wanted):
                    summary = f"`{item.entry.line.raw}` stays, because it is in `{other}`"
                    yield warning(
                        "still-there", summary, layout.place(item.entry.line.span), "unset it there"
                    )
                elif other == path and any(_resembles(item.value, each.value) for each in wanted):
                    summary = f"`{item.entry.line.raw}` stays, because it is another route"
                    where = layout.place(item.entry.line.span)
                    yield warning("still-there", summary, where, "to remove it, give the whole entry")


def _resembles(value: object, wanted: object) -> bool:
    """Tell whether two routes lead to the same address, whatever their tables and prefix lengths."""
    if not (isinstance(value, VirtualRoute) and isinstance(wanted, VirtualRoute)):
        return False
    first, second = (route.destination and route.destination.ip for route in (value, wanted))
    return first == second


def _selected(layout: Layout, target: _Target, items: Sequence[_Item], words: list[str]) -> list[_Item]:
    """Return the items that are equal to the request, or else those that begin with it."""
    try:
        wanted, *others = target.requested(layout, [words])
    except EditError:
        # Only its text can name an invalid line. And a rule without its priority is a fair start.
        by_text = [item for item in items if words and item.words[: len(words)] == words]
        if by_text or (
            words and isinstance(value_of(target.entry_kind, Entry(line_of(words), None)), VirtualRule)
        ):
            if not by_text:
                _refuse_near_miss(layout, items, _items(target.entry_kind, Entry(line_of(words), None))[0])
            return _unambiguous(layout, by_text)
        raise
    if others:  # several names
        return [item for name in words for item in _selected(layout, target, items, [name])]
    if equal := [item for item in items if item.value == wanted.value]:
        return equal
    found = [item for item in items if _begins_with(target.entry_kind, item, wanted)]
    if not found:
        _refuse_near_miss(layout, items, wanted)
    return _unambiguous(layout, found)


def _begins_with(kind: Kind, item: _Item, wanted: _Item) -> bool:
    if "/" not in wanted.words[0] and _subject(wanted.value) is not None:
        has_options = item.words[1 : len(wanted.words)] == wanted.words[1:]
        if has_options and _subject(item.value) == _subject(wanted.value):
            return True
    if isinstance(wanted.value, VirtualRoute) and isinstance(item.value, VirtualRoute):
        if _is_about_same(item.value, wanted.value):  # the words of a route have no order
            return _properties(wanted.value) <= _properties(item.value)
        if not _have_same_table(item.value, wanted.value):
            return False
    start = Entry(line_of(item.words[: len(wanted.words)]), None)
    return len(item.words) > len(wanted.words) and _comparable(value_of(kind, start)) == wanted.value


def _properties(value: VirtualRoute | VirtualRule) -> set[tuple[str, object]]:
    """Return what the line of a route or rule says, apart from a route's destination."""
    said = attributes_of(value) if isinstance(value, VirtualRoute) else dict(value.attributes)
    if isinstance(value, VirtualRoute):
        said |= {
            "dev": value.interface,
            "hops": value.next_hops or None,
            "proto": None,
            **dict(value.metrics),
        }
    else:
        said |= {
            "from": value.source,
            "to": value.destination,
            "not": value.is_inverted or None,
            "protocol": None,
        }
        if not value.has_priority:
            del said["priority"]
    return {(name, each) for name, each in said.items() if each is not None}


def _have_same_table(first: VirtualRoute, second: VirtualRoute) -> bool:
    """As for `ip route delete`, a route that names no table is in the main one."""
    return attributes_of(first).get("table") == attributes_of(second).get("table")


def _is_about_same(value: object, wanted: object) -> bool:
    """Tell whether an entry is about what a request names, although its options may differ."""
    if isinstance(value, VirtualRoute) and isinstance(wanted, VirtualRoute):
        selectors = {each for each in _properties(wanted) if each[0] in ROUTE_SELECTORS}
        has_destination = (value.family, destination_of(value)) == (wanted.family, destination_of(wanted))
        return has_destination and _have_same_table(value, wanted) and selectors <= _properties(value)
    if isinstance(value, VirtualRule) and isinstance(wanted, VirtualRule):
        return _properties(wanted) <= _properties(value)
    return _subject(wanted) is not None and _subject(value) == _subject(wanted)


def _unambiguous(layout: Layout, found: list[_Item]) -> list[_Item]:
    if len({item.value for item in found}) > 1:
        positions = ", ".join(layout.position(item.entry.line.span) for item in found)
        raise EditError(f"several entries begin like that ({positions}): give the whole entry")
    return found


def _refuse_near_miss(layout: Layout, items: Sequence[_Item], wanted: _Item) -> None:
    """Refuse the removal of something that would in effect stay."""
    text = " ".join(wanted.words)
    subject = _subject(wanted.value)
    similar = [item for item in items if _is_about_same(item.value, wanted.value)]
    for item in items:
        line = item.entry.line
        if item in similar:
            where = layout.position(line.span)
            remedy = f"name only `{subject}`" if subject and len(similar) == 1 else "give the whole entry"
            raise EditError(f"{where}: the entry is `{line.raw}`, and not `{text}`: {remedy}")
        if _covers(item.value, wanted.value):
            where = layout.position(line.span)
            raise EditError(f"{where}: {text} is a part of `{line.raw}`: unset that entry, and add the rest")
    is_name = isinstance(wanted.value, str | TrackedName)
    if is_name and (meant := misspelling_of(wanted.words[0], (item.words[0] for item in items))):
        raise UnknownTarget(f"the list has no `{wanted.words[0]}`: did you mean `{meant}`?")


def _covers(value: object, wanted: object) -> bool:
    if isinstance(value, GroupMember) and isinstance(wanted, GroupMember) and wanted.port in (0, value.port):
        value, wanted = value.addresses, wanted.addresses
    if not isinstance(value, AddressRange) or not isinstance(wanted, AddressRange):
        return False
    return wanted.first in value and wanted.last in value


def _remove(
    layout: Layout, target: _Target, items: Sequence[_Item], removed: Sequence[_Item]
) -> list[Splice]:
    """Remove items, and a block without a name that this leaves without entries."""
    gone = set(map(id, removed))
    kept: dict[Entry, list[str]] = {}
    for item in items:
        if id(item) not in gone:
            kept.setdefault(item.entry, []).extend(item.words)
    touched = dict.fromkeys(item.entry for item in removed)
    splices: list[Splice] = []
    for block in target.entries:
        entries = [entry for entry in block.children if entry in touched]
        line_splices = list(_shorten(layout, entries, kept))
        is_emptied = entries and not any(entry in kept for entry in block.children)
        if is_emptied and not takes_name(target.keyword) and _has_only_entries(layout, block):
            splices.append(_remove_block(layout, target.scope, block))
        else:
            splices += line_splices
    return splices


def _shorten(layout: Layout, entries: Sequence[Entry], kept: dict[Entry, list[str]]) -> Iterator[Splice]:
    for entry in entries:
        if entry in kept:  # further names are on its line
            layout.require_editable_line(entry.line)
            document = layout.document(entry.file)
            text = words_of(*kept[entry])
            yield Splice(entry.file, document.start_of(entry.line), document.end_of(entry.line), text)
        else:
            yield layout.remove(entry)


def _has_only_entries(layout: Layout, block: Entry) -> bool:
    """Tell whether a block has nothing that could give entries to another node, or at another time."""
    return layout.is_editable(block) and not DYNAMIC.search(layout.document(block.file).text_of(block))


def _remove_block(layout: Layout, scope: Scope, block: Entry) -> Splice:
    """Remove an emptied list. Its lines of comments stay, such as entries that are commented out."""
    splice = _remove_from(layout, scope, block)
    document = layout.document(block.file)
    comments = "".join(COMMENT_LINE.findall(document.text_of(block)))
    has_whole_lines = not document.line_prefix(splice.start) and not document.line_prefix(splice.end)
    return splice._replace(text=comments) if has_whole_lines else splice


def _remove_from(layout: Layout, scope: Scope, entry: Entry) -> Splice:
    return scope.remove_from_side(layout, entry) if entry.parent in scope.side else layout.remove(entry)


# Replacing


def replace_entries(layout: Layout, scope: Scope, path: str, value: Request) -> list[Splice]:
    """Make a list in braces have exactly these entries. Those that it has already keep their lines."""
    target = _target(layout, scope, path)
    items = target.items()
    wanted = target.requested(layout, value)
    values = {item.value for item in wanted}
    removed = [item for item in items if item.value not in values]
    lacking = _lacking(items, wanted)
    if not lacking or not removed:
        return [*_remove(layout, target, items, removed), *_append(layout, target, lacking)]
    # The new entries take the place of a line that goes, so that its block stays.
    place = removed[-1].entry
    layout.require_editable_line(place.line)
    staying = [item for item in items if item.entry is place and item.value in values]
    others = [item for item in removed if item.entry is not place]
    document = layout.document(place.file)
    lines = [words_of(*item.words) for item in (*staying, *lacking)]
    return [*_remove(layout, target, items, others), document.replace(place.line, lines)]


def refuse_dropping_entries(layout: Layout, scope: Scope, path: str, value: Request) -> None:
    """Raise EditError if `set` with this value would remove entries of a list in braces."""
    keyword = declarations(scope.grammar, path.split("/"))[-1]
    if isinstance(keyword.kind, Lines):
        target = _target(layout, scope, path)
        values = {item.value for item in target.requested(layout, value)}
        if dropped := [item for item in target.items() if item.value not in values]:
            raise EditError(
                f"{layout.position(dropped[0].entry.line.span)}: `{keyword.name}` is a list with other "
                "entries: use `add` for a new entry, and `unset` with the entry for an old one"
            )
