"""The operations `config set` and `config unset`.

A path such as `HTTP_GET/url/path` names a keyword in an inner block. Its parts are called steps. A step for a
block may add the block's name or number: `vrrp_instance web`, `url 2`.

An operation follows the path through the blocks that exist (`descend`), and then returns splices that change
the line, remove it, or insert it with the missing blocks around it. Keywords that keepalived does not know
(extensions) go into the side file, keepalive_py.conf, so that keepalived can still read the main file.

| type | meaning |
|---|---|
| `Node`, `Layout` | the files as one node reads them, and their lines as trees of entries |
| `Entry` | a line that is written in a file; for a block, with its `children` |
| `Keyword` | the grammar's declaration of a keyword. Its `kind` parses the value, or is a `Block` |
| `Scope` | one block, with the entries that open it in the `main` file and in the `side` file |
| `Splice` | the replacement of a range of a file's text |

The `shared` entries of a scope are side blocks that extend another service too. A value `is_off` if it asks
for a flag or a block to be absent. `descend` returns the innermost existing block of a path, and the keywords
of the blocks that are missing below it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.suggestions import OBSOLETE
from keepalive_py.config.schema.declarations import Keyword
from keepalive_py.config.schema.registry import Grammar
from keepalive_py.config.schema.value_types import Block, Ignored, Lines
from keepalive_py.editing import lists
from keepalive_py.editing.document import NewLine, Splice, nested
from keepalive_py.editing.effects import lines_that_remain, lines_with_precedence
from keepalive_py.editing.errors import EditError, UnknownTarget
from keepalive_py.editing.keyword_paths import (
    declarations,
    descend,
    find_entries,
    refuse_creating_named_block,
    refuse_misspelt_name,
)
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.placement import extension_error, insert
from keepalive_py.editing.scopes import Scope, declaration, select_scopes
from keepalive_py.editing.session import Node
from keepalive_py.editing.values import Arguments, Request, is_default, is_off, lines_for

__all__ = [
    "Settings",
    "overridden_by",
    "require_settings",
    "set_in",
    "set_keyword",
    "unset_keyword",
    "watch_effect",
]

Settings = Mapping[str, Request]

FULLNAT: Final = ("FNAT", "FULLNAT")


def set_keyword(node: Node, path: str, value: Request, service: str | None, server: str | None) -> None:
    layout = node.layout
    scopes = select_scopes(layout, service, server)
    for scope in scopes:
        # Whoever names one entry rarely means to remove all others.
        if isinstance(value, str | Arguments):
            lists.refuse_dropping_entries(layout, scope, path, value)
    node.apply(set_in(layout, scopes, path, value))
    watch_effect(node, path, service, server)


def watch_effect(node: Node, path: str, service: str | None, server: str | None) -> None:
    """Have the findings say if another line keeps the one at `path` from taking effect."""
    node.remarks.append(lambda layout: lines_with_precedence(layout, path, service, server))


def unset_keyword(
    node: Node, path: str, service: str | None, server: str | None, entry: Request | None = None
) -> None:
    """Remove a keyword or block, or only one `entry` of a list."""
    layout = node.layout
    splices = []
    for scope in select_scopes(layout, service, server):
        inner_path, value = path, entry
        if entry is not None:
            inner_path, value = lists.split_name(scope.grammar, path, entry)
        if value is not None:
            removals = lists.remove_entries(layout, scope, inner_path, value)
            if not removals:
                node.remarks.append(partial(lists.in_other_lists, path=inner_path, value=value))
            splices += removals
        elif (unknown := _unknown_lines(layout, scope, path)) is not None:
            splices += map(layout.remove, unknown)
        else:
            splices += _unset(layout, scope, inner_path)
    node.apply(splices)
    if entry is None:
        node.remarks.append(lambda layout: lines_that_remain(layout, path, service, server))


def _unknown_lines(layout: Layout, scope: Scope, path: str) -> list[Entry] | None:
    """Return the lines of a keyword that its block does not accept, such as the obsolete `nat_mask`.

    Return None if it is accepted, or if nothing shows that it is more than a typo of the request.
    """
    *steps, name = path.split("/")
    keywords = declarations(scope.grammar, steps)
    if not all(isinstance(keyword.kind, Block) for keyword in keywords):
        return None
    grammar = scope.grammar
    for keyword in keywords:
        grammar = grammar.inner(keyword)
    if grammar.find(name.strip().partition(" ")[0]) is not None:
        return None
    inner, missing = descend(layout, scope, [*steps, name], [*keywords, Keyword(name, Ignored())])
    lines = [] if missing else [entry for block in (*inner.main, *inner.side) for entry in block.named(name)]
    lines = [entry for entry in lines if not entry.is_block]
    return lines if lines or name in OBSOLETE else None


def set_in(layout: Layout, scopes: Iterable[Scope], path: str, value: Request) -> list[Splice]:
    return [splice for scope in scopes for splice in _set(layout, scope, path, value)]


def overridden_by(layout: Layout, scope: Scope, settings: Settings) -> set[Entry]:
    """Return the lines of the block `scope` that `settings` would replace or remove in a copy of the
    block.
    """
    # The copy gets the shared parts as its own, so treat them as ordinary parts of the side file.
    whole = Scope(scope.grammar, scope.parent, scope.main, [*scope.side, *scope.shared])
    overridden: set[Entry] = set()
    for path, value in settings.items():
        steps = path.split("/")
        keywords = declarations(scope.grammar, steps)
        try:
            inner, missing_blocks = descend(layout, whole, steps, keywords)
        except UnknownTarget:  # an earlier setting may create the block
            continue
        if not missing_blocks:
            for entry in find_entries(layout, inner, keywords[-1], steps[-1]).both:
                overridden.add(entry)
                if is_off(keywords[-1], value):
                    overridden.update(entry.descendants())
    return overridden


def require_settings(layout: Layout, scope: Scope, settings: Settings) -> None:
    """Raise EditError unless an existing block already has these settings.

    A request to add a block that exists succeeds only if it would change nothing. But a block that has no
    part in the side file may lack what belongs there: an earlier run may have been killed between the files.
    """
    may_lack_side_part = bool(scope.main and scope.side_head and not scope.side and not scope.shared)
    for path, value in settings.items():
        needed_splices = _set(layout, scope, path, value)
        if any(splice.file != layout.side.file or not may_lack_side_part for splice in needed_splices):
            where = layout.position(scope.first.line.span)
            raise EditError(
                f"{where}: `{scope.first.line.raw}` exists with another `{path}`: set that instead"
            )


def _unset(layout: Layout, scope: Scope, path: str) -> list[Splice]:
    steps = path.split("/")
    keywords = declarations(scope.grammar, steps)
    scope, missing_blocks = descend(layout, scope, steps, keywords)
    if missing_blocks:
        return []
    main, side = find_entries(layout, scope, keywords[-1], steps[-1])
    if not main and not side:
        refuse_misspelt_name(layout, scope, keywords[-1], steps[-1])
    return [*map(layout.remove, main), *(scope.remove_from_side(layout, entry) for entry in side)]


def _set(layout: Layout, scope: Scope, path: str, value: Request) -> list[Splice]:
    """Return the splices that give the keyword at `path` this value; none if it has the value already."""
    steps = path.split("/")
    keywords = declarations(scope.grammar, steps)
    keyword = keywords[-1]
    if is_off(keyword, value):
        return _unset(layout, scope, path)
    if isinstance(keyword.kind, Lines):
        return lists.replace_entries(layout, scope, path, value)
    try:
        lines = lines_for(keyword, value, layout.defined)  # refuses a value that would be read as a variable
    except EditError:
        if is_default(keyword, value):  # no line can say it, as for `persistence_timeout 0`
            return _unset(layout, scope, path)
        raise
    if successor := _successor(scope.grammar, keywords):
        return _set(layout, scope, "/".join([*steps[:-1], successor]), value)
    scope, missing_blocks = descend(layout, scope, steps, keywords)
    if not missing_blocks and (existing := find_entries(layout, scope, keyword, steps[-1]).both):
        return (
            [] if isinstance(keyword.kind, Block) else list(_change(layout, scope, keyword, lines, existing))
        )
    new_lines = [NewLine(line.raw) for line in lines]
    if isinstance(keyword.kind, Block):
        refuse_creating_named_block(layout, scope, keyword, steps[-1])
        new_lines = nested(keyword.name, [])
    new_keywords = [*missing_blocks, keyword]
    if scope.main and all(declared.since != "ours" for declared in new_keywords):
        _refuse_fullnat_in_main(layout, scope.first, keyword, lines[0])
    return [insert(layout, scope, new_keywords, new_lines)]


def _successor(grammar: Grammar, keywords: Sequence[Keyword]) -> str | None:
    """Return the present name of the last keyword of a path, if it is deprecated and has one."""
    for keyword in keywords[:-1]:
        grammar = grammar.inner(keyword)
    return keywords[-1].deprecated if grammar.find(keywords[-1].deprecated) else None


def _change(
    layout: Layout, scope: Scope, keyword: Keyword, lines: Sequence[LogicalLine], entries: Sequence[Entry]
) -> Iterator[Splice]:
    """Give the first of the existing `entries` the values of `lines`, and remove the others."""
    if not keyword.repeated:
        # For `lb_kind` only the last entry counts: FNAT in the side file overrides the main file's method.
        effective = entries[-1:] if keyword.name == "lb_kind" else entries
        if all(lists.has_value(keyword, entry, lines[0]) for entry in effective):
            return
    for entry, line in zip(entries, lines, strict=False):
        if not keyword.repeated or not lists.has_value(keyword, entry, line):
            layout.require_editable_line(entry.line)
            if entry.parent in scope.main:
                _refuse_fullnat_in_main(layout, entry, keyword, line)
            yield _with_value(layout, scope.grammar, entry, keyword, line)
    yield from map(layout.remove, entries[len(lines) :])
    if further := lines[len(entries) :]:
        layout.require_editable_line(entries[-1].line)
        yield layout.insert_after(entries[-1], [NewLine(line.raw) for line in further])


def _with_value(
    layout: Layout, grammar: Grammar, entry: Entry, keyword: Keyword, line: LogicalLine
) -> Splice:
    """Return the splice that replaces a line's value.

    It keeps the name of the keyword unless that is deprecated, the blanks after it, and a comment.
    """
    document = layout.document(entry.file)
    old_words = entry.line.words
    end = document.end_of(entry.line)
    value = line.raw.removeprefix(keyword.name)
    start = document.start_of(entry.line)
    has_deprecated_name = declaration(grammar, entry.keyword).name != keyword.name
    if has_deprecated_name:
        text = line.raw
    elif len(old_words) > 1 and value:  # replace from the start of the old value
        start += old_words[1].span.column - old_words[0].span.column
        text = value.lstrip()
    else:  # the old or the new line has no value: replace from the end of the keyword
        start += old_words[0].span.end_column - old_words[0].span.column
        text = value
    # The old value contained a `#` or `!`, which began a comment. Keep that comment apart from the new value.
    if entry.line.cut_text:
        text += " "
    return Splice(entry.file, start, end, text)


def _refuse_fullnat_in_main(layout: Layout, near: Entry, keyword: Keyword, line: LogicalLine) -> None:
    """Refuse to write FULLNAT, which keepalived does not know, into the main file."""
    if keyword.into == "forwarding" and line.text(1) in FULLNAT and not layout.extensions_in_main:
        raise extension_error(layout, near, line.raw)
