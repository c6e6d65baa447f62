"""The results of `config diff` and `config lint` as values, for the commands and the library.

One file can serve several nodes through its `@ID` lines, so the functions take the result of each node by
name. `merged` lists a diagnostic of several nodes once, and names the nodes unless all have it.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from keepalive_py.config.build import Loaded
from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.model import Config
from keepalive_py.config.tools import diff
from keepalive_py.config.tools.lint import lint, notes
from keepalive_py.editing.nodes import OTHER_NODES, Reading, describe_nodes, merged
from keepalive_py.notify.script_text import all_scripts, changes_table, find_locations

__all__ = ["Change", "changes_between", "errors_of", "notes_of", "warnings_of"]

KINDS: Mapping[diff.ChangeKind, Literal["added", "removed", "changed"]] = {
    diff.ChangeKind.ADDED: "added",
    diff.ChangeKind.REMOVED: "removed",
    diff.ChangeKind.CHANGED: "changed",
}
# The sign that begins the line of a change: +, - or ~.
MARKS: Mapping[str, str] = {word: kind.value for kind, word in KINDS.items()}


@dataclass(frozen=True, kw_only=True)
class Change:
    """One difference in meaning between two configurations.

    - `blocks`: the path of the block that differs, from the outermost block inwards.
    - `keyword`, `old`, `new`: a changed setting and its values as text; None for a whole block.
    - `service_name`: the `name` of the virtual server that contains the block, if it has one.
    - `config_ids`: the nodes that have this difference; empty if all have it.

    `kind` is `added`, `removed` or `changed`.
    """

    kind: Literal["added", "removed", "changed"]
    blocks: tuple[str, ...]
    keyword: str | None = None
    old: str | None = None
    new: str | None = None
    service_name: str | None = None
    config_ids: tuple[str, ...] = ()

    def __str__(self) -> str:
        first, *parts = self.blocks
        if self.service_name is not None:
            first += f" ({self.service_name})"
        if self.keyword is not None:
            parts.append(f"{self.keyword} {self.old} -> {self.new}")
        nodes = f" (on {describe_nodes(self.config_ids)})" if self.config_ids else ""
        return f"{MARKS[self.kind]} {': '.join([first, *parts])}{nodes}"


def changes_between(pairs: Mapping[str, tuple[Config, Config]]) -> list[Change]:
    """Compare the old and the new configuration of each node. Equal changes of several nodes are merged."""
    changes = {name: _changes(old, new) for name, (old, new) in pairs.items()}
    if len(changes) == 1:
        return changes.popitem()[1]
    nodes: dict[Change, list[str]] = {}
    # OTHER_NODES stands for the nodes that no line names, and is listed last.
    for name in sorted(changes, key=lambda node: (node == OTHER_NODES, node)):
        for change in dict.fromkeys(changes[name]):
            nodes.setdefault(change, []).append(name)
    return [
        change if len(names) == len(pairs) else replace(change, config_ids=tuple(names))
        for change, names in nodes.items()
    ]


def _changes(old: Config, new: Config) -> list[Change]:
    # `diff.service_title` is the head line, such as "virtual_server 192.0.2.1 80 TCP", and not the `name`.
    names_by_head = {diff.service_title(vs): vs.name for vs in (*old.virtual_servers, *new.virtual_servers)}
    return [
        Change(
            kind=KINDS[change.kind],
            blocks=change.place,
            keyword=change.field or None,
            old=change.old if change.field else None,
            new=change.new if change.field else None,
            service_name=names_by_head.get(change.place[0]),
        )
        for change in diff.diff(old, new)
    ]


def errors_of(nodes: Mapping[str, Loaded]) -> list[Diagnostic]:
    """Return the errors because of which a node ignores a part of the files, or cannot use them at all."""
    return list(merged({name: _errors(loaded) for name, loaded in nodes.items()}))


def _errors(loaded: Loaded) -> list[Diagnostic]:
    if loaded.config is None:
        return [diagnostic for diagnostic in loaded.diagnostics if diagnostic.severity is not Severity.NOTE]
    return [
        diagnostic
        for diagnostic in loaded.diagnostics
        if diagnostic.severity is Severity.ERROR and diagnostic.is_loss
    ]


def warnings_of(nodes: Mapping[str, Reading]) -> list[Diagnostic]:
    """Return the findings of lint for all nodes."""
    return list(merged({name: _warnings(reading) for name, reading in nodes.items()}))


def notes_of(nodes: Mapping[str, Reading]) -> list[Diagnostic]:
    """Return the notes of lint for all nodes."""
    return list(merged({name: _notes(reading) for name, reading in nodes.items()}))


def _notes(reading: Reading) -> list[Diagnostic]:
    config = reading.written.config
    return _placed([*notes(config), *_scripts_with_ipvsadm(config)], reading) if config else []


def _scripts_with_ipvsadm(config: Config) -> Iterator[Diagnostic]:
    """Yield a note for each program that changes the table. That may be meant for other services."""
    scripts = list(all_scripts(config))
    by_program = {script.argv[0]: script for script in reversed(scripts)}
    for program, lines in find_locations(scripts, changes_table).items():
        script = by_program[program]
        summary = f"{script.program} changes the table with ipvsadm, at {lines}"
        remedy = "a reload undoes changes of the configured services: write the setting in the configuration"
        yield Diagnostic(
            Severity.NOTE, "script-runs-ipvsadm", summary, script.where, notes=(remedy,), is_secret=True
        )


def _warnings(reading: Reading) -> list[Diagnostic]:
    """Return the findings of lint for one node, with their positions in the template if there is one."""
    # `written` is the parser's result, and `ready` the same after this host has examined scripts and keys.
    if reading.written.config is None or reading.ready.config is None:
        return []
    return _placed([*lint(reading.written.config), *_missing_functions(reading.ready.config)], reading)


def _placed(warnings: Iterable[Diagnostic], reading: Reading) -> list[Diagnostic]:
    return [
        dataclasses.replace(warning, subject=warning.subject and reading.place(warning.subject))
        for warning in warnings
    ]


def _missing_functions(config: Config) -> Iterator[Diagnostic]:
    """Yield a warning for each function of a PYTHON_CHECK that its file does not define. No code runs."""
    if not config.has_python_checks():
        return
    from keepalive_py.python_checks.sharing import names_in

    # `call` is "FILE:FUNCTION" or "MODULE:FUNCTION"; other kinds of checks have none. Only a file with an
    # absolute path is examined.
    calls = {getattr(check, "call", ""): check for check in config.all_checks()}
    for call, check in calls.items():
        file, _, function = call.rpartition(":")
        # `names_in` gives None if the file cannot be parsed, or may create names at run time.
        names = names_in(file) if file.startswith("/") and os.path.isfile(file) else None
        if names is not None and function.partition(".")[0] not in names:
            meant = nearest(function, names)
            summary = f"{file} has no function `{function}`" + (f": did you mean `{meant}`?" if meant else "")
            yield Diagnostic(Severity.WARNING, "unknown-function", summary, check.where, loses=False)
