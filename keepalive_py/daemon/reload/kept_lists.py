"""Keeps the last allow list of a service whose files have lost it by accident.

A reload refuses such files, but a start runs them. Without this module, the service would then admit every
client. These accidents count:

- All allow lists of the service are empty.
- A file has vanished that defined a list or attached it.
- The file that attached the list lacks a brace, or its block matches no service, as after a changed port.

Removing `waddr_group_name` from a file is no accident.

Only that service is affected, and everything else runs as the files say. Its clients are those that it had
before, so if the files were right after all, nobody is cut off, and the operator confirms them. The list is
kept until then, or until the files give the service a list or take the keyword away.

The kept lists are saved with each generation. They are a part of the running `Config`, under names that end
with SUFFIX, so the dataplanes and trials treat them like any other list.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from keepalive_py.config.blocks.access_lists import UNREAD, AccessList
from keepalive_py.config.language.diagnostics import Diagnostic, Span
from keepalive_py.config.language.source import SourceProblem, matching_paths
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.side_file import UnmatchedBlock
from keepalive_py.config.tools.diff import stored_name
from keepalive_py.net import AddressRange, parse_address
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system.stored import Json, typed

__all__ = ["KEPT_CODE", "KEPT_REMEDY", "NO_LISTS", "KeptLists", "last_lists"]

SUFFIX: Final = " (kept)"
KEPT_CODE: Final = "kept-list"  # replaces the code of a diagnostic whose effect a kept list prevents
LIST_CODES: Final = ("empty-allow-list", "unknown-group", "incomplete-list")
KEPT_REMEDY: Final = (
    "restore the list, or remove `waddr_group_name` if a file still has it, and reload; "
    "`keepalive-ctl reload --confirm` drops the kept list, which can admit all clients"
)


class LastList(NamedTuple):
    """An allow list as it ran. `files` are the file with its block, and the files that include that one."""

    entries: tuple[AddressRange | str, ...]
    files: tuple[str, ...]


class Attachment(NamedTuple):
    """The lists of a service. `files` lead to its `waddr_group_name`. `cause` says how the lists got lost."""

    names: tuple[str, ...]
    files: tuple[str, ...]
    cause: str = ""


class KeptLists(NamedTuple):
    """Allow lists by their name, and the services that have them, by `stored_name`."""

    lists: Mapping[str, LastList]
    services: Mapping[str, Attachment]

    def lost_in(
        self, config: Config, capture: ConfigSnapshot, diagnostics: Sequence[Diagnostic]
    ) -> KeptLists:
        """Return the part that the configuration has lost by accident. `capture` has its texts."""
        blocks = _blocks_by_service(config) if self.services else {}
        lost = {}
        for service, last in self.services.items():
            if service in blocks and (
                cause := self._accident(last, blocks[service], config, capture, diagnostics)
            ):
                lost[service] = Attachment(last.names, _attaching_files(blocks[service]) or last.files, cause)
        return KeptLists({name: self.lists[name] for last in lost.values() for name in last.names}, lost)

    def _accident(
        self,
        last: Attachment,
        blocks: list[VirtualServer],
        config: Config,
        capture: ConfigSnapshot,
        diagnostics: Sequence[Diagnostic],
    ) -> str:
        """Return what has taken the lists from the service with these blocks, or ""."""
        names = _list_names(blocks)
        if not names:
            if last.cause in _unmatched_blocks(config):  # `last_lists` has found the block that was its own
                return last.cause
            return _vanished(last.files, capture) or _lacks_brace(last.files, diagnostics)
        lists = [config.allow_lists.get(name) for name in names]
        if all(each is not None and set(each.entries) <= {UNREAD} for each in lists):
            return f"allow_address_group {', '.join(names)} is empty"
        if None in lists:
            return _vanished((path for name in last.names for path in self.lists[name].files), capture)
        return ""

    def added_to(self, config: Config) -> Config:
        """Return the configuration in which the services have these lists in place of their own."""
        lists = {name: AccessList(name, last.entries) for name, last in self.lists.items()}
        services = []
        for vs in config.virtual_servers:
            last = self.services.get(stored_name(vs))
            services.append(vs if last is None else replace(vs, allow_list=last.names))
        return replace(config, allow_lists={**config.allow_lists, **lists}, virtual_servers=tuple(services))

    def reworded(self, diagnostics: Iterable[Diagnostic], config: Config) -> tuple[Diagnostic, ...]:
        """Correct the diagnostics of `config` which say that one of these services is open or closed."""
        blocks = [vs for vs in config.virtual_servers if stored_name(vs) in self.services]
        lists = [config.allow_lists[name] for name in _list_names(blocks) if name in config.allow_lists]
        positions = {vs.allow_list_where for vs in blocks} | {each.where for each in lists}
        return tuple(
            _as_kept(each) if each.code in LIST_CODES and each.subject in positions else each
            for each in diagnostics
        )

    def lines(self) -> list[str]:
        return [
            f"{service} keeps its last allow list, because {last.cause}"
            for service, last in self.services.items()
        ]

    def as_json(self) -> Json:
        lists = {
            name: {"entries": list(map(_entry_as_json, last.entries)), "files": last.files}
            for name, last in self.lists.items()
        }
        return {"lists": lists, "services": {name: last._asdict() for name, last in self.services.items()}}

    @classmethod
    def from_json(cls, saved: Json) -> KeptLists:
        """Raises ValueError, KeyError, TypeError, AttributeError."""
        lists = {
            name: LastList(tuple(map(_parse_entry, last["entries"])), _strings(last["files"]))
            for name, last in saved["lists"].items()
        }
        services = {
            service: Attachment(_strings(last["names"]), _strings(last["files"]), typed(last["cause"], str))
            for service, last in saved["services"].items()
        }
        if not all(name in lists for last in services.values() for name in last.names):
            raise ValueError("a kept list is missing")
        return cls(lists, services)


NO_LISTS: Final = KeptLists({}, {})


def last_lists(old: Config, old_capture: ConfigSnapshot, kept: KeptLists, new: Config) -> KeptLists:
    """Return the allow lists that the services of `new` had in `old`, where `kept` was in force.

    A new service counts as having had the lists that it names, or those of its `_predecessor`, so that a
    changed port does not open it.
    """
    if not old.allow_lists and not any(vs.allow_list for vs in old.virtual_servers):
        return NO_LISTS
    lists = dict(kept.lists)
    services = {}
    old_blocks = _blocks_by_service(old)
    new_blocks = _blocks_by_service(new)
    unmatched = _unmatched_blocks(new)
    # A block that has lost its service can remain as a service of its own.
    remains = {block.where for block in unmatched.values()}
    staying = {stored_name(vs) for vs in new.virtual_servers if vs.where not in remains}
    removed = {service: blocks for service, blocks in old_blocks.items() if service not in staying}
    old_heads = {vs.head for vs in old.virtual_servers} | {block.head for block in old.unmatched_blocks}
    for service, blocks in new_blocks.items():
        former = service
        if service not in old_blocks and not _list_names(blocks):
            former = _predecessor(blocks[0], removed) or service
        if former in kept.services:
            services[service] = kept.services[former]
            continue
        before = old_blocks.get(former, [])
        names = _list_names(before) or [name for name in _list_names(blocks) if name in old.allow_lists]
        kept_names = []
        for name in names:
            # A list that did not exist has closed the service, and so does the entry UNREAD.
            written = old.allow_lists.get(name, AccessList(name, (UNREAD,)))
            if written.entries:
                kept_names.append(_add(lists, name, LastList(written.entries, _files_of(written.where))))
            elif name + SUFFIX in kept.lists and not before:
                kept_names.append(name + SUFFIX)
        if kept_names:
            # A cached block can name a file from which it has moved since.
            files = tuple(path for path in _attaching_files(before) if path in old_capture.texts)
            # Its own block has its former first line, or a new one with a typo.
            own_blocks = (
                description
                for description, block in unmatched.items()
                if block.where
                and block.where.file in files
                and (block.head == before[0].head or block.head not in old_heads)
            )
            services[service] = Attachment(tuple(kept_names), files, cause=next(own_blocks, ""))
    return KeptLists(lists, services)


def _predecessor(moved: VirtualServer, removed: Mapping[str, list[VirtualServer]]) -> str | None:
    """Return the one removed service of which only the address or the port may have changed, or None.

    It was in the same file, and had the same real servers.
    """

    def traits(vs: VirtualServer) -> tuple[object, ...]:
        return vs.where and vs.where.file, {rs.endpoint.address for rs in vs.real_servers}

    def is_alike(old: VirtualServer) -> bool:
        was, now = old.endpoint, moved.endpoint
        has_changed_both = was and now and was.address != now.address and was.port != now.port
        return not has_changed_both and traits(old) == traits(moved)

    alike = [service for service, blocks in removed.items() if is_alike(blocks[0])]
    return alike[0] if len(alike) == 1 else None


def _unmatched_blocks(config: Config) -> dict[str, UnmatchedBlock]:
    """Return the blocks of the side file whose access list extends no service, each by its description."""
    return {
        f"{block.title} in {block.where.file} matches no service": block
        for block in config.unmatched_blocks
        if block.where is not None and block.has_access_list and not block.has_main_keywords
    }


def _lacks_brace(paths: Sequence[str], diagnostics: Iterable[Diagnostic]) -> str:
    """Describe the first of these files in which one block may have swallowed the next; else return ""."""
    for diagnostic in diagnostics:
        if diagnostic.code == "missing-brace" and diagnostic.subject and diagnostic.subject.file in paths:
            return f"{diagnostic.subject.file} lacks a brace"
    return ""


def _add(lists: dict[str, LastList], name: str, last: LastList) -> str:
    """Add a list, and return its name there. Another service may keep an older list of the same name."""
    name += SUFFIX
    while lists.setdefault(name, last) != last:
        name += SUFFIX
    return name


def _as_kept(diagnostic: Diagnostic) -> Diagnostic:
    summary = diagnostic.summary.removesuffix(": it denies nobody")
    return replace(diagnostic, code=KEPT_CODE, summary=summary, notes=("the last list is kept",), omitted=())


def _blocks_by_service(config: Config) -> dict[str, list[VirtualServer]]:
    """Group the blocks, because a service has the lists of all its blocks."""
    blocks: dict[str, list[VirtualServer]] = {}
    for vs in config.virtual_servers:
        blocks.setdefault(stored_name(vs), []).append(vs)
    return blocks


def _list_names(blocks: Sequence[VirtualServer]) -> list[str]:
    return list(dict.fromkeys(name for vs in blocks for name in vs.allow_list or ()))


def _attaching_files(blocks: Sequence[VirtualServer]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(path for vs in blocks for path in _files_of(vs.allow_list_where)))


def _files_of(line: Span | None) -> tuple[str, ...]:
    """Return the file of a line, and those that include it."""
    return () if line is None else (line.file, *_files_of(line.origin.included_from))


def _vanished(paths: Iterable[str], capture: ConfigSnapshot) -> str:
    """Describe the first file that the configuration still asks for, and that gives no text; else return "".

    A file that has only a comment, or is a link to /dev/null, was switched off on purpose.
    """
    for path in paths:
        if path in capture.texts:
            if not capture.texts[path].strip(b" \t\r\n\0"):
                return f"{path} is blank"
        elif path in capture.problems:
            if capture.problems[path] is not SourceProblem.NULL:
                return f"{path} is missing or unreadable"
        elif any(_would_match(pattern, path) for pattern in capture.matches):
            return f"{path} is missing or unreadable"
    return ""


def _would_match(pattern: str, path: str) -> bool:
    return bool(matching_paths(pattern, lambda _: path.split("/"), lambda found: found == path))


def _entry_as_json(entry: AddressRange | str) -> str | list[str]:
    return entry if isinstance(entry, str) else [str(entry.first), str(entry.last)]


def _parse_entry(saved: str | list[str]) -> AddressRange | str:
    return saved if isinstance(saved, str) else AddressRange(*map(parse_address, _strings(saved)))


def _strings(saved: object) -> tuple[str, ...]:
    return tuple(typed(each, str) for each in typed(saved, list))
