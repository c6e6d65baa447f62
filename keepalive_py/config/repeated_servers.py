"""An optimization: parse a `real_server` block once, and copy it for other blocks with the same body. Pure.

On a large balancer most `real_server` blocks differ only in the address. The parser reads the first one,
which becomes a *template*. For each further block with the same body it creates only a `RepeatedServer`.
`ServerCopies` later copies the template's finished model, with the new address and position. With 10,000 real
servers that is a quarter of the time.

    step       class            result
    parsing    RepeatedServers  a `Draft` for the first block, a `RepeatedServer` for each further one
    building   ServerCopies     a `RealServer` built from the first `RepeatedServer`, and copies of it

A `Draft` is a block as parsed, before its model is built. `values` has its fields, and `written` their
positions. `title` is the text of its first line, and `head` the parsed address and port on that line.
`context` is data from outside the block, and `in_extension` says that keepalived does not know the block.

Problems are reported as if each block had been parsed. A block with a diagnostic never becomes a template. If
a diagnostic occurs while the model is built, the block is built from a draft of its own.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig
from keepalive_py.config.blocks.real_server import RealServer
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.preprocess.line_reader import LineReader
from keepalive_py.config.schema.declarations import Draft, field_names
from keepalive_py.config.schema.value_types import Script
from keepalive_py.net import Endpoint, family_of, parse_address

__all__ = ["RepeatedServer", "RepeatedServers", "ServerCopies"]

# A body with one of these cannot be a template, because the same text can mean something else in another
# block: references, sequences, conditions, continued lines and includes. A `connect_ip` could equal the
# template's own address, and a copy would then replace it wrongly by the address of the new server.
_CONTEXT_DEPENDENT: Final = re.compile(r"[$~@\\]|include|connect_ip")
# The first line of a block. The groups are the indentation, the address and the port.
_FIRST_LINE: Final = re.compile(
    r"([ \t]{0,99})real_server[ \t]{1,99}([0-9a-fA-F.:]+)[ \t]{1,99}([1-9][0-9]*)[ \t]{0,99}\{[ \t\r]{0,99}"
)
_PORT_GROUP: Final = 3

MAX_TEMPLATES: Final = 1000  # limits the memory if all blocks differ
# Recording templates that never recur wastes time. So after MAX_MISSES blocks in a row without a matching
# template, only every SAMPLE_INTERVAL-th block is recorded, until a template matches again.
MAX_MISSES: Final = 16
SAMPLE_INTERVAL: Final = 61


class RepeatedServer(NamedTuple):
    """A real server with the same body as an earlier one, whose draft is `template`."""

    template: Draft
    head: Endpoint
    title: str
    where: Span

    def draft(self, service: Draft) -> Draft:
        """Return the draft that the parser would have made."""
        draft = _copy_draft(self.template, service, self.where)
        draft.title = self.title
        draft.head = self.head
        context = replace(self.template.context, server=self.head)
        draft.context = context
        for check in draft.values.get("checks", ()):
            check.context = context
        return draft


def _copy_draft(template: Draft, parent: Draft | None, where: Span) -> Draft:
    """Copy a draft to another position. A copy is needed because completing a draft changes it."""
    assert template.where is not None
    line_offset = where.line - template.where.line
    draft = Draft(template.block, template.title, where, template.diagnostics, template.head, parent)
    draft.in_extension = template.in_extension
    draft.context = template.context
    draft.written = {name: _shift_span(span, where, line_offset) for name, span in template.written.items()}
    draft.values = {
        name: [_copy_inner(item, draft, where, line_offset) for item in value]
        if type(value) is list
        else value
        for name, value in template.values.items()
    }
    return draft


def _copy_inner(item: Any, parent: Draft, where: Span, line_offset: int) -> Any:
    if isinstance(item, Draft) and item.where is not None:
        return _copy_draft(item, parent, _shift_span(item.where, where, line_offset))
    return item


def _shift_span(span: Span, where: Span, line_offset: int) -> Span:
    """Return the position `line_offset` lines further down, in the file of `where`."""
    return Span(where.origin, span.line + line_offset, span.column, span.end_column)


class _Template(NamedTuple):
    draft: Draft
    lines: list[str]  # the body: the lines after the first one
    method: tuple[object, object]  # the forwarding method and tunnel of the virtual server at that line


class RepeatedServers:
    """The templates that the parser has recorded, by port and body.

    At each `real_server` line the parser calls `take`. If that returns nothing, it parses the block and calls
    `remember`."""

    def __init__(self, reader: LineReader) -> None:
        self._reader = reader
        self._templates: dict[tuple[str, ...], _Template] = {}
        self._misses = 0

    def take(self, line: LogicalLine, service: Draft) -> list[RepeatedServer]:
        """Return the consecutive real servers from `line` on that have a template, and skip their lines.

        The reader has already split the first server's `{` off as a logical line of its own. Skipping does
        not remove that line, so the parser still has to consume it."""
        lines = self._reader.source_lines(line)
        if lines is None:  # a sequence or a definition has produced the line
            return []
        origin = line.span.origin
        index = line.span.line - 1  # spans count lines and columns from 1
        method = _forwarding_method(service)
        family = service.values.get("family")
        servers: list[RepeatedServer] = []
        template = None
        template_port = ""
        while index < len(lines):
            match = _FIRST_LINE.fullmatch(lines[index])
            if match is None:
                break
            indent, address_text, port = match.groups()
            body_start = index + 1
            fits_last_template = (
                template is not None
                and port == template_port
                and lines[body_start : body_start + len(template.lines)] == template.lines
            )
            if not fits_last_template:
                template = self._templates.get((port, *_lines_of_block(lines, body_start)))
                template_port = port
            # A real server copies the forwarding method of its virtual server, so that must be the same too.
            # In each case that breaks the loop, the parser reads the block in the ordinary way.
            if template is None or template.method != method:
                break
            try:
                address = parse_address(address_text)
            except ValueError:
                break
            if family_of(address) is not family:
                break
            where = Span(origin, index + 1, len(indent) + 1, match.end(_PORT_GROUP) + 1)
            head = Endpoint(address, template.draft.head.port)
            servers.append(RepeatedServer(template.draft, head, f"real_server {address_text} {port}", where))
            index += 1 + len(template.lines)
        if servers:
            self._misses = 0
            self._reader.skip_lines(index - line.span.line)  # `line` itself has been read already
        return servers

    def remember(self, draft: Draft, line: LogicalLine, closing: LogicalLine | None) -> None:
        """Record a server that was parsed without a diagnostic as a template, if its body can be reused."""
        self._misses += 1
        is_worth_recording = self._misses <= MAX_MISSES or self._misses % SAMPLE_INTERVAL == 0
        if not is_worth_recording:
            return
        lines = self._reader.source_lines(line)
        if lines is None or closing is None or draft.where is None:
            return
        # Spans count lines from 1, so the number of the first line is the index at which the body begins.
        match = _FIRST_LINE.fullmatch(lines[line.span.line - 1])
        body = _lines_of_block(lines, line.span.line)
        if match is None or not _has_whole_lines(line, body, closing):
            return
        if any(map(_CONTEXT_DEPENDENT.search, body)) or not _is_copyable(draft):
            return
        assert draft.parent is not None
        if len(self._templates) == MAX_TEMPLATES:
            self._templates.clear()
        template = _Template(_copy_draft(draft, None, draft.where), body, _forwarding_method(draft.parent))
        self._templates[match[_PORT_GROUP], *body] = template


def _has_whole_lines(first: LogicalLine, body: list[str], closing: LogicalLine) -> bool:
    """Whether a block consists of whole lines of one file, so that `take` can compare and skip them."""
    return (
        closing.span.origin is first.span.origin
        and closing.span.line == first.span.line + len(body)
        and body[-1].strip() == "}"
    )


def _forwarding_method(service: Draft) -> tuple[object, object]:
    return service.values.get("forwarding"), service.values.get("tunnel")


def _is_copyable(server: Draft) -> bool:
    """Return whether copying a real server to another address and line gives a correct result.

    A script has a position of its own, which a copy would not update. Only network checks qualify, because
    other checks can have scripts or refer to other blocks."""
    if not all(issubclass(check.block, NetworkCheckConfig) for check in server.values.get("checks", ())):
        return False
    return not any(isinstance(value, Script) for value in server.values.values())


def _lines_of_block(lines: list[str], start: int) -> list[str]:
    """Return the lines from index `start` to the one that closes the block.

    A brace in a comment can give a wrong end, but equal bodies still get the same end."""
    depth = 1
    for end in range(start, len(lines)):
        line = lines[end]
        if "{" in line:
            depth += line.count("{")
        if "}" in line:
            depth -= line.count("}")
            if depth <= 0:
                return lines[start : end + 1]
    return lines[start:]


class _CheckModel(NamedTuple):
    check_class: type[Any]
    values: dict[str, Any]  # by field name


class _ServerModel(NamedTuple):
    """The fields of a finished real server and of its checks."""

    line: int
    values: dict[str, Any]
    checks: list[_CheckModel]


class ServerCopies:
    """A cache of the finished models of templates.

    A real server inherits from its virtual server, so the models are valid only while consecutive virtual
    servers have equal settings. Call `use_settings` for each virtual server. Then call `copy` for each
    repeated server; if that returns None, build the server from a draft and `add` it."""

    def __init__(self) -> None:
        self._settings: Mapping[str, Any] = {}
        self._models: dict[Draft, _ServerModel] = {}  # by template

    def use_settings(self, service: Draft) -> None:
        """Forget the servers if this virtual server has other settings than the last one."""
        endpoint = service.head.endpoint
        port = None if endpoint is None else endpoint.port
        # The virtual address and the index in a group do not affect real servers, so they are not compared:
        # the endpoint is reduced to its port, and the index is replaced by a constant.
        settings = {**service.values, "endpoint": port, "group_index": 0}
        if settings != self._settings:
            self._settings = settings
            self._models = {}

    def add(self, template: Draft, server: RealServer) -> None:
        assert server.where is not None
        checks = [_CheckModel(type(check), _field_values(check)) for check in server.checks]
        self._models[template] = _ServerModel(server.where.line, _field_values(server), checks)

    def copy(self, repeated: RepeatedServer) -> RealServer | None:
        """Return the model of a repeated server, or None if its template has not been built yet."""
        model = self._models.get(repeated.template)
        if model is None:
            return None
        endpoint = repeated.head
        where = repeated.where
        line_offset = where.line - model.line
        checks = []
        for block_class, values in model.checks:
            port = values["target"].port
            target = endpoint if port == endpoint.port else Endpoint(endpoint.address, port)
            check_where = _shift_span(values["where"], where, line_offset)
            checks.append(block_class(**{**values, "target": target, "where": check_where}))
        return RealServer(**{**model.values, "endpoint": endpoint, "checks": tuple(checks), "where": where})


def _field_values(block: RealServer | CheckConfig) -> dict[str, Any]:
    block_class: Any = type(block)
    return {name: getattr(block, name) for name in field_names(block_class)}
