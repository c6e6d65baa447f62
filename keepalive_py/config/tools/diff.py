"""Compare two configurations by meaning, so that order and spelling do not count. Pure.

`diff` returns a flat list of `Change`s. The blocks of both sides are first indexed by a key, such as the
address of a real server. `_diff_indexes` then reports added and removed keys, and compares the fields of the
rest.

The grammar supplies names and spellings. A `Keyword` sets the field `into` of its block. Its `kind` is the
type of its value (`Kind`), whose `write` spells a value as in a file. The kind `Lines` is a list in braces,
with lines of the type `entry`. Blocks of a `keyed` kind are stored in a dict by name. *Extensions* are
further top-level blocks, such as `bgp_announcer`.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

from keepalive_py.config.blocks.access_lists import ALLOW, DENY, AccessList
from keepalive_py.config.blocks.check import CheckConfig
from keepalive_py.config.blocks.virtual_server import ServiceHead
from keepalive_py.config.blocks.virtual_server_group import MemberLine
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.config.blocks.vrrp.top_level import VRRP_KEYWORDS
from keepalive_py.config.differences import IDENTITIES
from keepalive_py.config.model import Config, RealServer, VirtualServer
from keepalive_py.config.schema.declarations import Kind, keywords_of
from keepalive_py.config.schema.value_types import Block, Lines, Script, StatusCodes
from keepalive_py.net import Family

__all__ = ["Change", "ChangeKind", "diff", "service_name", "service_title", "shown", "stored_name"]


class ChangeKind(enum.Enum):
    """The values are the marks that lines begin with."""

    ADDED = "+"
    REMOVED = "-"
    CHANGED = "~"


@dataclass(frozen=True, slots=True)
class Change:
    """One difference. `place` names the blocks from the outside in. For CHANGED, `field` is the
    keyword, with its values as text in `old` and `new`."""

    kind: ChangeKind
    place: tuple[str, ...]
    field: str = ""
    old: str = ""
    new: str = ""

    def __str__(self) -> str:
        line = f"{self.kind.value} {': '.join(self.place)}"
        return f"{line}: {self.field} {self.old} -> {self.new}" if self.field else line

    def subjects(self) -> dict[str, str]:
        """Return the service, server or instance that changes, in the spelling of the log.

        The names are parsed from the texts in `place`. For example, "virtual_server 10.0.0.1 80 TCP" gives
        the service "[10.0.0.1]:tcp:80"."""
        names = {}
        protocol = "none"  # of a firewall mark
        for block in self.place:
            match block.split():
                case ["virtual_server", "fwmark", mark, *_]:
                    names["service"] = f"FWM {mark}"
                case ["virtual_server", "group", *_, protocol]:
                    pass  # the log's name of the service has an index, which `place` lacks
                case ["virtual_server", address, port, protocol]:
                    names["service"] = f"[{address}]:{protocol.lower()}:{port}"
                case ["real_server" | "backup_real_server", address, port]:
                    names["server"] = f"[{address}]:{protocol.lower()}:{port}"
                case ["vrrp_instance" | "bfd_instance", name]:
                    names["instance"] = name
        return names


ConfigPath = tuple[str, ...]


def diff(old: Config, new: Config) -> list[Change]:
    """Compare two models: globals first, then services with their servers and checks."""
    return [
        *_diff_fields(old.global_defs, new.global_defs, ("global_defs",)),
        *_diff_optional_block(old.ssl, new.ssl, ("SSL",)),
        *_diff_named_blocks(old.track_files, new.track_files, "track_file"),
        *_diff_named_blocks(old.bfd_instances, new.bfd_instances, "bfd_instance"),
        *_diff_named_lists(_group_lines(old), _group_lines(new), "virtual_server_group"),
        *_diff_named_lists(_local_lines(old), _local_lines(new), "local_address_group"),
        *_diff_access_lists(old.allow_lists, new.allow_lists, ALLOW),
        *_diff_access_lists(old.deny_lists, new.deny_lists, DENY),
        *_diff_vrrp(old, new),
        *_diff_extensions(_index_extensions(old), _index_extensions(new)),
        *_diff_indexes(*_index_changed_services(old, new), _service_path, _diff_service),
    ]


def service_name(service: VirtualServer) -> str:
    """Return the head line of a virtual server, with its protocol."""
    head = ServiceHead().write(service.head)
    if service.fwmark is not None:
        return f"virtual_server {head}"
    return f"virtual_server {head} {service.protocol.name}"


def stored_name(service: VirtualServer) -> str:
    """Return the service's `identity` as text. Kept access lists are stored under it."""
    is_ipv6_mark = service.identity.mark_family is Family.INET6
    return f"{service_name(service)} IPv6" if is_ipv6_mark else service_name(service)


def service_title(service: VirtualServer) -> str:
    """Return the `service_name` for display: with `IPv6` if an IPv4 service has the same mark."""
    return f"{service_name(service)} IPv6" if service.shares_mark else service_name(service)


# Indexing: which block is compared with which


def _index_by_name(names: Iterable[Hashable], values: Iterable[Any]) -> dict[Hashable, Any]:
    """Index values by (name, count). The names a, b, a give the keys (a, 1), (b, 1), (a, 2)."""
    result: dict[Hashable, Any] = {}
    for name, value in zip(names, values, strict=True):
        count = 1
        while (name, count) in result:
            count += 1
        result[name, count] = value
    return result


def _index_changed_services(
    old: Config, new: Config
) -> tuple[dict[Hashable, VirtualServer], dict[Hashable, VirtualServer]]:
    """Index the virtual servers of both sides for `_diff_indexes`, without those that are known to be
    unchanged.

    A reload reuses the object of an unchanged virtual server, so identity finds those without a comparison.
    """
    same = set(map(id, old.virtual_servers)) & set(map(id, new.virtual_servers))
    before = [service for service in old.virtual_servers if id(service) not in same]
    after = [service for service in new.virtual_servers if id(service) not in same]
    shared_marks = {vs.fwmark for vs in (*old.virtual_servers, *new.virtual_servers) if vs.shares_mark}

    def key(service: VirtualServer) -> Hashable:
        # If a mark has only one service, another family is shown as a change of that service.
        return service.identity if service.fwmark in shared_marks else service_name(service)

    return _index_by_name(map(key, before), before), _index_by_name(map(key, after), after)


def _index_servers(service: VirtualServer) -> dict[Hashable, RealServer]:
    return _index_by_name((server.endpoint for server in service.real_servers), service.real_servers)


def _index_extensions(config: Config) -> dict[Hashable, Any]:
    pairs = [(name, block) for name, blocks in config.extensions.items() for block in blocks]
    return _index_by_name((name for name, _ in pairs), (block for _, block in pairs))


def _group_lines(config: Config) -> dict[str, list[str]]:
    kind = MemberLine()
    return {name: [kind.write(member) for member in group.members] for name, group in config.groups.items()}


def _local_lines(config: Config) -> dict[str, list[str]]:
    groups = config.local_address_groups
    return {name: [str(span) for span in group.addresses] for name, group in groups.items()}


def _diff_access_lists(
    old: Mapping[str, AccessList], new: Mapping[str, AccessList], block: str
) -> Iterable[Change]:
    """Compare access lists. Only those that differ are converted to text, as one can have 100,000 lines."""
    return _diff_named_lists(_differing_lists(old, new), _differing_lists(new, old), block)


def _differing_lists(
    lists: Mapping[str, AccessList], others: Mapping[str, AccessList]
) -> dict[str, list[str]]:
    return {
        name: list(map(str, access_list.entries))
        for name, access_list in lists.items()
        if others.get(name) != access_list
    }


# Comparing


def _diff_indexes(
    old: Mapping[Any, Any],
    new: Mapping[Any, Any],
    path_of: Callable[[Any], ConfigPath],
    diff_block: Callable[[Any, Any, ConfigPath], Iterable[Change]],
) -> Iterator[Change]:
    """Compare two indexes of blocks. `path_of` returns the path of a block; `diff_block` compares two
    blocks."""
    for key, value in old.items():
        if key not in new:
            yield Change(ChangeKind.REMOVED, path_of(value))
    for key, value in new.items():
        if key not in old:
            yield Change(ChangeKind.ADDED, path_of(value))
        elif old[key] != value:
            yield from diff_block(old[key], value, path_of(value))


def _diff_fields(old: Any, new: Any, path: ConfigPath, skip: tuple[str, ...] = ()) -> Iterator[Change]:
    """Compare the fields of two blocks of the same class."""
    block: type = type(new)
    for name, label, kind in _compared_fields(block):
        before = getattr(old, name)
        after = getattr(new, name)
        if before != after and name not in skip:
            yield Change(
                ChangeKind.CHANGED, path, label, _format_setting(before, kind), _format_setting(after, kind)
            )


class _ComparedField(NamedTuple):
    name: str
    label: str  # its keyword, if it has one
    kind: Kind | None


@cache
def _compared_fields(block: type) -> tuple[_ComparedField, ...]:
    # Reversed, so that the keyword of the field itself wins over extra keywords that set the same field.
    keywords = {keyword.into: keyword for keyword in reversed(list(keywords_of(block)))}
    compared: list[_ComparedField] = []
    for field in dataclasses.fields(block):
        if not field.compare:
            continue
        keyword = keywords.get(field.name)
        if keyword is None:
            compared.append(_ComparedField(field.name, field.name, None))
        else:
            compared.append(_ComparedField(field.name, keyword.name, keyword.kind))
    return tuple(compared)


def _format_setting(value: Any, kind: Kind | None) -> str:
    """Return a command, or the lines of a list, as a file has them, and other values as `shown` does."""
    if kind is not None and isinstance(value, Script):
        return kind.write(value)
    if isinstance(kind, Lines) and isinstance(value, tuple) and value and dataclasses.is_dataclass(value[0]):
        return ", ".join(map(kind.entry.write, value))
    return shown(value)


def shown(value: Any) -> str:
    """Format a value for people: members of enumerations by name, commands as written."""
    if value is None:
        return "(none)"
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, enum.Enum):
        return value.name or str(value.value)
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, float):
        return f"{value:.15g}"
    if isinstance(value, frozenset):
        return " ".join(sorted(map(shown, value))) or "()"
    if isinstance(value, tuple):
        return " ".join(map(shown, value)) or "()"
    if isinstance(value, Script):
        return value.command
    is_block_without_own_str = dataclasses.is_dataclass(value) and type(value).__str__ is object.__str__
    if is_block_without_own_str:
        return _format_block(value)
    return str(value)


def _format_block(value: Any) -> str:
    """Format the settings that differ from the default, as FIELD=VALUE."""
    parts = []
    for field in dataclasses.fields(value):
        current = getattr(value, field.name)
        if field.compare and current != field.default:
            kind = getattr(field.metadata.get("keyword"), "kind", None)
            text = kind.write(current) if isinstance(kind, StatusCodes) else shown(current)
            parts.append(f"{field.name}={text}")
    return f"({', '.join(parts)})"


def _diff_optional_block(old: Any, new: Any, path: ConfigPath) -> Iterator[Change]:
    if old is None or new is None:
        if old is not new:
            yield Change(ChangeKind.ADDED if old is None else ChangeKind.REMOVED, path)
    else:
        yield from _diff_fields(old, new, path)


def _diff_named_blocks(old: Mapping[str, Any], new: Mapping[str, Any], keyword: str) -> Iterator[Change]:
    """A block that has another name, but the same identity, is shown as changed."""

    def identity(block: Any) -> Hashable:
        kind: type = type(block)
        fields = (each for each in _compared_fields(kind) if each.label in IDENTITIES.get(keyword, ()))
        return tuple(getattr(block, field.name) for field in fields) or block.name

    vanished = {identity(block): name for name, block in old.items() if name not in new}
    new = {name if name in old else vanished.pop(identity(block), name): block for name, block in new.items()}
    compare = _diff_block_with_checks if keyword == "vrrp_script" else _diff_fields
    return _diff_indexes(old, new, lambda block: (f"{keyword} {block.name}",), compare)


def _diff_vrrp(old: Config, new: Config) -> Iterator[Change]:
    """Compare the top-level blocks of VRRP.

    Lists such as `static_routes` are compared line by line, named blocks field by field, and all other blocks
    as a whole."""
    for keyword in VRRP_KEYWORDS:
        before = getattr(old, keyword.into, None)
        after = getattr(new, keyword.into, None)
        kind = keyword.kind
        # None means that the keyword has no field in `Config`, because it has no effect.
        if before == after or before is None or after is None:
            continue
        if isinstance(kind, Lines):
            write = kind.entry.write
            yield from _diff_lines([*map(write, before)], [*map(write, after)], (keyword.name,))
        elif isinstance(kind, Block) and kind.keyed:
            yield from _diff_named_blocks(before, after, keyword.name)
        else:
            yield Change(ChangeKind.CHANGED, (keyword.name,), "content", shown(before), shown(after))


def _diff_named_lists(
    old: Mapping[str, list[str]], new: Mapping[str, list[str]], keyword: str
) -> Iterator[Change]:
    """Compare named lists, such as groups, line by line."""
    for name in dict.fromkeys([*old, *new]):
        path = (f"{keyword} {name}",)
        if name not in new:
            yield Change(ChangeKind.REMOVED, path)
        elif name not in old:
            yield Change(ChangeKind.ADDED, path)
        else:
            yield from _diff_lines(old[name], new[name], path)


def _diff_lines(old: list[str], new: list[str], path: ConfigPath) -> Iterator[Change]:
    before = dict.fromkeys(old)
    after = dict.fromkeys(new)
    for line in before:
        if line not in after:
            yield Change(ChangeKind.REMOVED, (*path, line))
    for line in after:
        if line not in before:
            yield Change(ChangeKind.ADDED, (*path, line))


def _diff_extensions(old: dict[Hashable, Any], new: dict[Hashable, Any]) -> Iterator[Change]:
    """Compare the blocks of extensions."""
    for key in dict.fromkeys([*old, *new]):
        before = old.get(key)
        after = new.get(key)
        if before == after:
            continue
        # The key is (keyword, count), from `_index_by_name`.
        path = (str(key[0]) if isinstance(key, tuple) else str(key),)
        if before is None:
            yield Change(ChangeKind.ADDED, path)
        elif after is None:
            yield Change(ChangeKind.REMOVED, path)
        elif dataclasses.is_dataclass(after) and type(before) is type(after):
            yield from _diff_fields(before, after, path)
        else:
            yield Change(ChangeKind.CHANGED, path, "content", "(old)", "(new)")


def _service_path(service: VirtualServer) -> ConfigPath:
    return (service_title(service),)


def _diff_service(old: VirtualServer, new: VirtualServer, path: ConfigPath) -> Iterator[Change]:
    # The real servers are compared below. The other skipped fields make up the service's name.
    yield from _diff_fields(old, new, path, skip=("real_servers", "protocol", "endpoint", "fwmark", "group"))

    def server_path(server: RealServer) -> ConfigPath:
        if server.is_pattern:  # a `dns_pool`
            return (*path, f"{server.block_name} {server.label}")
        return (*path, f"{server.block_name} {server.endpoint.address} {server.endpoint.port}")

    yield from _diff_indexes(_index_servers(old), _index_servers(new), server_path, _diff_block_with_checks)


def _diff_block_with_checks(
    old: RealServer | TrackScript, new: RealServer | TrackScript, path: ConfigPath
) -> Iterator[Change]:
    """Compare two blocks that have checks."""
    yield from _diff_fields(old, new, path, skip=("checks", "endpoint"))
    yield from _diff_indexes(
        *_index_checks(old.checks, new.checks), lambda check: (*path, check.KIND), _diff_fields
    )


def _index_checks(
    old: Iterable[CheckConfig], new: Iterable[CheckConfig]
) -> tuple[dict[Hashable, CheckConfig], dict[Hashable, CheckConfig]]:
    """Index the checks of both sides so that checks to be compared have the same key.

    Checks with the same `identity()`, which keepalived considers the same check, are paired first. The
    remaining checks are paired by `KIND`, such as TCP_CHECK, in their order."""
    before = list(old)
    after = list(new)
    old_by_key: dict[Hashable, CheckConfig] = {}
    new_by_key: dict[Hashable, CheckConfig] = {}
    for check in list(after):
        same = next((candidate for candidate in before if candidate.identity() == check.identity()), None)
        if same is not None:
            key = len(old_by_key)
            old_by_key[key] = same
            new_by_key[key] = check
            before.remove(same)
            after.remove(check)
    old_by_key.update(_index_by_name((check.KIND for check in before), before))
    new_by_key.update(_index_by_name((check.KIND for check in after), after))
    return old_by_key, new_by_key
