"""A check that a server has got from its pool gives way to one that `set` describes.

A script may add a server with one command, and give it a check with the next. Only a comment in the file can
tell the second command that the check which it finds is a default, and not what somebody has chosen.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.editing.document import Splice
from keepalive_py.editing.findings import warning
from keepalive_py.editing.keyword_paths import declarations, descend
from keepalive_py.editing.keywords import set_in
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.pools import FOR_CHECKS, KINDS, WRITTEN_MARK
from keepalive_py.editing.scopes import ServerBlock, select_servers
from keepalive_py.editing.session import Node
from keepalive_py.editing.values import Request, is_off

__all__ = ["adopt", "give_way", "paths_for"]

# These say when a check runs or gives up, and not what it tests.
TIMING: Final = {*FOR_CHECKS, "connect_timeout", "misc_timeout", "nb_get_retry"} - {"virtualhost"}
ABOUT_THE_PAGE: Final = ("digest", "regex")


def give_way(node: Node, path: str, value: Request, service: str | None, server: str) -> None:
    """Before `set`, remove the inherited blocks that the value replaces, and warn of what stays."""
    steps = [step.strip() for step in path.split("/")]
    if steps[0].partition(" ")[0] not in KINDS:
        return
    layout = node.layout
    splices: list[Splice] = []
    findings: list[Diagnostic] = []
    for block in select_servers(layout, service, server):
        if is_off(declarations(block.scope.grammar, steps)[-1], value):
            return
        checks = _inherited(layout, block, steps[0])
        replaced = _replaced(layout, block, steps, value)
        for entry in replaced:
            is_in_side = entry.parent in block.scope.side
            splices.append(
                block.scope.remove_from_side(layout, entry) if is_in_side else layout.remove(entry)
            )
        is_changed = bool(replaced or set_in(layout, [block.scope], path, value))
        if is_changed and len(checks) == 1 and len(steps) > 2:
            splices += _mark_removal(layout, checks[0])
        if is_changed:
            findings += _findings(layout, block, steps, replaced)
        if is_changed and not replaced and steps[-1] == "path":
            findings += _expectations_of_old_page(layout, block, steps)
    node.apply(splices)
    node.remarks.append(lambda _: findings)


def paths_for(layout: Layout, path: str, service: str | None, server: str) -> list[str]:
    """Return a path for each of several inherited checks if `path` leads to a timeout or the like, which
    suits them all. Return any other path as it is."""
    kind, _, keyword = path.partition("/")
    if kind not in KINDS or keyword not in TIMING:
        return [path]
    count = min(len(_inherited(layout, block, kind)) for block in select_servers(layout, service, server))
    return [f"{kind} {number + 1}/{keyword}" for number in range(count)] if count > 1 else [path]


def adopt(node: Node, path: str, service: str | None, server: str | None) -> None:
    """Remove the mark of an inherited check to which a block is added, so that `set` spares that block."""
    kind = re.split("[ /]", path)[0]
    if server is not None and kind in KINDS and "/" in path:
        layout = node.layout
        checks = (each for block in select_servers(layout, service, server) for each in _checks(block, kind))
        node.apply([splice for check in checks for splice in _mark_removal(layout, check)])


def _checks(server: ServerBlock, *kinds: str) -> list[Entry]:
    return [check for part in (*server.scope.main, *server.scope.side) for check in part.named(*kinds)]


def _inherited(layout: Layout, server: ServerBlock, kind: str) -> list[Entry]:
    """Return the checks of this kind if all of them come from the pool."""
    checks = _checks(server, kind)
    return checks if all(_mark_removal(layout, check) for check in checks) else []


def _mark_removal(layout: Layout, check: Entry) -> list[Splice]:
    """Return the splice that removes the mark of an inherited check. Any other check has none."""
    if not layout.is_editable(check):
        return []
    document = layout.document(check.file)
    mark = WRITTEN_MARK.match(document.text, document.end_of(check.last_line))
    return [Splice(check.file, *mark.span())] if mark else []


def _replaced(layout: Layout, server: ServerBlock, steps: Sequence[str], value: Request) -> list[Entry]:
    """Return the inherited blocks among which the path does not choose, or the `url` of another page."""
    checks = _inherited(layout, server, steps[0])
    is_of_page = len(steps) > 2
    if not checks or len(steps) == 1 or (is_of_page and steps[-1] != "path"):
        return []
    if len(checks) > 1:
        return checks
    pages = checks[0].named(steps[1]) if is_of_page else []
    has_path = len(pages) == 1 and not set_in(layout, [server.scope], "/".join(steps), value)
    return [] if has_path else pages


def _findings(
    layout: Layout, server: ServerBlock, steps: Sequence[str], replaced: Sequence[Entry]
) -> Iterator[Diagnostic]:
    kind = steps[0].partition(" ")[0]
    name = server.endpoint
    lost = [line.keyword for block in replaced for line in block.children if line.keyword != steps[-1]]
    if lost or len(replaced) > 1:
        what = f"the {len(replaced)} `{replaced[0].keyword}` blocks"
        if len(replaced) == 1:
            what = f"the `url` with {', '.join(lost)}"
        advice = "to change only one line of an inherited block, give its number, as in `url 1`"
        yield warning(
            "replaces-inherited", f"this replaces {what} that {name} got from its pool", None, advice
        )
    if not _checks(server, kind):
        for other in sorted({check.keyword for check in _checks(server, *KINDS)}):
            if _inherited(layout, server, other):
                summary = f"{name} must also pass the {other} that it got from its pool"
                yield warning("keeps-inherited", summary, None, f"if it should not, unset {other}")
    elif len(steps) > 1 and steps[-1] not in TIMING:
        checks = [check for check in _inherited(layout, server, steps[0]) if check not in replaced]
        lines = [line for check in checks for line in check.children if not line.is_block]
        if kept := sorted({line.keyword for line in lines} - TIMING - {steps[1]}):
            summary = f"the {kind} of {name} comes from its pool, and keeps its {', '.join(kept)}"
            yield warning("keeps-inherited", summary, None, "unset what does not fit the new value")


def _expectations_of_old_page(
    layout: Layout, server: ServerBlock, steps: Sequence[str]
) -> Iterator[Diagnostic]:
    scope, missing = descend(layout, server.scope, steps, declarations(server.scope.grammar, steps))
    if not missing:
        for url in (*scope.main, *scope.side):
            for line in url.named(*ABOUT_THE_PAGE):
                summary = (
                    f"the `{line.keyword}` of the old path stays, so {server.endpoint} may fail its check"
                )
                yield warning("keeps-expectation", summary, None, "set or unset it, if the page differs")
