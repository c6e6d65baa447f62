"""The operations `config add-server`, `config remove-server` and `config set real_server`.

A new server follows its pool (`pools`), or with `like` is a copy of another server. Its settings are applied
afterwards, as by `config set`. Adding a server that exists with the same settings changes nothing.

A `Node` is the files as one node reads them. Its `Layout` has them as trees of `Entry`: a line, with the
block that it opens. Each change is computed as a `Splice`, a replacement of text, for `Node.apply`.

Keywords that keepalived does not know can be in a *side file*, keepalive_py.conf. So the `scope` of a service
or server has three lists of entries:

- `main`: its blocks in the main file.
- `side`: its blocks in the side file.
- `shared`: its blocks in the side file that also apply to a service which is not being edited.

`scope.first` is the first entry of `main`, or else of `side`. A service's `head` is what follows the word
`virtual_server`, and its `key` is the head with the protocol. So a TCP and a UDP service can share a block.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Literal, NamedTuple

from keepalive_py.config.blocks.real_server import ServerHead
from keepalive_py.config.language.diagnostics import Diagnostic, Span
from keepalive_py.editing.copies import copy_of, new_check_ports
from keepalive_py.editing.document import NewLine, Splice, nested
from keepalive_py.editing.errors import EditError, NodesDisagree, UnknownTarget
from keepalive_py.editing.findings import note, warning
from keepalive_py.editing.inherited import give_way, paths_for
from keepalive_py.editing.keywords import (
    Settings,
    overridden_by,
    require_settings,
    set_in,
    set_keyword,
    watch_effect,
)
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.like_others import Inheritance, inherit
from keepalive_py.editing.mentions import Renaming
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.pools import (
    FOR_CHECKS,
    KINDS,
    PERSONAL,
    Model,
    Pool,
    check_kinds,
    is_drained,
    lines_about_another_host,
)
from keepalive_py.editing.scopes import (
    ServerBlock,
    ServiceBlock,
    all_services,
    find_servers,
    require_server_name,
    select_services,
    servers_in,
)
from keepalive_py.editing.server_index import value_of
from keepalive_py.editing.session import Node, Session
from keepalive_py.editing.values import Arguments, Request
from keepalive_py.health.messages.names import vs_name
from keepalive_py.net import Endpoint
from keepalive_py.plan.selection import parse_name

__all__ = [
    "add_server",
    "add_server_for_all_nodes",
    "name_of",
    "remove_server",
    "replace_servers",
    "set_keyword_or_servers",
    "text_of_copy",
]

# What a new server takes from its pool: all that the others share, only their port and checks, or nothing.
Following = Literal["all", "checks", "nothing"]
NO_SHARED_CHECK = "the other servers share none that can be copied"


class Addition(NamedTuple):
    service: ServiceBlock
    endpoint: Endpoint  # of the new server
    original: ServerBlock | None = None  # the server to copy
    inherited: Inheritance = Inheritance()  # what it gets from its pool
    neighbour: Entry | None = None  # the server from which that is copied


def add_server_for_all_nodes(
    session: Session, server: str, service: str | None, like: str | None, settings: Settings
) -> bool:
    """Add a real server. If nodes that share its file see different pools, it follows them less."""

    def add(follows: Following) -> bool:
        return session.apply(lambda node: add_server(node, server, service, like, settings, follows=follows))

    with contextlib.suppress(NodesDisagree):
        return add("all")
    with contextlib.suppress(NodesDisagree):
        return add("checks")
    return add("nothing")


def add_server(
    node: Node,
    server: str,
    service: str | None,
    like: str | None,
    settings: Settings,
    *,
    follows: Following = "all",
) -> None:
    """Add a real server in two phases: insert its blocks, and then apply each setting to the new blocks."""
    require_server_name(server)
    layout = node.layout
    if like is not None:
        require_server_name(like)
        additions = _plan_copies(layout, server, service, like)
    elif service:
        additions = [_plan_in_pool(node, server, service, settings, follows)]
    else:
        raise EditError("name the service of the new server, or a server that it is like")
    splices: list[Splice] = []
    for block, endpoint, original, inherited, neighbour in additions:
        existing = _existing_server(block, endpoint)
        if existing:
            require_settings(layout, existing.scope, settings)  # raises EditError if it has other settings
        if original:
            # An earlier run may have been killed before it wrote the side file.
            splices += _insert_copies(layout, original, endpoint, settings, with_main=not existing)
        elif not existing:
            splices += _insert_new(layout, block, endpoint, inherited, neighbour)
    if like is not None:
        _compare_with_original(node, additions, server, service, like)
    node.apply(splices)
    _apply_settings(node, server, {(each.service.key, each.endpoint) for each in additions}, settings)
    for path in settings:
        watch_effect(node, path, service, server)


def _apply_settings(node: Node, server: str, added: set[tuple[object, Endpoint]], settings: Settings) -> None:
    """Apply the settings to the new servers. `added` has the service's key and the endpoint of each."""
    keys = {key for key, _ in added}
    for path, value in settings.items():
        layout = node.layout  # each change of the text needs a new layout
        chosen = [block for block in select_services(layout, None, server=server) if block.key in keys]
        scopes = [
            new.scope for new in find_servers(chosen, server) if (new.service.key, new.endpoint) in added
        ]
        node.apply(set_in(layout, scopes, path, value))


def _existing_server(service: ServiceBlock, endpoint: Endpoint) -> ServerBlock | None:
    """Return the service's server with this endpoint, or None.

    If the service is in the main file, a `real_server` in the side file can only extend a server of the main
    file. Without such a server it defines nothing, and does not count.
    """
    for server in find_servers([service], str(endpoint)):
        is_only_in_side_file = service.scope.main and not server.scope.main
        extends_nothing = is_only_in_side_file and server.scope.first.keyword == "real_server"
        if not extends_nothing:
            return server
    return None


def _endpoint(server: str, default_port: int) -> Endpoint:
    wanted = parse_name(server)
    assert wanted.address is not None
    return Endpoint(wanted.address, wanted.port or default_port)


def _plan_in_pool(node: Node, server: str, service: str, settings: Settings, follows: Following) -> Addition:
    """Return the addition of a server to the one service that `service` selects."""
    layout = node.layout
    blocks = select_services(layout, service)
    if len({block.key for block in blocks}) > 1:
        names = ", ".join(vs_name(block.vs) for block in blocks)
        raise EditError(f"`{service}` selects several services: name one of {names}, or a server to copy")
    virtual = blocks[0].head.endpoint
    default = _endpoint(server, 0 if virtual is None else virtual.port)
    pool = Pool(layout, blocks)
    has_port = bool(parse_name(server).port)
    port = pool.port_of(default.address) if follows != "nothing" and not has_port else None
    endpoint = default if port is None else Endpoint(default.address, port)
    # The service may be written in several blocks. Use the one that has the server already, or else the last.
    having = next((block for block in blocks if _existing_server(block, endpoint)), None)
    if not pool:
        return Addition(having or blocks[-1], endpoint)
    model = pool.model(staying=())
    given = {path.split("/")[0].strip().partition(" ")[0] for path in settings}
    has_own_check = not KINDS.isdisjoint(given)
    if "uthreshold" in given:  # the lthreshold of the others may be above it
        given.add("lthreshold")
    is_second_port = endpoint.address in pool  # which is probably another application

    def wants(keyword: str) -> bool:
        if keyword in KINDS or keyword in FOR_CHECKS:
            return follows != "nothing" and not has_own_check and not is_second_port
        return follows == "all" and keyword not in given

    is_one_host = len({each.address for each in pool.endpoints}) == 1
    personal = [line for line in model.lines if line.keyword in PERSONAL and is_one_host]
    inherited = inherit(
        layout, model, endpoint, lambda line: wants(line.keyword) and line not in personal, marks_checks=True
    )
    unshared = {*model.differing, *(line.keyword for line in personal)}
    differing = sorted(filter(wants, unshared - given))
    if follows == "checks":  # the nodes see different lines
        others = {*unshared, *(line.keyword for line in model.lines)} - KINDS - FOR_CHECKS - given
        differing = sorted({*differing, *others})
    obstacles = list(inherited.obstacles)
    if pool.has_checks and not (having or has_own_check or inherited.has_check):
        why = (
            "the service has its address already"
            if is_second_port
            else next(iter(obstacles), NO_SHARED_CHECK)
        )
        raise _unchecked(endpoint, why, pool)
    advice = f"to copy another server, remove this one and add it with `--like {pool.example}`"
    host_names = pool.own_host_names(model.endpoint)
    ports = sorted(pool.ports)

    def remarks(new: ServerBlock, where: Span) -> Iterator[Diagnostic]:
        yield from _same_host_names(new, where, host_names, model.endpoint)
        if having and endpoint != default:
            summary = f"the service has this address already, as {endpoint}"
            yield note(
                "other-port", summary, where, f"to add it on another port too, name that, as in {default}"
            )
        if not having:
            got = [*([f"the port {endpoint.port}"] if endpoint != default else []), *inherited.got]
            other_ports = ports if not has_port and ports != [endpoint.port] else []
            yield from _like_the_others(new, where, got, other_ports, differing, advice)
            for obstacle in obstacles:
                yield warning("differs-from-pool", f"{endpoint} differs: {obstacle}", where, advice)

    _remark_on(node, service, str(endpoint), remarks)
    return Addition(having or blocks[-1], endpoint, inherited=inherited, neighbour=model.server)


def _unchecked(new: Endpoint, why: str, pool: Pool) -> EditError:
    """Refuse a server without a check beside others that have one: it would get clients even while dead."""
    return EditError(
        f"{new} would get no check, because {why}: add it with `add-server --like {pool.example}`, give it a "
        "check with `--set`, or none with `--set TCP_CHECK off`"
    )


def _like_the_others(
    new: ServerBlock,
    where: Span,
    got: Sequence[str],
    other_ports: Sequence[int],
    differing: Sequence[str],
    advice: str,
) -> Iterator[Diagnostic]:
    """Say what a new server has got from its pool, and in what it differs from some of the others."""
    if got:
        *first, last = dict.fromkeys(got)
        listed = f"{', '.join(first)} and {last}" if first else last
        yield note("follows-pool", f"{new.endpoint} gets {listed} of the other servers", where)
    if other_ports:
        ports = ", ".join(map(str, other_ports))
        summary = f"{new.endpoint} gets the port of its service, but the other servers have {ports}"
        yield warning("differs-from-pool", summary, where, advice)
    if differing:
        summary = f"{new.endpoint} does not get what only single servers have: {', '.join(differing)}"
        yield warning("differs-from-pool", summary, where, advice)


def _same_host_names(
    new: ServerBlock, where: Span, lines: Collection[str], original: object
) -> Iterator[Diagnostic]:
    for line in (
        line.line.raw for part in _parts(new) for line in part.descendants() if line.line.raw in lines
    ):
        summary = f"{new.endpoint} gets `{line}`, which only {original} had"
        yield warning("names-original", summary, where, "if it names that server, set it for the new one")


def _parts(server: ServerBlock) -> list[Entry]:
    return [*server.scope.main, *server.scope.side, *server.scope.shared]


def _remark_on(
    node: Node, service: str | None, server: str, remarks: Callable[[ServerBlock, Span], Iterator[Diagnostic]]
) -> None:
    """Have the findings include `remarks` on each server that these names select in the end."""

    def remark(layout: Layout) -> Iterator[Diagnostic]:
        with contextlib.suppress(EditError):  # a later operation has removed the service
            for block in find_servers(select_services(layout, service, server=server), server):
                yield from remarks(block, layout.place(block.scope.first.line.span))

    node.remarks.append(remark)


def _compare_with_original(
    node: Node, additions: Sequence[Addition], server: str, service: str | None, like: str
) -> None:
    """Have the findings say if a copy tests its original, or if the server was there without its checks."""
    originals = {(each.service.key, each.endpoint): each.original for each in additions if each.original}
    kinds = {key: set(check_kinds(_parts(original))) for key, original in originals.items()}
    targets = {
        key: {line.line.raw for line in lines_about_another_host(_parts(original), original.endpoint.address)}
        for key, original in originals.items()
        if original.endpoint.address != key[1].address
    }
    existed = {
        (each.service.key, each.endpoint)
        for each in additions
        if _existing_server(each.service, each.endpoint)
    }
    copied = {key: original for key, original in originals.items() if key not in existed}
    drained = {key for key, original in copied.items() if is_drained(_parts(original))}
    host_names = {
        key: Pool(node.layout, [original.service]).own_host_names(original.endpoint)
        for key, original in copied.items()
        if any(line.keyword == "virtualhost" for part in _parts(original) for line in part.descendants())
    }

    def remarks(new: ServerBlock, where: Span) -> Iterator[Diagnostic]:
        key = new.service.key, new.endpoint
        yield from _same_host_names(new, where, host_names.get(key, ()), like)
        if key in drained and is_drained(_parts(new)):
            summary = f"{new.endpoint} gets the `weight 0` of {like}, and so no clients"
            yield warning("copies-weight", summary, where, "set its weight when it is ready")
        if key in existed and (lacking := kinds.get(key, set()) - set(check_kinds(_parts(new)))):
            summary = f"{new.endpoint} exists already, without the {', '.join(sorted(lacking))} of {like}"
            yield warning("not-copied", summary, where, "remove it, and add it again with --like")
        for line in lines_about_another_host(_parts(new), new.endpoint.address):
            if line.line.raw in targets.get(key, ()):
                summary = f"`{line.keyword}` is the same as for {like}, so both servers get the same result"
                advice = f"if it names that server, set `{_path_in(new, line)}` of the new one"
                yield warning("names-original", summary, node.layout.place(line.line.span), advice)

    if existed or drained or any(targets.values()) or any(host_names.values()):
        _remark_on(node, service, server, remarks)


def _path_in(server: ServerBlock, line: Entry) -> str:
    assert line.parent is not None
    return (
        line.keyword if line.parent in _parts(server) else f"{_path_in(server, line.parent)}/{line.keyword}"
    )


def _plan_copies(layout: Layout, server: str, service: str | None, like: str) -> list[Addition]:
    """Return an addition for each service in which `like` selects a server to copy."""
    originals = find_servers(select_services(layout, service, server=like), like)
    # A deployment may add a server like an old one, remove the old one, and then be run again. That is no
    # error as long as the new server exists.
    if not originals:
        existing = find_servers(select_services(layout, service, server=server), server)
        if not existing:
            within = "" if service is None else f" in `{service}`"
            raise UnknownTarget(f"{layout.main.file} has no real server {like}{within} to copy")
        return [Addition(block.service, block.endpoint) for block in existing]
    # The new server is no original if there is another. After 10.0.0.1:81 was added like 10.0.0.1, a repeated
    # request finds both 10.0.0.1:80 and the copy.
    others = [block for block in originals if block.endpoint != _endpoint(server, default_port=0)]
    originals = others or originals
    if parse_name(server).port and len({block.endpoint.port for block in originals}) > 1:
        raise EditError(f"{like} has several ports: name one of them, or give the new server without a port")
    return [Addition(block.service, _endpoint(server, block.endpoint.port), block) for block in originals]


def _insert_new(
    layout: Layout, service: ServiceBlock, endpoint: Endpoint, inherited: Inheritance, neighbour: Entry | None
) -> Iterator[Splice]:
    """Insert a server after the last one, also if that is in an included file.

    Lines of a `neighbour` stay in its file, which fewer users may be able to read.
    """
    block = service.scope.first
    head = f"real_server {ServerHead().write(endpoint)}"
    lines = nested(head, inherited.main)
    servers = block.named("real_server")
    if inherited.main and neighbour is not None:
        servers = [server for server in servers if server.file == neighbour.file] or [neighbour]
    if servers and layout.is_editable(servers[-1]):
        yield layout.insert_after(servers[-1], lines)
    else:
        yield layout.insert_last(block, lines)
    if inherited.side and not _has_side_block(service, endpoint):
        yield service.scope.add_to_side(layout, nested(head, inherited.side))


def _has_side_block(service: ServiceBlock, endpoint: Endpoint) -> bool:
    return any(servers_in((*service.scope.side, *service.scope.shared), service, str(endpoint)))


def _insert_copies(
    layout: Layout,
    original: ServerBlock,
    endpoint: Endpoint,
    settings: Settings,
    *,
    with_main: bool,
) -> Iterator[Splice]:
    """Yield the splices that copy a server's parts in the main file and in the side file.

    The side parts are not copied if the side file has a block for the new server already.
    """
    scope = original.scope
    service = original.service
    overridden = overridden_by(layout, scope, settings)  # the lines that `settings` will replace or remove
    entries = scope.main[:1] if with_main else []
    if not _has_side_block(service, endpoint):
        entries += [*scope.side, *scope.shared]
    for entry in entries:
        lines = [NewLine(text_of_copy(layout, entry, original.endpoint, endpoint, overridden))]
        # A copy in the shared block would reach the other services too, so use this service's own block.
        if entry in scope.shared:
            yield service.scope.add_to_side(layout, lines)
        else:
            yield layout.insert_after(entry, lines)


def text_of_copy(layout: Layout, entry: Entry, old: Endpoint, new: Endpoint, overridden: set[Entry]) -> str:
    """Return the text of a server's copy, with the new address and port wherever the original has its own.

    Otherwise the copy's checks would still go to the original.
    """
    # The original's head may leave the port out. The copy does the same unless its port differs.
    has_port = len(entry.line.texts) > 2 or old.port != new.port
    head = ServerHead().write(new) if has_port else str(new.address)
    renaming = Renaming({old.address}, new.address, old.port, new.port)
    return copy_of(layout, entry, head, new_check_ports(entry, old, new), renaming, overridden)


def remove_server(node: Node, server: str, service: str | None) -> None:
    require_server_name(server)
    layout = node.layout
    servers = find_servers(select_services(layout, service, server=server), server)
    _remove_servers(node, servers, server, service)


def _remove_servers(node: Node, servers: Sequence[ServerBlock], server: str, service: str | None) -> None:
    """Remove `servers`, for which the user has given the names `server` and `service`."""
    layout = node.layout
    splices: list[Splice] = []
    for block in servers:
        outer = block.service.scope
        splices += map(layout.remove, block.scope.main)
        splices += [outer.remove_from_side(layout, entry) for entry in block.scope.side]
        splices += map(layout.remove, _removable_shared_entries(layout, block, servers))
    node.apply(splices)
    was_there = bool(servers)
    node.remarks.append(lambda final: _what_stays(final, server, service, was_there=was_there))


def _what_stays(layout: Layout, server: str, service: str | None, *, was_there: bool) -> Iterator[Diagnostic]:
    """After a removal, say where the address is still a sorry server, or a server that was perhaps meant."""
    address = parse_name(server).address
    with contextlib.suppress(EditError):  # a later operation has removed the service
        services = all_services(layout) if service is None else select_services(layout, service)
        others = [] if was_there else find_servers(services, str(address))
        if others and not find_servers(services, server):
            summary = f"there is no real server {server}, but {others[0].endpoint} stays"
            where = layout.place(others[0].scope.first.line.span)
            yield warning(
                "still-there", summary, where, f"to remove it, name {others[0].endpoint} or {address}"
            )
        for block in (entry for each in services for entry in (*each.scope.main, *each.scope.side)):
            for line in layout.remembered(block, _sorry_servers):
                if getattr(value_of(ServerHead(), line), "address", None) == address:
                    summary = f"{address} stays as `sorry_server`"
                    yield warning(
                        "still-there", summary, layout.place(line.line.span), "set or unset that keyword"
                    )


def _sorry_servers(service: Entry) -> list[Entry]:
    return service.named("sorry_server")


def set_keyword_or_servers(
    node: Node, path: str, value: Request, service: str | None, server: str | None
) -> None:
    """Do `config set`, for which the value of `real_server` is the list of a service's servers."""
    if path != "real_server" or service is None or server is not None:
        for each in [path] if server is None else paths_for(node.layout, path, service, server):
            if server is not None:
                give_way(node, each, value, service, server)
            set_keyword(node, each, value, service, server)
        return
    servers = value.lines[-1] if isinstance(value, Arguments) else value
    if not isinstance(servers, list | tuple) or not servers:
        raise EditError("give a list of all real servers that the service shall have, at least one")
    replace_servers(node, service, list(map(str, servers)))


def replace_servers(node: Node, service: str, servers: Sequence[str], *, like_first: bool = False) -> None:
    """Make `servers` the real servers of each service that `service` selects. Backup servers stay.

    A new server gets what those that stay have in common. With `like_first`, it is a copy of the first.
    """
    for server in servers:
        require_server_name(server)
    names = list(dict.fromkeys(map(name_of, select_services(node.layout, service))))
    for name in names:
        blocks = select_services(node.layout, name)
        pool = Pool(node.layout, blocks)
        old = pool.endpoints
        found = {server: [each.endpoint for each in find_servers(blocks, server)] for server in servers}
        kept = {endpoint for endpoints in found.values() for endpoint in endpoints}
        new = [server for server, endpoints in found.items() if not endpoints]
        if len(names) > 1 and (new or set(old) - kept):
            summary = (
                f"`{service}` selects {len(names)} services, which all get this pool: {', '.join(names)}"
            )
            finding = warning("several-pools", summary, None, "to change only one, name it by its address")
            node.remarks.append(partial(_always, finding))
        if new and old and not like_first:
            model = pool.model(kept)
            if not kept and pool.has_checks and not model.has_checks:
                raise EditError(
                    f"no server of {name} would have a check, because the present ones pass none on:"
                    f" first add the new servers with `add-server SERVER --like {_exact_name(pool.example)}`"
                )
            _add_like_model(node, name, new, kept or old)
        else:
            for server in new:
                add_server(node, server, name, _exact_name(old[0]) if old else None, {}, follows="nothing")
        for endpoint in old:
            if endpoint not in kept:
                _remove_servers(node, _exactly(node.layout, name, endpoint), _exact_name(endpoint), name)


def _always(finding: Diagnostic, _: Layout) -> list[Diagnostic]:
    return [finding]


def _exactly(layout: Layout, service: str, server: Endpoint) -> list[ServerBlock]:
    """Return the blocks of one server. Its name selects others too if it has no port."""
    found = find_servers(select_services(layout, service), _exact_name(server))
    return [block for block in found if block.endpoint == server]


def _add_like_model(node: Node, service: str, servers: Sequence[str], kept: Collection[Endpoint]) -> None:
    """Add servers with the lines that the others share, and have the findings say which those are."""
    for server in servers:
        layout = node.layout
        blocks = select_services(layout, service)
        pool = Pool(layout, blocks)
        model = pool.model(kept)
        block = _exactly(layout, service, model.endpoint)[0].service
        virtual = block.head.endpoint
        has_one_port = len(model.ports) == 1
        endpoint = _endpoint(server, model.ports[0] if has_one_port else virtual.port if virtual else 0)
        if _exactly(layout, service, endpoint):  # the list names it twice
            continue
        inherited = inherit(layout, model, endpoint, lambda _: True, marks_checks=False)
        if inherited.obstacles:
            raise EditError(
                f"{layout.position(model.server.line.span)}: {inherited.obstacles[0]}: "
                f"first add the new server with `add-server {server} --like {_exact_name(model.endpoint)}`"
            )
        if not inherited.has_check and not KINDS.isdisjoint(model.differing):
            raise _unchecked(endpoint, NO_SHARED_CHECK, pool)
        gets_port = bool(endpoint.port and not parse_name(server).port)
        remarks = partial(_of_listed_server, model, inherited, pool.own_host_names(model.endpoint), gets_port)
        node.apply(list(_insert_new(layout, block, endpoint, inherited, model.server)))
        _remark_on(node, service, _exact_name(endpoint), remarks)


def _of_listed_server(
    model: Model,
    inherited: Inheritance,
    host_names: Sequence[str],
    gets_port: bool,
    new: ServerBlock,
    where: Span,
) -> Iterator[Diagnostic]:
    has_one_port = len(model.ports) == 1
    got = [*([f"the port {new.endpoint.port}"] if gets_port and has_one_port else []), *inherited.got]
    other_ports = model.ports if gets_port and not has_one_port else []
    advice = "name its port in the list, and give it what it needs with `set`"
    yield from _like_the_others(new, where, got, other_ports, model.differing, advice)
    yield from _same_host_names(new, where, host_names, model.endpoint)


def _exact_name(server: Endpoint) -> str:
    return str(server) if server.port else str(server.address)


def name_of(service: ServiceBlock) -> str:
    """Return a name that selects only this service."""
    if service.head.group is not None:
        return f"group {service.head.group} {service.vs.protocol.name}"
    return vs_name(service.vs)


def _removable_shared_entries(
    layout: Layout, removed: ServerBlock, all_removed: Sequence[ServerBlock]
) -> list[Entry]:
    """Return the entries of a removed server in a shared side block, if they can be removed too.

    They stay if a service that is not being edited still has that server.
    """
    if not removed.scope.shared:
        return []
    edited = {server.service.key for server in all_removed}
    for service in all_services(layout):
        shares_block = service.head == removed.service.head and service.key not in edited
        if shares_block and _existing_server(service, removed.endpoint):
            return []
    return removed.scope.shared
