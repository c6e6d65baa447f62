"""Compare two configurations by meaning, so that order and spelling do not count. Pure.

`diff` returns a flat list of `Change`s. The blocks of both sides are first indexed by a key, such as the
address of a real server. `_pairs` then reports added and removed keys, and compares the fields of the rest.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple

from keepalive_py import dataclasses
from keepalive_py.config.blocks.access_lists import ALLOW, DENY, AccessList
from keepalive_py.config.blocks.check import CheckConfig
from keepalive_py.config.blocks.virtual_server import Service, ServiceHead
from keepalive_py.config.blocks.virtual_server_group import MemberLine
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.config.blocks.vrrp.top_level import VRRP_KEYWORDS
from keepalive_py.config.model import Config, RealServer, VirtualServer
from keepalive_py.config.schema.declarations import Kind, keywords_of
from keepalive_py.config.schema.value_types import Block, Lines, Script, StatusCodes
from keepalive_py.dataclasses import dataclass

__all__ = ["Change", "ChangeKind", "diff", "service_name", "shown"]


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
        for block in self.place:
            match block.split():
                case ["virtual_server", "fwmark", mark, *_]:
                    names["service"] = f"FWM {mark}"
                case ["virtual_server", address, port, protocol] if address != "group":
                    names["service"] = f"[{address}]:{protocol.lower()}:{port}"
                case ["real_server" | "backup_real_server", address, port]:
                    service_parts = names.get("service", "").split(":")  # it ends with protocol and port
                    protocol = service_parts[-2] if len(service_parts) > 1 else "none"
                    names["server"] = f"[{address}]:{protocol}:{port}"
                case ["vrrp_instance" | "bfd_instance", name]:
                    names["instance"] = name
        return names


ConfigPath = tuple[str, ...]


def diff(old: Config, new: Config) -> list[Change]:
    """Compare two models: globals first, then services with their servers and checks."""
    return [
        *_fields(old.global_defs, new.global_defs, ("global_defs",)),
        *_optional(old.ssl, new.ssl, ("SSL",)),
        *_named(old.track_files, new.track_files, "track_file"),
        *_named(old.bfd_instances, new.bfd_instances, "bfd_instance"),
        *_lists(_group_lines(old), _group_lines(new), "virtual_server_group"),
        *_lists(_local_lines(old), _local_lines(new), "local_address_group"),
        *_access_lists(old.allow_lists, new.allow_lists, ALLOW),
        *_access_lists(old.deny_lists, new.deny_lists, DENY),
        *_vrrp(old, new),
        *_extension_changes(_extensions(old), _extensions(new)),
        *_pairs(*_changed_services(old, new), _service_place, _service_changes),
    ]


def service_name(service: VirtualServer) -> str:
    """Return the head line of a virtual server, with its protocol."""
    head = ServiceHead().write(Service(service.endpoint, service.fwmark, service.group))
    if service.fwmark is not None:
        return f"virtual_server {head}"
    return f"virtual_server {head} {service.protocol.name}"


# Indexing: which block is compared with which


def _numbered(names: Iterable[Hashable], values: Iterable[Any]) -> dict[Hashable, Any]:
    """Index values by (name, count), where the count distinguishes values with the same name."""
    result: dict[Hashable, Any] = {}
    for name, value in zip(names, values, strict=True):
        count = 1
        while (name, count) in result:
            count += 1
        result[name, count] = value
    return result


def _changed_services(
    old: Config, new: Config
) -> tuple[dict[Hashable, VirtualServer], dict[Hashable, VirtualServer]]:
    """Index the virtual servers of both sides for `_pairs`, without those that are known to be unchanged.

    A reload reuses the object of an unchanged virtual server, so identity finds those without a comparison.
    """
    same = set(map(id, old.virtual_servers)) & set(map(id, new.virtual_servers))
    before = [service for service in old.virtual_servers if id(service) not in same]
    after = [service for service in new.virtual_servers if id(service) not in same]
    return _numbered(map(service_name, before), before), _numbered(map(service_name, after), after)


def _servers(service: VirtualServer) -> dict[Hashable, RealServer]:
    return _numbered((server.endpoint for server in service.real_servers), service.real_servers)


def _extensions(config: Config) -> dict[Hashable, Any]:
    pairs = [(name, block) for name, blocks in config.extensions.items() for block in blocks]
    return _numbered((name for name, _ in pairs), (block for _, block in pairs))


def _group_lines(config: Config) -> dict[str, list[str]]:
    kind = MemberLine()
    return {name: [kind.write(member) for member in group.members] for name, group in config.groups.items()}


def _local_lines(config: Config) -> dict[str, list[str]]:
    groups = config.local_address_groups
    return {name: [str(span) for span in group.addresses] for name, group in groups.items()}


def _access_lists(
    old: Mapping[str, AccessList], new: Mapping[str, AccessList], block: str
) -> Iterable[Change]:
    """Compare access lists. Only those that differ are converted to text, as one can have 100,000 lines."""
    return _lists(_differing_lists(old, new), _differing_lists(new, old), block)


def _differing_lists(
    lists: Mapping[str, AccessList], others: Mapping[str, AccessList]
) -> dict[str, list[str]]:
    return {
        name: list(map(str, access_list.entries))
        for name, access_list in lists.items()
        if others.get(name) != access_list
    }


# Comparing


def _pairs(
    old: Mapping[Hashable, Any],
    new: Mapping[Hashable, Any],
    place: Callable[[Any], ConfigPath],
    inside: Callable[[Any, Any, ConfigPath], Iterable[Change]],
) -> Iterator[Change]:
    """Compare two indexes of blocks. `place` returns the path of a block; `inside` compares two blocks."""
    for key, value in old.items():
        if key not in new:
            yield Change(ChangeKind.REMOVED, place(value))
    for key, value in new.items():
        if key not in old:
            yield Change(ChangeKind.ADDED, place(value))
        elif old[key] != value:
            yield from inside(old[key], value, place(value))


def _fields(old: Any, new: Any, place: ConfigPath, skip: tuple[str, ...] = ()) -> Iterator[Change]:
    """Compare the fields of two blocks of the same class."""
    block: type = type(new)
    for name, label, kind in _labels(block):
        before = getattr(old, name)
        after = getattr(new, name)
        if before != after and name not in skip:
            yield Change(ChangeKind.CHANGED, place, label, _written(before, kind), _written(after, kind))


class _ComparedField(NamedTuple):
    name: str
    label: str  # its keyword, if it has one
    kind: Kind | None


@cache
def _labels(block: type) -> tuple[_ComparedField, ...]:
    # Reversed, so that the keyword of the field itself wins over extra keywords that set the same field.
    keywords = {keyword.into: keyword for keyword in reversed(list(keywords_of(block)))}
    labels: list[_ComparedField] = []
    for field in dataclasses.fields(block):
        if not field.compare:
            continue
        keyword = keywords.get(field.name)
        if keyword is None:
            labels.append(_ComparedField(field.name, field.name, None))
        else:
            labels.append(_ComparedField(field.name, keyword.name, keyword.kind))
    return tuple(labels)


def _written(value: Any, kind: Kind | None) -> str:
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
    if dataclasses.is_dataclass(value) and type(value).__str__ is object.__str__:
        return _block_shown(value)
    return str(value)


def _block_shown(value: Any) -> str:
    """Format the settings that differ from the default, as KEYWORD=VALUE."""
    parts = []
    for field in dataclasses.fields(value):
        current = getattr(value, field.name)
        if field.compare and current != field.default:
            kind = getattr(field.metadata.get("keyword"), "kind", None)
            text = kind.write(current) if isinstance(kind, StatusCodes) else shown(current)
            parts.append(f"{field.name}={text}")
    return f"({', '.join(parts)})"


def _optional(old: Any, new: Any, place: ConfigPath) -> Iterator[Change]:
    if old is None or new is None:
        if old is not new:
            yield Change(ChangeKind.ADDED if old is None else ChangeKind.REMOVED, place)
    else:
        yield from _fields(old, new, place)


def _named(old: Mapping[str, Any], new: Mapping[str, Any], keyword: str) -> Iterator[Change]:
    return _pairs(old, new, lambda block: (f"{keyword} {block.name}",), _fields)  # type: ignore[arg-type]


def _vrrp(old: Config, new: Config) -> Iterator[Change]:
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
            yield from _line_changes([*map(write, before)], [*map(write, after)], (keyword.name,))
        elif keyword.name == "vrrp_script":
            yield from _pairs(before, after, lambda block: (f"vrrp_script {block.name}",), _checked_changes)
        elif isinstance(kind, Block) and kind.keyed:
            yield from _named(before, after, keyword.name)
        else:
            yield Change(ChangeKind.CHANGED, (keyword.name,), "content", shown(before), shown(after))


def _lists(old: Mapping[str, list[str]], new: Mapping[str, list[str]], keyword: str) -> Iterator[Change]:
    """Compare named lists, such as groups, line by line."""
    for name in dict.fromkeys([*old, *new]):
        place = (f"{keyword} {name}",)
        if name not in new:
            yield Change(ChangeKind.REMOVED, place)
        elif name not in old:
            yield Change(ChangeKind.ADDED, place)
        else:
            yield from _line_changes(old[name], new[name], place)


def _line_changes(old: list[str], new: list[str], place: ConfigPath) -> Iterator[Change]:
    before = dict.fromkeys(old)
    after = dict.fromkeys(new)
    for line in before:
        if line not in after:
            yield Change(ChangeKind.REMOVED, (*place, line))
    for line in after:
        if line not in before:
            yield Change(ChangeKind.ADDED, (*place, line))


def _extension_changes(old: dict[Hashable, Any], new: dict[Hashable, Any]) -> Iterator[Change]:
    """Compare the blocks of extensions."""
    for key in dict.fromkeys([*old, *new]):
        before = old.get(key)
        after = new.get(key)
        if before == after:
            continue
        # The key is (keyword, count), from `_numbered`.
        place = (str(key[0]) if isinstance(key, tuple) else str(key),)
        if before is None:
            yield Change(ChangeKind.ADDED, place)
        elif after is None:
            yield Change(ChangeKind.REMOVED, place)
        elif dataclasses.is_dataclass(after) and type(before) is type(after):
            yield from _fields(before, after, place)
        else:
            yield Change(ChangeKind.CHANGED, place, "content", "(old)", "(new)")


def _service_place(service: VirtualServer) -> ConfigPath:
    return (service_name(service),)


def _service_changes(old: VirtualServer, new: VirtualServer, place: ConfigPath) -> Iterator[Change]:
    # The real servers are compared below. The other skipped fields make up the service's name.
    yield from _fields(old, new, place, skip=("real_servers", "protocol", "endpoint", "fwmark", "group"))

    def server_place(server: RealServer) -> ConfigPath:
        if server.is_pattern:
            return (*place, f"{server.block_name} {server.label}")
        return (*place, f"{server.block_name} {server.endpoint.address} {server.endpoint.port}")

    yield from _pairs(_servers(old), _servers(new), server_place, _checked_changes)


def _checked_changes(
    old: RealServer | TrackScript, new: RealServer | TrackScript, place: ConfigPath
) -> Iterator[Change]:
    """Compare two blocks that have checks."""
    yield from _fields(old, new, place, skip=("checks", "endpoint"))
    yield from _pairs(*_matched(old.checks, new.checks), lambda check: (*place, check.KIND), _fields)


def _matched(
    old: Iterable[CheckConfig], new: Iterable[CheckConfig]
) -> tuple[dict[Hashable, CheckConfig], dict[Hashable, CheckConfig]]:
    """Index the checks of both sides so that checks to be compared have the same key.

    Checks with the same `identity()`, which keepalived considers the same check, are paired first. The
    remaining checks are paired by kind, in their order."""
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
    old_by_key.update(_numbered((check.KIND for check in before), before))
    new_by_key.update(_numbered((check.KIND for check in after), after))
    return old_by_key, new_by_key
