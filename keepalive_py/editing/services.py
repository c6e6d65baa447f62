"""The operations `config add-service` and `config remove-service`.

A new service is a minimal block, or with `like` a copy of another service's block. Its settings and servers
are applied afterwards. The head of a block is what follows `virtual_server`: an address and port, a firewall
mark, or a group.

The *side file* (`keepalive_py.conf`) holds our own keywords, so that keepalived can still read the main file.
A block there extends the main file's blocks with the same head: see `config.side_file`.

An operation gets a `Node`: the files as one node reads them. `node.layout` is their tree of lines, in which
each `Entry` is a line with the block that it opens. The layout's methods return a `Splice`, a replacement of
text. `node.apply` carries splices out, after which the layout must be fetched again. A `Service` is only a
parsed head. A `ServiceBlock` is a service in the files, and its `scope` has all blocks that define it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from keepalive_py.config.blocks.virtual_server import Service, ServiceHead
from keepalive_py.config.blocks.virtual_server_group import VirtualServerGroup
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.editing.copies import copy_of
from keepalive_py.editing.document import NewLine, Splice, nested
from keepalive_py.editing.errors import EditError, UnknownTarget
from keepalive_py.editing.findings import note, warning
from keepalive_py.editing.keyword_paths import declarations, misspelling_of
from keepalive_py.editing.keywords import Settings, overridden_by, require_settings, set_in, watch_effect
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.mentions import Renaming
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.scopes import (
    ServiceBlock,
    all_services,
    endpoint_of,
    find_servers,
    prepare_for_edit,
    refuse_group_member,
    select_services,
)
from keepalive_py.editing.servers import name_of, replace_servers, text_of_copy
from keepalive_py.editing.session import Node
from keepalive_py.editing.values import Arguments, words_in
from keepalive_py.health.messages.names import vs_name
from keepalive_py.net import Address, Endpoint, Protocol
from keepalive_py.plan.selection import parse_name

__all__ = ["add_service", "remove_service"]

FWMARK: Final = re.compile(r"(?:FWM|fwmark) ([1-9][0-9]{0,9})")
GROUP: Final = re.compile(r"group ([\w.:+-]+)(?: (?:TCP|UDP|SCTP))?")
# A new service gets these lines. They have the default values, but `-t` complains if they are missing.
REQUIRED_LINES: Final = (NewLine("lb_algo wlc"), NewLine("lb_kind NAT"))


def add_service(
    node: Node,
    service: str,
    like: str | None,
    servers: Sequence[str],
    settings: Settings,
    file: str | None = None,
) -> None:
    """Add a service, if need be to a new `file`. That gets all of its settings, so that the service can be
    published or deleted with it."""
    if file is None:
        _add_service(node, service, like, servers, settings, None)
    else:
        with node.without_side_file():
            _add_service(node, service, like, servers, settings, node.included_file(file))


def _add_service(
    node: Node, service: str, like: str | None, servers: Sequence[str], settings: Settings, file: str | None
) -> None:
    """Add a service, and then apply its settings and servers.

    A copy with servers of its own is another application, so it does not get the name of its original. A copy
    that does not keep that name stays out of the original's included file, with which it would be deleted.

    If the service exists, nothing changes. It must then have these settings and servers, or the edit is
    refused.
    """
    head, protocol = _parse_head(service)
    layout = node.layout
    if "protocol" in settings:
        raise EditError("give the protocol with the address, as in `UDP 192.0.2.10:53`")
    original = _find_original(layout, head, protocol, like) if like is not None else None
    if head.fwmark is not None:
        protocol = None  # the mark alone identifies such a service
    elif protocol is None:
        protocol = Protocol.TCP if original is None else original.vs.protocol
    drops_name = bool(original and original.vs.name and servers) and "name" not in settings
    if existing := _find(layout, head, protocol):
        if file is not None and all(block.scope.first.file != file for block in existing):
            where = layout.position(existing[0].scope.first.line.span)
            raise EditError(f"{where}: {service} exists in this file, and not in {file}")
        drops_name = drops_name and not existing[0].vs.name
        require_settings(layout, existing[0].scope, settings)
        for server in servers:
            if not find_servers(existing, server):
                where = layout.position(existing[0].scope.first.line.span)
                raise EditError(f"{where}: {service} exists without {server}: add that server instead")
        scope = existing[0].scope
        # An earlier run may have been killed before it wrote the side file.
        if original and scope.main and not scope.side and not scope.shared:
            copies = _insert_copies(layout, original, head, protocol, settings, only_side=True)
            node.apply(list(copies))
            _fit_side_servers(node, head, protocol)
        servers = ()
    else:
        if head.group is None:
            # Raises if the service of a group already has this address.
            refuse_group_member(layout, service if protocol is None else f"{protocol.name} {head.endpoint}")
        if original:
            is_renamed = drops_name or _changes_name(original, settings)
            is_included = any(entry.file != layout.main.file for entry in original.scope.main)
            file = file or (layout.main.file if is_renamed and is_included else None)
            _copy(node, original, head, protocol, settings, file)
        else:
            node.apply([_append_minimal(layout, head, protocol, file or layout.main.file)])
        if file is not None and not _find(node.layout, head, protocol):
            raise EditError(f"{file} is included within a block, so it cannot have a service")
    for path, value in settings.items():
        layout = node.layout
        node.apply(set_in(layout, [block.scope for block in _find(layout, head, protocol)], path, value))
    name = name_of(_find(node.layout, head, protocol)[0])
    if drops_name:
        _drop_name(node, head, protocol, is_new=not existing)
    if servers:
        replace_servers(node, name, servers, like_first=True)
    for path in settings:
        watch_effect(node, path, name, None)


def _changes_name(original: ServiceBlock, settings: Settings) -> bool:
    if "name" not in settings:
        return False
    [keyword] = declarations(original.scope.grammar, ["name"])
    value = settings["name"]
    return words_in(keyword, value.lines[-1] if isinstance(value, Arguments) else value) != [original.vs.name]


def _copy(
    node: Node,
    original: ServiceBlock,
    head: Service,
    protocol: Protocol | None,
    settings: Settings,
    file: str | None,
) -> None:
    """Copy a service to the end of `file`, or with None beside its original."""
    layout = node.layout
    renaming = _renaming(layout, original.head, head)
    blocks = original.scope.main or original.scope.side
    expected = [renaming.applied(line) for line in _lines_within(blocks)]
    where = layout.position(blocks[0].line.span)
    node.apply(list(_insert_copies(layout, original, head, protocol, settings, file=file)))
    for copy in _find(node.layout, head, protocol) if file is not None else ():
        if _lines_within(copy.scope.main or copy.scope.side) != expected:
            raise EditError(
                f"{where}: a variable or an `include` of this service means something else in {file}: "
                "copy it by hand, or choose the file with --into"
            )


def _lines_within(blocks: Sequence[Entry]) -> list[str]:
    """Return the lines as the parser reads them, but for the protocol, in which a copy may differ."""
    return [
        inner.line.raw for block in blocks for inner in block.descendants() if inner.keyword != "protocol"
    ]


def _drop_name(node: Node, head: Service, protocol: Protocol | None, *, is_new: bool) -> None:
    layout = node.layout
    splices = []
    for block in _find(layout, head, protocol):
        scope = block.scope
        splices += [layout.remove(line) for entry in scope.main for line in entry.named("name")]
        splices += [
            scope.remove_from_side(layout, line) for each in scope.side for line in each.named("name")
        ]
    node.apply(splices)

    def remark(final: Layout) -> Iterator[Diagnostic]:
        for block in _find(final, head, protocol)[:1]:
            where = final.place(block.scope.first.line.span)
            if not block.vs.name:
                summary = "the copy has its own servers, so it does not get the `name` of its original"
                yield note("no-name", summary, where, "give it one with `set name`")
            elif any(entry.named("name") for entry in block.scope.shared):
                summary = f"the copy shares a block with its original, and so the name `{block.vs.name}`"
                yield warning(
                    "shares-name", summary, where, "write `protocol` in that block of the side file"
                )

    if is_new:
        node.remarks.append(remark)


def _fit_side_servers(node: Node, head: Service, protocol: Protocol | None) -> None:
    """Adapt the side blocks that were copied for an existing service to the servers that it has.

    Each of those that has no side part gets the one of the first copied server, as in `replace_servers`.
    """
    service = _find(node.layout, head, protocol)[0]
    layout = node.layout
    own = [endpoint_of(entry, service) for entry in _servers(service, service.scope.main)]
    copied = {endpoint_of(entry, service): entry for entry in _servers(service, service.scope.side)}
    foreign = [endpoint for endpoint in copied if endpoint not in own]
    splices = [layout.remove(copied[endpoint]) for endpoint in foreign]
    for new in (endpoint for endpoint in own if foreign and endpoint not in copied):
        old, entry = next(iter(copied.items()))
        lines = [NewLine(text_of_copy(layout, entry, old, new, set()))]
        splices.append(service.scope.add_to_side(layout, lines))
    node.apply(splices)


def _servers(service: ServiceBlock, blocks: Sequence[Entry]) -> list[Entry]:
    return [
        entry for block in blocks for entry in block.named("real_server") if entry in service.index.endpoints
    ]


def _parse_head(service: str) -> tuple[Service, Protocol | None]:
    """Parse the name of a new service into its head and, if the name has one, its protocol."""
    name = parse_name(service)
    # A `%` would begin the zone of an IPv6 address.
    if name.address is not None and name.port is not None and name.port <= 0xFFFF and "%" not in service:
        return Service(Endpoint(name.address, name.port)), name.protocol
    if mark := FWMARK.fullmatch(name.name):
        return Service(fwmark=int(mark[1])), None
    if group := GROUP.fullmatch(name.name):
        return Service(group=group[1]), name.protocol
    raise EditError(
        f"`{service}` is no new service: write [PROTOCOL] ADDRESS:PORT, `fwmark N` or `group NAME`"
    )


def _matches(service: ServiceBlock, head: Service, protocol: Protocol | None) -> bool:
    return service.head == head and protocol in (None, service.vs.protocol)


def _find(layout: Layout, head: Service, protocol: Protocol | None) -> list[ServiceBlock]:
    """Return the services with this head and protocol. None matches any protocol.

    `prepare_for_edit` checks their braces, and separates `scope.shared` from `scope.side`.
    """
    services = all_services(layout)
    same = [service for service in services if _matches(service, head, protocol)]
    return prepare_for_edit(layout, services, same)


def _find_original(
    layout: Layout, head: Service, protocol: Protocol | None, like: str
) -> ServiceBlock | None:
    """Return the service that `like` selects.

    Return None if it no longer exists but the copy does, so that a repeated request still succeeds.
    """
    try:
        selected = select_services(layout, like)
    except UnknownTarget:
        if _find(layout, head, protocol):
            return None
        raise
    # A copy may keep the original's `name`, so in a repeated request `like` also selects it. Leave it out.
    others = [service for service in selected if not _matches(service, head, protocol)]
    copy_exists = len(others) < len(selected)
    if len(others) > 1 and not copy_exists:  # an ambiguous `like` does no harm if nothing is to be copied
        names = ", ".join(vs_name(service.vs) for service in others)
        raise EditError(f"`{like}` selects several services: name one of {names}")
    return (others or selected)[0]


def _append_minimal(layout: Layout, head: Service, protocol: Protocol | None, file: str) -> Splice:
    """Append a minimal service to a file, so that all blocks that it can refer to are above it."""
    lines = list(REQUIRED_LINES)
    if protocol is not None:
        lines.append(NewLine(f"protocol {protocol.name}"))
    return layout.append_to(file, nested(f"virtual_server {ServiceHead().write(head)}", lines))


def _insert_copies(
    layout: Layout,
    original: ServiceBlock,
    head: Service,
    protocol: Protocol | None,
    settings: Settings,
    *,
    only_side: bool = False,
    file: str | None = None,
) -> Iterator[Splice]:
    """Yield a copy of each block of the original, to be inserted after that block, or at the end of `file`.

    - `scope.main`: its blocks in the main file. There are none if only the side file defines the service.
    - `scope.side`: its own blocks in the side file.
    - `scope.shared`: blocks of the side file that extend another service too, as a block without `protocol`
      extends both the TCP and the UDP service with its head.
    """
    scope = original.scope
    copy_has_mark = head.fwmark is not None
    original_has_mark = original.head.fwmark is not None
    if only_side and (not scope.main or not (scope.side or scope.shared)):
        return
    if copy_has_mark != original_has_mark:
        raise EditError("only a service with a firewall mark can be like one that has a firewall mark")
    renaming = _renaming(layout, original.head, head)
    overridden = overridden_by(layout, scope, settings)  # the lines that `settings` will replace or remove
    has_other_protocol = protocol not in (None, original.vs.protocol)
    for entry in (*(() if only_side else scope.main), *scope.side, *scope.shared):
        protocol_lines = entry.named("protocol")
        extends_main_block = bool(scope.main) and entry not in scope.main
        if extends_main_block and head == original.head and not protocol_lines:
            continue  # without a `protocol` line, it also extends a copy with the same head
        values = {}  # the lines that get another value in the copy
        if protocol is not None and has_other_protocol:
            # The copy gets its protocol by a rewrite of the `protocol` line. Only a block that extends the
            # main file may lack that line, because the block then applies to any protocol.
            lacks_protocol_line = not protocol_lines and not extends_main_block
            if lacks_protocol_line or not all(map(layout.is_editable, protocol_lines)):
                where = layout.position(entry.line.span)
                raise EditError(f"{where}: a copy with another protocol needs a plain `protocol` line here")
            values = dict.fromkeys(protocol_lines, protocol.name)
        text = copy_of(layout, entry, ServiceHead().write(head), values, renaming, overridden)
        if file is None or extends_main_block:
            yield layout.insert_after(entry, [NewLine(text)])
        else:
            yield layout.append_to(file, [NewLine(text)])


class _GroupAddresses:
    """The addresses of a group's members."""

    def __init__(self, group: VirtualServerGroup) -> None:
        self._ranges = [member.addresses for member in group.members if member.addresses is not None]

    def __contains__(self, address: object) -> bool:
        return isinstance(address, Address) and any(address in addresses for addresses in self._ranges)


def _renaming(layout: Layout, old: Service, new: Service) -> Renaming:
    """Return how the copy's lines must change, so that a command such as `quorum_down` acts on the copy.

    That depends on the original's head:

    - An address and port are replaced by the copy's. If the copy is a group, it has no single address, so
      mentions of the old address are only detected (`address=None`), and the port stays.
    - For a group, mentions of its members' addresses are only detected, unless the copy has the same group.
    - A firewall mark is treated as a port without an address.
    """
    if old.endpoint is not None:
        address = new.endpoint.address if new.endpoint else None
        port = new.endpoint.port if new.endpoint else old.endpoint.port
        return Renaming({old.endpoint.address}, address, old.endpoint.port, port)
    group = layout.config.groups.get(old.group or "")
    if group is not None and old != new:
        return Renaming(_GroupAddresses(group), address=None, old_port=0, new_port=0)
    return Renaming((), address=None, old_port=old.fwmark or 0, new_port=new.fwmark or 0)


def remove_service(node: Node, service: str) -> None:
    """Remove a service, except for blocks that also extend another one. It is no error if it is gone."""
    layout = node.layout
    try:
        blocks = select_services(layout, service)
    except UnknownTarget:
        if misspelling_of(service, (block.vs.name for block in all_services(layout) if block.vs.name)):
            raise
        return
    splices = []
    for block in blocks:
        splices += [layout.remove(entry) for entry in (*block.scope.main, *block.scope.side)]
    node.apply(splices)
