"""The operation `config add`: an entry of a list, or a block such as a `vrrp_script` or a `vrrp_instance`.

A new block is empty, or with `like` a copy of another one. Its settings are applied afterwards, as by
`config set`. Adding a block that exists with the same settings changes nothing.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.schema.value_types import Block
from keepalive_py.editing import lists
from keepalive_py.editing.copies import copy_of
from keepalive_py.editing.document import NewLine, nested
from keepalive_py.editing.errors import EditError, UnknownTarget
from keepalive_py.editing.findings import note, warning
from keepalive_py.editing.inherited import adopt
from keepalive_py.editing.keyword_paths import declarations, descend, find_entries, takes_name
from keepalive_py.editing.keywords import Settings, set_in, unset_keyword, watch_effect
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.mentions import Renaming
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.placement import insert
from keepalive_py.editing.pools import canonical
from keepalive_py.editing.scopes import Scope, select_scopes
from keepalive_py.editing.session import Node
from keepalive_py.editing.values import Request

__all__ = ["add"]

# What the master of an instance owns. With a copy of these, two masters would fight over them.
OWNED_LISTS: Final = ("virtual_ipaddress", "virtual_ipaddress_excluded", "virtual_routes", "virtual_rules")
NO_RENAMING: Final = Renaming((), address=None, old_port=0, new_port=0)


def add(
    node: Node,
    path: str,
    value: Request | None,
    like: str | None,
    settings: Settings,
    service: str | None,
    server: str | None,
) -> None:
    layout = node.layout
    scopes = select_scopes(layout, service, server)
    if value is not None:
        path, value = lists.split_name(scopes[0].grammar, path, value)
    keyword = declarations(scopes[0].grammar, path.split("/"))[-1]
    if isinstance(keyword.kind, Block):
        if value is not None:
            raise EditError(f"`{keyword.name}` is a block: give its keywords with --set, or `settings`")
        adopt(node, path, service, server)
        for index in range(len(scopes)):
            _NewBlock(node, path, service, server, index).add(like, settings)
    elif like is not None or settings:
        raise EditError(f"`{keyword.name}` is no block, so it has no settings, and cannot be like another")
    else:
        entries = True if value is None else value
        node.apply([splice for scope in scopes for splice in lists.add_entries(layout, scope, path, entries)])


class _NewBlock:
    """The block at `path` in one of the selected scopes. That scope is looked up again after each change."""

    def __init__(self, node: Node, path: str, service: str | None, server: str | None, index: int) -> None:
        self._node = node
        self._steps = path.split("/")
        self._selection = service, server
        self._index = index
        self._keywords = declarations(self._scope.grammar, self._steps)
        self._keyword = self._keywords[-1]

    @property
    def _scope(self) -> Scope:
        return select_scopes(self._node.layout, *self._selection)[self._index]

    def _path(self, selector: object) -> str:
        return "/".join([*self._steps[:-1], f"{self._keyword.name} {selector}"])

    def _blocks(self, step: str) -> list[Entry]:
        layout = self._node.layout
        scope, missing = descend(layout, self._scope, self._steps, self._keywords)
        return [] if missing else find_entries(layout, scope, self._keyword, step).both

    def add(self, like: str | None, settings: Settings) -> None:
        step = self._steps[-1]
        head = lists.head_of(self._node.layout, self._keyword, step)
        existing = self._blocks(step)
        if like is not None and not takes_name(self._keyword):
            raise EditError(
                f"only a block with a name can be like another, and `{self._keyword.name}` has none"
            )
        if takes_name(self._keyword) or not self._keyword.repeated:
            path = "/".join(self._steps)
            if existing:
                self._require_settings(existing[0], path, settings)
                if like is not None:
                    self._compare_with_original(existing[0], like, settings)
                return
        else:  # only their settings tell such blocks apart
            if len(step.split()) > 1:
                raise EditError(f"a new `{self._keyword.name}` gets the next number: leave the number out")
            paths = (self._path(number) for number in range(1, len(existing) + 1))
            if any(not self._differing(other, settings) for other in paths):
                return
            path = self._path(len(existing) + 1)
        if like is None:
            self._insert_empty(head)
        else:
            self._insert_copy(head, like, path, settings)
        for inner, value in settings.items():
            self._node.apply(set_in(self._node.layout, [self._scope], f"{path}/{inner}", value))
            watch_effect(self._node, f"{path}/{inner}", *self._selection)

    def _differing(self, path: str, settings: Settings) -> list[str]:
        layout = self._node.layout
        return [
            inner
            for inner, value in settings.items()
            if set_in(layout, [self._scope], f"{path}/{inner}", value)
        ]

    def _require_settings(self, block: Entry, path: str, settings: Settings) -> None:
        if differing := self._differing(path, settings):
            where = self._node.layout.position(block.line.span)
            raise EditError(
                f"{where}: `{block.line.raw}` exists with another `{differing[0]}`: set that instead"
            )

    def _originals(self, like: str) -> list[Entry]:
        name = like.removeprefix(f"{self._keyword.name} ")
        return self._blocks(f"{self._keyword.name} {name}") if name.strip() else []

    def _compare_with_original(self, block: Entry, like: str, settings: Settings) -> None:
        """Have the findings say if a block that exists is not what a copy would be."""
        own = {*OWNED_LISTS, *(re.split("[/ ]", path)[0] for path in settings)}

        def lines(entry: Entry) -> set[tuple[str, str]]:
            return {(line.keyword, canonical(line)) for line in entry.children if line.keyword not in own}

        summary = f"`{block.line.raw}` exists already, and there is no `{like}` to compare it with"
        advice = "check the name after --like"
        if originals := self._originals(like):
            differing = sorted({keyword for keyword, _ in lines(block) ^ lines(originals[0])})
            if not differing:
                return
            summary = f"`{block.line.raw}` exists already, and differs from {like} in {', '.join(differing)}"
            advice = "set these, or unset the block and add it again"
        finding = warning("not-copied", summary, self._node.layout.place(block.line.span), advice)
        self._node.remarks.append(lambda _: [finding])

    def _insert_empty(self, head: str) -> None:
        layout = self._node.layout
        scope, missing = descend(layout, self._scope, self._steps, self._keywords)
        self._node.apply([insert(layout, scope, [*missing, self._keyword], nested(head, []))])

    def _insert_copy(self, head: str, like: str, path: str, settings: Settings) -> None:
        layout = self._node.layout
        name = like.removeprefix(f"{self._keyword.name} ")
        originals = self._originals(like)
        if not originals:
            raise UnknownTarget(f"{layout.main.file} has no {self._keyword.name} `{name}` to copy")
        original = originals[0]
        text = copy_of(layout, original, head.partition(" ")[2], {}, NO_RENAMING, ())
        is_instance = self._keyword.name == "vrrp_instance"
        owned = [name for name in OWNED_LISTS if is_instance and original.named(name)]
        if (
            "virtual_ipaddress" in owned
            and not {"virtual_ipaddress", "no_virtual_ipaddress"} & settings.keys()
        ):
            raise EditError(
                "the copy needs an address of its own: give `virtual_ipaddress` with --set, or `settings`"
            )
        for block in original.named(*owned):
            if block.file != original.file:
                raise EditError(
                    f"{layout.position(block.line.span)}: `{block.keyword}` must differ in the copy, but is "
                    "in an included file: copy the block by hand, or add it without --like"
                )
        self._node.apply([layout.insert_after(original, [NewLine(text)])])
        for keyword in owned:
            # A list that is set keeps its place, unless its entries cannot be replaced one by one.
            if keyword not in settings or not self._is_plain(self._steps[-1], keyword):
                unset_keyword(self._node, f"{path}/{keyword}", *self._selection)
        if is_instance:
            left_out = [keyword for keyword in owned if keyword not in settings]
            new = self._steps[-1].split()[1]
            self._node.remarks.append(lambda final: _remarks_on_copy(final, new, name, left_out))

    def _is_plain(self, step: str, keyword: str) -> bool:
        layout = self._node.layout
        blocks = self._blocks(step)[0].named(keyword)
        texts = (layout.document(block.file).text_of(block) for block in blocks if layout.is_editable(block))
        return not any(lists.DYNAMIC.search(text) for text in texts)


def _remarks_on_copy(layout: Layout, new: str, old: str, left_out: list[str]) -> Iterator[Diagnostic]:
    """Say in which respects the instance `new` is not like `old`, or still too much like it."""
    tops = (layout.main, layout.side)
    instances = {entry.line.text(1): entry for top in tops for entry in top.named("vrrp_instance")}
    if new not in instances:
        return
    where = layout.place(instances[new].line.span)
    if left_out:
        yield note(
            "not-copied", f"{', '.join(left_out)} of {old} is not copied: only one master can have it", where
        )
    for group in (entry for top in tops for entry in top.named("vrrp_sync_group")):
        members = [
            name for block in group.named("group") for line in block.children for name in line.line.texts
        ]
        if old in members and new not in members:
            advice = f"to join it, add {new} to `{group.line.raw}/group`"
            yield note("not-copied", f"{old} is in `{group.line.raw}`, and {new} is not", where, advice)
    original = layout.config.vrrp_instances.get(old)
    lines = () if original is None else original.all_addresses
    addresses = Renaming({line.address for line in lines}, address=None, old_port=0, new_port=0)
    for entry in instances[new].descendants():
        has_name = entry.keyword.startswith("notify") and re.search(rf"\b{re.escape(old)}\b", entry.line.raw)
        if has_name or (entry.keyword != "auth_pass" and addresses.mentions_address(entry.line.raw)):
            summary = f"`{entry.keyword}` of {new} still names {old} or its address"
            yield warning(
                "names-original", summary, layout.place(entry.line.span), "set it, if it should differ"
            )
