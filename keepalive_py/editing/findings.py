"""What the user should know of an edit's result: above all, the warnings that the files did not have before.

A *finding* is a `Diagnostic` that does not refuse the edit. Those that depend on the request, and not only on
its result, are the `remarks` of a `Node`.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final, Literal

from keepalive_py.config.blocks.vrrp.routes import VirtualRoute
from keepalive_py.config.build import Loaded
from keepalive_py.config.language.diagnostics import Diagnostic, Severity, Span
from keepalive_py.config.language.new_diagnostics import new_diagnostics
from keepalive_py.config.missing_rule import addresses_of
from keepalive_py.config.model import Config
from keepalive_py.config.tools.diff import service_title
from keepalive_py.config.tools.lint import lint_across_services, lint_service
from keepalive_py.editing.nodes import Reading
from keepalive_py.editing.reports import warnings_of
from keepalive_py.net import Address

__all__ = [
    "FAILS_TEST",
    "ROUTE_SELECTORS",
    "Finding",
    "attributes_of",
    "destination_of",
    "finding_of",
    "new_findings",
    "note",
    "of_links",
    "of_text_only",
    "of_unread_parts",
    "warning",
]

# Routes to one destination that differ in one of these attributes serve different purposes.
ROUTE_SELECTORS: Final = ("table", "priority", "tos", "src")
ROUTE_DEFAULTS: Final = (("table", "main"), ("table", 254), ("priority", 0), ("tos", 0))
FAILS_TEST: Final = "a reload accepts this, but `-t` fails for it"
SEVERITIES: Final[Mapping[Severity, Literal["note", "warning", "error"]]] = {
    Severity.NOTE: "note",
    Severity.WARNING: "warning",
    Severity.ERROR: "error",
}


@dataclass(frozen=True, kw_only=True)
class Finding:
    """A setting that is probably wrong, or an error in a file that was loaded with `strict=False`.

    Only an `Editor` gives the severity `note`, for something that it has decided or left as it was.
    """

    severity: Literal["note", "warning", "error"]
    code: str
    summary: str
    notes: tuple[str, ...]
    file: str | None
    line: int | None

    def __str__(self) -> str:
        where = "" if self.file is None else f"{self.file}:{self.line}: "
        return f"{where}{self.severity}[{self.code}]: {self.summary}"


def finding_of(diagnostic: Diagnostic) -> Finding:
    return Finding(
        severity=SEVERITIES[diagnostic.severity],
        code=diagnostic.code,
        summary=diagnostic.summary,
        notes=diagnostic.notes,
        file=None if diagnostic.subject is None else diagnostic.subject.file,
        line=None if diagnostic.subject is None else diagnostic.subject.line,
    )


def warning(code: str, summary: str, where: Span | None, *notes: str) -> Diagnostic:
    return Diagnostic(Severity.WARNING, code, summary, where, notes=notes, loses=False)


def note(code: str, summary: str, where: Span | None, *notes: str) -> Diagnostic:
    return Diagnostic(Severity.NOTE, code, summary, where, notes=notes, loses=False)


def new_findings(
    before: Loaded, after: Loaded, examine: Callable[[Loaded], Reading], place: Callable[[Span], Span]
) -> list[Diagnostic]:
    """Return the warnings of the parser and of lint that only `after` has.

    `place` maps a position in a rendered text to its template.
    """
    if before is after:
        return []
    assert before.config is not None
    assert after.config is not None
    of_parser = [
        replace(each, notes=(*each.notes, FAILS_TEST)) if each.exit_class else each
        for each in new_diagnostics(before.diagnostics, after.diagnostics)
    ]
    of_model = [
        *_added(_lint(before.config), _lint(after.config)),
        *_addresses_without_instance(before.config, after.config),
        *_added(_claimed_twice(before.config), _claimed_twice(after.config)),
        *_other_transports(before.config, after.config),
    ]
    findings = [
        *(each for each in of_parser if each.severity is not Severity.NOTE and each.code != "own-keyword"),
        *(replace(each, subject=each.subject and place(each.subject)) for each in of_model),
    ]
    if after.config.has_python_checks():  # only this rule of lint needs the files of this host
        findings += _added(*(_unknown_functions(examine(loaded)) for loaded in (before, after)))
    return [replace(each, severity=Severity.WARNING) for each in findings]


def _lint(config: Config) -> list[tuple[str, Diagnostic]]:
    """Return the warnings of lint, each with the name of its service, if it has one."""
    warnings = [
        (service_title(vs), each) for vs in config.virtual_servers for each in lint_service(config, vs)
    ]
    return warnings + [("", each) for each in lint_across_services(config)]


def _unknown_functions(reading: Reading) -> list[tuple[str, Diagnostic]]:
    return [("", each) for each in warnings_of({"": reading}) if each.code == "unknown-function"]


def _added(before: list[tuple[str, Diagnostic]], after: list[tuple[str, Diagnostic]]) -> list[Diagnostic]:
    """Compare warnings without the numbers of lines that they mention, which any edit can change."""

    def key(service: str, diagnostic: Diagnostic) -> tuple[str, str, str]:
        return service, diagnostic.code, re.sub(r" \(line \d+\)$| as in .*", "", diagnostic.summary)

    known = {key(*each) for each in before}
    return [diagnostic for service, diagnostic in after if key(service, diagnostic) not in known]


def _addresses_without_instance(before: Config, after: Config) -> Iterator[Diagnostic]:
    """Where VRRP provides the addresses of services, warn of a service whose address newly lacks it."""
    in_vrrp = _vrrp_addresses(before)
    served = (
        {address for vs in before.virtual_servers for address in addresses_of(vs, before)}
        if in_vrrp
        else set()
    )
    if not in_vrrp or (served and not served & in_vrrp):
        return
    known = (served - in_vrrp) | _vrrp_addresses(after) | {line.address for line in after.static_addresses}
    names = list(after.vrrp_instances)
    path = shlex.quote(f"vrrp_instance {names[0] if len(names) == 1 else 'NAME'}/virtual_ipaddress")
    for vs in after.virtual_servers:
        for address in addresses_of(vs, after):
            if address not in known:
                known.add(address)
                yield warning(
                    "address-without-instance",
                    f"no vrrp_instance has {address}, so its clients may not reach this node",
                    vs.where,
                    f"add it with `keepalive-ctl config add {path} {address}`, or remove the service",
                )


def _claimed_twice(config: Config) -> list[tuple[str, Diagnostic]]:
    """Warn of an address that is twice on one interface, and of routes that differ only in their way."""
    owners: dict[object, str] = {}
    found = []
    for name, instance in config.vrrp_instances.items():
        claims: list[tuple[str, object, str]] = [
            (str(line.address), line.interface or instance.interface, keyword)
            for keyword, lines in (
                ("virtual_ipaddress", instance.virtual_addresses),
                ("virtual_ipaddress_excluded", instance.excluded_addresses),
            )
            for line in lines
        ]
        for route in instance.virtual_routes:
            selectors = [attributes_of(route).get(each) for each in ROUTE_SELECTORS]
            what = f"a route to {destination_of(route) or 'default'}"
            claims.append((what, (route.family, *selectors), "virtual_routes"))
        for what, scope, keyword in claims:
            place = f"`vrrp_instance {name}/{keyword}`"
            if first := owners.get((what, scope)):
                summary = f"{what} is in {first}, and again in {place}"
                found.append(("", warning("listed-twice", summary, instance.where, "unset one of them")))
            owners.setdefault((what, scope), place)
    return found


def attributes_of(route: VirtualRoute) -> dict[str, object]:
    """Return the attributes of a route, without those that only repeat the kernel's default."""
    return {name: value for name, value in route.attributes if (name, value) not in ROUTE_DEFAULTS}


def destination_of(route: VirtualRoute) -> object:
    """Return the destination of a route, or None for a default route, however that is written."""
    return route.destination if route.destination and route.destination.network.prefixlen else None


def _other_transports(before: Config, after: Config) -> Iterator[Diagnostic]:
    """Warn of an instance that gains its first unicast peer, or loses its last."""
    for name, new in after.vrrp_instances.items():
        old = before.vrrp_instances.get(name)
        if old is None or bool(old.unicast_peers) == bool(new.unicast_peers):
            continue
        summary = f"{name} has no `unicast_peer` left, so it stops sending unicast adverts"
        advice = "a node that does not get its adverts becomes a second master: change all nodes alike"
        if new.unicast_peers:
            peers = ", ".join(str(peer.address) for peer in new.unicast_peers)
            summary = f"{name} stops sending multicast adverts, and sends them only to {peers}"
            advice = (
                "a node that does not get its adverts becomes a second master: list all others, on each node"
            )
        yield warning("changes-transport", summary, new.where, advice)


def _vrrp_addresses(config: Config) -> set[Address]:
    instances = config.vrrp_instances.values()
    return {line.address for each in instances for line in each.all_addresses}


def of_unread_parts(loaded: Loaded) -> Iterator[Diagnostic]:
    """For an edit that has changed nothing, warn of text that it may have meant but could not see."""
    for each in loaded.diagnostics:
        is_skipped = each.code in ("include-unreadable", "include-missing", "bad-address") or each.drops_block
        if is_skipped and each.is_loss:
            summary = f"the edit may have missed this, which is not read: {each.summary}"
            yield warning("not-read", summary, each.subject)


def of_text_only() -> Diagnostic:
    return note("same-meaning", "the edit changes the text, but not its meaning", None)


def of_links(paths: Mapping[str, str]) -> Iterator[Diagnostic]:
    """Warn of hard links to the files that will be replaced. `paths` has their real paths by name."""
    for name, path in paths.items():
        with contextlib.suppress(FileNotFoundError):  # a new side file
            if os.stat(path).st_nlink > 1:
                summary = f"{name} has another hard link, which keeps the old content"
                yield warning("hard-link", summary, None, "a symbolic link would follow the edits")
