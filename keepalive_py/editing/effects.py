"""Find the lines that keep a setting from taking effect, for the findings of `set` and `unset`.

| the setting | what takes precedence |
|---|---|
| of a service, server or check | the same setting in a block within it |
| of `global_defs` | the setting of an instance, service or check for which it is the default |
| the `weight` of a `vrrp_script` or the like | a weight in a list that tracks it |
| any | a later line of its block with another name for the setting, or with its opposite |
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from keepalive_py.config.blocks.vrrp.common import DEFINITIONS
from keepalive_py.config.keywords.clients import NAMES as CLIENT_KEYWORDS
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import NetworkCheckConfig, RealServer
from keepalive_py.config.schema.declarations import Keyword, keywords_of
from keepalive_py.config.schema.registry import Grammar
from keepalive_py.config.schema.value_types import Block
from keepalive_py.editing.errors import EditError
from keepalive_py.editing.findings import note, warning
from keepalive_py.editing.keyword_paths import declarations, descend, find_entries
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.scopes import Scope, select_scopes, top_grammar
from keepalive_py.editing.server_index import value_of

__all__ = ["lines_that_remain", "lines_with_precedence"]

# The fields that a block gets from the blocks around it.
INHERITED: Final = {
    "virtualhost",
    *(
        keyword.into
        for block in (RealServer, NetworkCheckConfig)
        for keyword in keywords_of(block)
        if keyword.inherit
    ),
}
OPPOSITES: Final = ({"preempt", "nopreempt"}, {"accept", "no_accept"})
# The defaults in `global_defs` whose declarations do not lead to the keywords that they are for.
GLOBAL_DEFAULTS: Final = {
    "checker_log_all_failures": "log_all_failures",
    "script_user": "user",
    "smtp_alert": "smtp_alert",
}
# By the block that defines something: the list that tracks it.
TRACKED_BY: Final = {block: tracking for tracking, (block, _) in DEFINITIONS.items()}


def lines_with_precedence(
    layout: Layout, path: str, service: str | None, server: str | None
) -> Iterator[Diagnostic]:
    """Yield a warning if the line at `path` has no effect, or not everywhere."""
    overriding: list[Entry] = []
    for scope, keyword, written in _settings_at(layout, path, service, server):
        if not written:
            continue
        value = value_of(keyword.kind, written[-1])
        rivals = [*_later_lines(scope, keyword, written[-1]), *_inner_lines(layout, scope, keyword)]
        overriding += [
            entry for entry, other in rivals if other is None or value_of(other.kind, entry) != value
        ]
        where = layout.place(written[-1].line.span)
        if keyword.name == "auth_pass" and not any(
            block.named("auth_type") for block in scope.main + scope.side
        ):
            advice = f"set `{path.rpartition('/')[0]}/auth_type` to PASS, on all nodes"
            yield warning("no-effect", "`auth_pass` has no effect without `auth_type`", where, advice)
        if keyword.no_effect_reason:
            yield warning("no-effect", f"`{keyword.name}` has no effect: {keyword.no_effect_reason}", where)
    if overriding:
        summary = f"{_describe(overriding)} overrides the `{path.rpartition('/')[2]}` that you have set"
        yield warning("overridden", summary, layout.place(overriding[0].line.span), *_advice(overriding))


def lines_that_remain(
    layout: Layout, path: str, service: str | None, server: str | None
) -> Iterator[Diagnostic]:
    """After `unset`, yield a note if inner blocks still have the setting."""
    remaining = [
        entry
        for scope, keyword, written in _settings_at(layout, path, service, server)
        if not written
        for entry, _ in _inner_lines(layout, scope, keyword)
    ]
    if remaining:
        summary = f"{_describe(remaining)} stays, because it is in another block"
        yield note("still-set", summary, layout.place(remaining[0].line.span), *_advice(remaining))


def _describe(entries: list[Entry]) -> str:
    first = entries[0]
    assert first.parent is not None
    return f"`{first.line.raw}` in `{first.parent.line.raw}`"


def _advice(entries: list[Entry]) -> Iterator[str]:
    if len(entries) > 1:
        yield f"there are {len(entries)} such lines"
    yield "set or unset it there"


def _settings_at(
    layout: Layout, path: str, service: str | None, server: str | None
) -> Iterator[tuple[Scope, Keyword, list[Entry]]]:
    """Yield each block at the end of a path, with the last keyword and its lines."""
    steps = path.split("/")
    with contextlib.suppress(EditError):  # a later operation has removed the block
        for scope in select_scopes(layout, service, server):
            keywords = declarations(scope.grammar, steps)
            inner, missing = descend(layout, scope, steps, keywords)
            if not missing and not keywords[-1].repeated and not isinstance(keywords[-1].kind, Block):
                yield inner, keywords[-1], find_entries(layout, inner, keywords[-1], steps[-1]).both


def _later_lines(scope: Scope, keyword: Keyword, written: Entry) -> Iterator[tuple[Entry, Keyword | None]]:
    entries = [entry for block in (*scope.main, *scope.side) for entry in block.children]
    for entry in entries[entries.index(written) + 1 :]:
        other = scope.grammar.find(entry.keyword)
        if other is not None and other.into == keyword.into:
            yield entry, other
        elif {entry.keyword, keyword.name} in OPPOSITES:
            yield entry, None


def _inner_lines(layout: Layout, scope: Scope, keyword: Keyword) -> Iterator[tuple[Entry, Keyword | None]]:
    """Yield the lines for which the keyword is only a default, with their keywords if they have one."""
    tops = (layout.main, layout.side)
    if scope.grammar.title == "global_defs":
        for entry, other in _settings_in(list(tops), top_grammar(), without="global_defs"):
            if _is_default_for(keyword, other):
                yield entry, other
    elif keyword.name == "weight" and scope.grammar.title in TRACKED_BY:
        name = scope.first.line.text(1)
        for block in (each for top in tops for each in top.named("vrrp_instance", "vrrp_sync_group")):
            lines = (line for each in block.named(TRACKED_BY[scope.grammar.title]) for line in each.children)
            yield from ((line, None) for line in lines if line.line.texts[:2] == [name, "weight"])
    elif keyword.into in INHERITED and scope.parent is not None and scope.grammar.title != "vrrp_script":
        blocks = [*scope.main, *scope.side, *scope.shared]
        for entry, other in _settings_in(blocks, scope.grammar):
            if other.into == keyword.into and entry.parent not in blocks:
                yield entry, other


def _is_default_for(default: Keyword, keyword: Keyword) -> bool:
    if (
        default.name in keyword.default_text.replace(";", " ").split()
        or GLOBAL_DEFAULTS.get(default.name) == keyword.name
    ):
        return True
    return default.name == keyword.name and (
        "global_defs" in keyword.default_text or default.into in CLIENT_KEYWORDS
    )


def _settings_in(blocks: list[Entry], grammar: Grammar, without: str = "") -> Iterator[tuple[Entry, Keyword]]:
    """Yield the settings in blocks of this grammar at any depth, except in the block `without`."""
    for entry in (child for block in blocks for child in block.children):
        keyword = grammar.find(entry.keyword)
        if keyword is None or keyword.name == without:
            continue
        if isinstance(keyword.kind, Block):
            yield from _settings_in([entry], grammar.inner(keyword))
        else:
            yield entry, keyword
