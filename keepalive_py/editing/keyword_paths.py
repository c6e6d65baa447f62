"""Follow the path of a keyword, such as `HTTP_GET/url 2/path`, through the blocks of the files.

The parts of a path are *steps*. A step for a block may add the block's name or number. `keywords` resolves a
path with three calls:

1. `declarations` looks each step up in the grammar. It gives a `Keyword`, whose `kind` may be a `Block` of
   further keywords, or `Lines`: a block of values, such as addresses.
2. `descend` enters the blocks: here `HTTP_GET`, and its second `url`.
3. `find_entries` returns the lines for the last step, here `path`. An `Entry` is a line with its `children`.

A `Scope` is one block, with the entries that open it in the `main` file and in the `side` file, which has the
keywords that keepalived does not know. Its `shared` entries are side blocks that extend another service too.

`Layout` has the entries of all files, and formats their positions for messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.schema.declarations import Keyword
from keepalive_py.config.schema.registry import Grammar
from keepalive_py.config.schema.value_types import Block, Lines
from keepalive_py.editing.errors import EditError, UnknownTarget
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.scopes import Scope, declaration

# Blocks that cannot be steps of a path, because they have their own options and commands. Each has its
# remedy.
OWN_OPERATIONS: Final = {
    "virtual_server": "select it as the service, or add or remove the service",
    "real_server": "select it as the server, or add or remove the server",
    "backup_real_server": "select it as the server, or add or remove the server",
}
COUNTER: Final = re.compile(r"\d|(?<![A-Za-z])[A-Za-z](?![A-Za-z])")


class Matches(NamedTuple):
    """The entries that a step selects, in the main file and in the side file."""

    main: list[Entry]
    side: list[Entry]

    @property
    def both(self) -> list[Entry]:
        return [*self.main, *self.side]


def declarations(grammar: Grammar, steps: Sequence[str]) -> list[Keyword]:
    """Return the keyword of each step. A step is a keyword, and for a block also its name or number."""
    keywords: list[Keyword] = []
    for step in steps:
        if keywords:
            if not isinstance(keywords[-1].kind, Block):
                raise EditError(f"`{keywords[-1].name}` has no keywords inside")
            grammar = grammar.inner(keywords[-1])
        name, _, rest = step.strip().partition(" ")
        keyword = declaration(grammar, name)
        if keyword.name in OWN_OPERATIONS:
            raise EditError(f"`{name}` cannot be in the path of a keyword: {OWN_OPERATIONS[keyword.name]}")
        if rest and not isinstance(keyword.kind, Block | Lines):
            raise EditError(f"give the value of `{name}` apart from the keyword")
        _require_selector(keyword, step)
        keywords.append(keyword)
    return keywords


def _require_selector(keyword: Keyword, step: str) -> None:
    """Refuse a step whose words after the keyword cannot select a block."""
    selector = step.split()[1:]
    if not selector and step != step.rstrip() and isinstance(keyword.kind, Block | Lines):
        # An empty variable leaves this, and the step would then select every such block.
        raise EditError(f"the name or number after `{keyword.name}` is empty")
    is_number = len(selector) == 1 and re.fullmatch("0*[1-9][0-9]{0,8}", selector[0])
    if selector and not takes_name(keyword) and not is_number:
        if isinstance(keyword.kind, Lines):
            raise EditError(
                f"give the entry of `{keyword.name}` apart from the path, as an argument of its own"
            )
        raise EditError(f"`{keyword.name}` has no name: only its number can follow, as in `{keyword.name} 2`")


def misspelling_of(name: str, known: Iterable[str]) -> str | None:
    """Return the known name that an unknown one is probably a typo of, rather than something removed before.

    Names that differ only in digits or in a letter that stands alone, as `web1` and `web2` or `VI_A` and
    `VI_B`, do not count.
    """
    return nearest(name, [other for other in known if COUNTER.sub("", other) != COUNTER.sub("", name)])


def is_keyword(grammar: Grammar, entry: Entry, keyword: Keyword) -> bool:
    """Tell whether an entry sets this keyword, also under an alias or a deprecated name."""
    declared = grammar.find(entry.keyword)
    # `deprecated` has the name of the keyword to use instead.
    return declared is not None and keyword.name in (declared.name, declared.deprecated)


def takes_name(keyword: Keyword) -> bool:
    """Tell whether the keyword opens a block with a name, as in `vrrp_instance web {`."""
    return getattr(keyword.kind, "head", None) is not None


def find_entries(layout: Layout, scope: Scope, keyword: Keyword, step: str) -> Matches:
    """Return the entries that a step selects in the main file, and those in the side file.

    Raises EditError if the keyword is set in a side block that also extends a service which is not selected,
    because a change there would affect that service too.
    """
    selector = step.split()[1:]  # the words of the block's name, or its number
    has_name = takes_name(keyword)

    def matching(blocks: list[Entry]) -> list[Entry]:
        entries = []
        for block in blocks:
            entries += [child for child in block.children if is_keyword(scope.grammar, child, keyword)]
        if not has_name:
            return entries
        return [entry for entry in entries if entry.line.texts[1 : len(selector) + 1] == selector]

    _refuse_shared(layout, keyword, matching(scope.shared))
    main = matching(scope.main)
    side = matching(scope.side)
    # At the top level, refuse blocks with wrong braces at any depth: an edit could land in the wrong block.
    if scope.parent is None:
        for entry in (*main, *side):
            layout.require_braces(entry, scope.grammar)
    if selector and not has_name:
        return _select_by_number(main, side, int(selector[0]))
    return Matches(main, side)


def _refuse_shared(layout: Layout, keyword: Keyword, shared: list[Entry]) -> None:
    for entry in shared:
        # In the side file, `protocol` only says which service a block extends.
        if keyword.name != "protocol":
            where = layout.position(entry.line.span)
            raise EditError(
                f"{where}: this block also extends another service: select both, or edit it by hand"
            )


def _select_by_number(main: list[Entry], side: list[Entry], number: int) -> Matches:
    """Select the block with this number. Blocks count from 1, those of the main file first."""
    chosen = [*main, *side][number - 1 : number]  # empty if there is no such block
    return Matches([entry for entry in main if entry in chosen], [entry for entry in side if entry in chosen])


def _inner_scope(layout: Layout, scope: Scope, keyword: Keyword, step: str) -> Scope | None:
    """Return the block that a step selects, or None. Raises EditError if it selects several."""
    assert isinstance(keyword.kind, Block)
    main, side = find_entries(layout, scope, keyword, step)
    entries = [*main, *side]
    if len(entries) > 1 and not keyword.kind.merged:
        positions = ", ".join(layout.position(entry.line.span) for entry in entries)
        choice = f"{keyword.name} 1" if keyword.kind.head is None else entries[0].line.raw
        remedy = f"name one, as in `{choice}`"
        if takes_name(keyword) and len({entry.line.text(1) for entry in entries}) == 1:
            remedy = "the blocks have the same name, so rename or remove one by hand"
        raise EditError(f"`{step}` is ambiguous ({positions}): {remedy}")
    # The side file can add to a top-level block only if repeated blocks are merged, as for `global_defs`.
    # `side_head` is the line that would open the block there, or "" if that is impossible.
    side_head = keyword.name if keyword.kind.merged and scope.parent is None else ""
    return Scope(scope.grammar.inner(keyword), scope, main, side, side_head=side_head) if entries else None


def descend(
    layout: Layout, scope: Scope, steps: Sequence[str], keywords: Sequence[Keyword]
) -> tuple[Scope, Sequence[Keyword]]:
    """Return the innermost block of a path that exists, and the blocks that are missing below it."""
    for index, step in enumerate(steps[:-1]):
        inner = _inner_scope(layout, scope, keywords[index], step)
        if inner is None:
            refuse_creating_named_block(layout, scope, keywords[index], step)
            return scope, keywords[index:-1]
        scope = inner
    return scope, ()


def refuse_creating_named_block(layout: Layout, scope: Scope, keyword: Keyword, step: str) -> None:
    """Refuse to create a missing block that has a name or number: that is more likely a typo."""
    if len(step.split()) > 1 or takes_name(keyword):
        raise UnknownTarget(
            f"{layout.position(scope.first.line.span)}: there is no `{step}` in {scope.grammar.title}"
        )


def refuse_misspelt_name(layout: Layout, scope: Scope, keyword: Keyword, step: str) -> None:
    """For a step that selects nothing, raise UnknownTarget if a block has a similar name."""
    if takes_name(keyword) and len(step.split()) > 1:
        names = [
            entry.line.text(1) or "" for entry in find_entries(layout, scope, keyword, keyword.name).both
        ]
        if meant := misspelling_of(" ".join(step.split()[1:]), names):
            raise UnknownTarget(f"{layout.main.file} has no `{step}`: did you mean `{keyword.name} {meant}`?")
