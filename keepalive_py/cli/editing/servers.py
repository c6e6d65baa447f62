"""Add and remove real servers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from keepalive_py.cli.editing.copies import copy_of
from keepalive_py.cli.editing.document import NewLine, Splice, nested
from keepalive_py.cli.editing.errors import EditError, UnknownTarget
from keepalive_py.cli.editing.keywords import Settings, overridden_by, require_settings, set_in
from keepalive_py.cli.editing.layout import Layout
from keepalive_py.cli.editing.mentions import Renaming
from keepalive_py.cli.editing.outline import Entry
from keepalive_py.cli.editing.scopes import (
    ServerBlock,
    ServiceBlock,
    all_services,
    choose,
    find_servers,
    require_server_name,
    select_services,
    servers_in,
)
from keepalive_py.cli.editing.session import Node
from keepalive_py.config.blocks.real_server import ServerHead
from keepalive_py.daemon.status.selection import parse_name
from keepalive_py.health.messages.names import vs_name
from keepalive_py.net import Endpoint

__all__ = ["add_server", "remove_server"]

Addition = tuple[ServiceBlock, Endpoint, ServerBlock | None]  # with the server that it copies


def add_server(node: Node, server: str, service: str | None, like: str | None, settings: Settings) -> None:
    for name in filter(None, (server, like)):
        require_server_name(name)
    layout = node.layout
    if like:
        additions = _like(layout, server, service, like)
    elif service:
        additions = [_plain(layout, server, service)]
    else:
        raise EditError("name the service of the new server, or a server that it is like")
    splices: list[Splice] = []
    added = set()
    for block, endpoint, original in additions:
        if present := _present(block, endpoint):
            require_settings(layout, present.scope, settings)
            continue
        added.add((block.key, endpoint))
        if original:
            splices += _copies(layout, original, endpoint, settings)
        else:
            splices.append(_empty(layout, block, endpoint))
    node.apply(splices)
    keys = {key for key, _ in added}
    for path, value in settings.items() if added else ():
        layout = node.layout
        services = all_services(layout)
        chosen = choose(layout, services, [each for each in services if each.key in keys])
        new = [each for each in find_servers(chosen, server) if (each.service.key, each.endpoint) in added]
        node.apply(set_in(layout, [each.scope for each in new], path, value))


def _present(service: ServiceBlock, endpoint: Endpoint) -> ServerBlock | None:
    """A `real_server` of the side file that extends none of the main file is no server."""
    for server in find_servers([service], str(endpoint)):
        if server.scope.main or not service.scope.main or server.scope.first.keyword != "real_server":
            return server
    return None


def _endpoint(server: str, default_port: int) -> Endpoint:
    wanted = parse_name(server)
    assert wanted.address is not None
    return Endpoint(wanted.address, wanted.port or default_port)


def _plain(layout: Layout, server: str, service: str) -> Addition:
    blocks = select_services(layout, service)
    if len({block.key for block in blocks}) > 1:
        names = ", ".join(vs_name(block.vs) for block in blocks)
        raise EditError(f"`{service}` selects several services: name one of {names}, or a server to copy")
    virtual = blocks[0].head.endpoint
    endpoint = _endpoint(server, 0 if virtual is None else virtual.port)
    return next((block for block in blocks if _present(block, endpoint)), blocks[-1]), endpoint, None


def _like(layout: Layout, server: str, service: str | None, like: str) -> list[Addition]:
    originals = find_servers(select_services(layout, service, server=like), like)
    if not originals:  # a repeated deployment has removed it already
        present = find_servers(select_services(layout, service, server=server), server)
        if not present:
            within = "" if service is None else f" in `{service}`"
            raise UnknownTarget(f"{layout.main.file} has no real server {like}{within} to copy")
        return [(block.service, block.endpoint, None) for block in present]
    # The copy of a repeated request can have the address of its original.
    originals = [block for block in originals if block.endpoint != _endpoint(server, 0)] or originals
    if parse_name(server).port and len({block.endpoint.port for block in originals}) > 1:
        raise EditError(f"{like} has several ports: name one of them, or give the new server without a port")
    return [(block.service, _endpoint(server, block.endpoint.port), block) for block in originals]


def _empty(layout: Layout, service: ServiceBlock, endpoint: Endpoint) -> Splice:
    """Put it after the last server, also if that is in an included file."""
    block = service.scope.first
    lines = nested(f"real_server {ServerHead().write(endpoint)}", [])
    last = block.named("real_server")[-1:]
    if last and layout.is_editable(last[0]):
        return layout.insert_after(last[0], lines)
    return layout.insert_last(block, lines)


def _copies(
    layout: Layout, original: ServerBlock, endpoint: Endpoint, settings: Settings
) -> Iterator[Splice]:
    """Copy the server in the main file and in the side file, unless that has the new one already."""
    scope, service = original.scope, original.service
    in_side = any(servers_in((*service.scope.side, *service.scope.shared), service, str(endpoint)))
    overridden = overridden_by(layout, scope, settings)
    for entry in [*scope.main[:1], *(() if in_side else (*scope.side, *scope.shared))]:
        lines = [NewLine(_copy(layout, entry, original.endpoint, endpoint, overridden))]
        if entry in scope.shared:
            yield service.scope.add_to_side(layout, lines)
        else:
            yield layout.insert_after(entry, lines)


def _copy(layout: Layout, entry: Entry, old: Endpoint, new: Endpoint, overridden: set[Entry]) -> str:
    """Wherever the original names its own address or port, the copy must name the new one. Its checks would
    otherwise go on asking the original."""
    ports = {
        inner: str(new.port)
        for inner in entry.descendants()
        if inner.keyword == "connect_port" and inner.line.text(1) == str(old.port) != str(new.port)
        if not _asks_another_host(inner, old)
    }
    has_port = len(entry.line.texts) > 2 or old.port != new.port
    head = ServerHead().write(new) if has_port else str(new.address)
    renaming = Renaming({old.address}, new.address, old.port, new.port)
    return copy_of(layout, entry, head, ports, renaming, overridden)


def _asks_another_host(port: Entry, server: Endpoint) -> bool:
    """Tell whether the check with this `connect_port` has a `connect_ip` that is not the server's."""
    assert port.parent is not None
    own = Renaming({server.address}, None, 0, 0)
    return any(not own.mentions_address(target.line.raw) for target in port.parent.named("connect_ip"))


def remove_server(node: Node, server: str, service: str | None) -> None:
    require_server_name(server)
    layout = node.layout
    servers = find_servers(select_services(layout, service, server=server), server)
    splices: list[Splice] = []
    for block in servers:
        outer = block.service.scope
        splices += map(layout.remove, block.scope.main)
        splices += [outer.remove_from_side(layout, entry) for entry in block.scope.side]
        splices += map(layout.remove, _unused(layout, block, servers))
    node.apply(splices)


def _unused(layout: Layout, removed: ServerBlock, all_removed: Sequence[ServerBlock]) -> list[Entry]:
    """Return its entries in a shared block of the side file, if no other service of that block has it."""
    if not removed.scope.shared:
        return []
    edited = {each.service.key for each in all_removed}
    others = [
        each for each in all_services(layout) if each.head == removed.service.head and each.key not in edited
    ]
    return [] if any(_present(each, removed.endpoint) for each in others) else removed.scope.shared
