"""The origin of each setting of a service, for `keepalive-ctl config explain`. Pure.

A setting is written in its block, inherited from an enclosing block, a default, or derived from others. While
the files are parsed, `SettingSources` records which line set which field. `explained` combines that record
with the finished model.

A `Draft` is a block while it is being parsed. A `Keyword` is the declaration of a keyword: `into` names the
field that it sets, and its `kind` is a `Block` if it opens an inner block.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from keepalive_py.config.blocks.check import CheckConfig
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.model import RealServer, VirtualServer
from keepalive_py.config.schema.declarations import Draft, Keyword, keywords_of
from keepalive_py.config.schema.value_types import Block
from keepalive_py.config.tools.diff import service_title, shown

__all__ = ["Setting", "SettingSources", "explained"]


@dataclass(slots=True)
class SettingSources:
    """The record of which line set which field. `config.build.load` fills it by calling `note`.

    `blocks` maps the position of a block's first line to the positions of its written fields, by field name.
    """

    blocks: dict[Span, dict[str, Span]] = field(default_factory=dict)

    def note(self, draft: Draft) -> None:
        """Record a draft and the drafts in it. Call this before the block is built, because building removes
        the inner drafts and fills in defaults."""
        if draft.where is not None:
            self.blocks[draft.where] = dict(draft.written)
        for name in ("real_servers", "backup_servers", "dns_pools", "checks"):
            for inner in draft.values.get(name, ()):
                if isinstance(inner, Draft):
                    self.note(inner)

    def of(self, where: Span | None) -> dict[str, Span]:
        return self.blocks.get(where, {}) if where is not None else {}


@dataclass(frozen=True, slots=True)
class Setting:
    """One effective value, and its origin."""

    block: tuple[str, ...]  # the blocks that it belongs to, from the outside in
    keyword: str
    value: str
    origin: str  # "written", "inherited", "default", or "derived" from other settings
    where: Span | None = None  # the line that sets it
    giver: str = ""  # the block that it is inherited from


class Scope(NamedTuple):
    """A block in which a setting may be written."""

    block_name: str
    positions: dict[str, Span]  # of the written fields, by name


def explained(vs: VirtualServer, written: SettingSources) -> Iterator[Setting]:
    """List the settings of the service, its real servers and their checks."""
    service = Scope("virtual_server", written.of(vs.where))
    name = (service_title(vs),)
    yield from _settings(vs, name, [service])
    yield from _sorry_server(vs, name, service)
    for rs in vs.real_servers:
        yield from _server(rs, name, service, written)


def _sorry_server(vs: VirtualServer, name: tuple[str, ...], service: Scope) -> Iterator[Setting]:
    sorry = vs.sorry_server
    if sorry is None:
        return
    for keyword, written_as, value in (
        ("sorry_server", "sorry_endpoint", sorry.endpoint),
        ("sorry_server_inhibit", "sorry_inhibit", sorry.inhibit),
        ("sorry_server_lvs_method", "sorry_method", sorry.forwarding),
    ):
        line = service.positions.get(written_as)
        yield Setting(name, keyword, shown(value), "written" if line else "derived", line)


def _urls(check: CheckConfig, outer: tuple[str, ...]) -> Iterator[Setting]:
    """List the settings of each `url`. These keep no positions, so they get that of the check."""
    for number, url in enumerate(getattr(check, "urls", ()), 1):
        for setting in _settings(url, (*outer, f"url {number}"), [Scope("url", {})]):
            is_written = setting.origin == "derived"
            yield dataclasses.replace(setting, origin="written", where=check.where) if is_written else setting


def _server(
    rs: RealServer, outer: tuple[str, ...], service: Scope, written: SettingSources
) -> Iterator[Setting]:
    server = Scope(rs.block_name, written.of(rs.where))
    name = (*outer, f"{rs.block_name} {rs.label}")
    yield from _settings(rs, name, [server, service])
    for check in rs.checks:
        check_scope = Scope(check.KIND, written.of(check.where))
        yield from _settings(check, (*name, check.KIND), [check_scope, server, service])
        yield from _urls(check, (*name, check.KIND))


def _settings(block: Any, name: tuple[str, ...], scopes: Sequence[Scope]) -> Iterator[Setting]:
    remaining = {member.name for member in dataclasses.fields(block)}
    for keyword in keywords_of(type(block)):
        if keyword.into in remaining and not isinstance(keyword.kind, Block):
            remaining.remove(keyword.into)  # of several keywords for one field, only the first is listed
            yield _setting(block, keyword, name, scopes)


def _setting(block: Any, keyword: Keyword, name: tuple[str, ...], scopes: Sequence[Scope]) -> Setting:
    """Find the origin of one value. `scopes` are the block itself and then its enclosing blocks, from the
    inside out."""
    value = getattr(block, keyword.into)
    text = shown(value)
    innermost, *enclosing = scopes
    if keyword.into in innermost.positions:
        return Setting(name, keyword.name, text, "written", innermost.positions[keyword.into])
    if keyword.inherit:
        for block_name, positions in enclosing:
            if keyword.into in positions:
                return Setting(name, keyword.name, text, "inherited", positions[keyword.into], block_name)
    if value == _default(type(block), keyword):
        return Setting(name, keyword.name, text, "default")
    return Setting(name, keyword.name, text, "derived")


def _default(block: type, keyword: Keyword) -> Any:
    """Return the default of a keyword. A check's class can override it in `DEFAULTS`; the nearest wins."""
    if issubclass(block, CheckConfig):
        for owner in block.__mro__:
            own = vars(owner).get("DEFAULTS", {})
            if keyword.into in own:
                return own[keyword.into]
    return keyword.default
