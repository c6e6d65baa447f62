"""The lines of the running configuration that have no effect, as problems.

A `Diagnostic` is a message from loading the files. Its `is_loss` says that something is ignored although it
was meant to take effect. A `Problem` stays in the daemon's status for as long as its cause lasts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.config.keywords.fullnat import LIMITED_KEYWORDS
from keepalive_py.config.language.diagnostics import Diagnostic, Span
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.vrrp_trackers import tracked_name
from keepalive_py.daemon.reload.loading import LEFT_OUT
from keepalive_py.daemon.reload.running_config import RunningConfig
from keepalive_py.diagnosis.config_checks import repaired_settings
from keepalive_py.problem import Problem, Severity, merged
from keepalive_py.system import identity

__all__ = ["IgnoredSettings"]

MAX_PROBLEMS: Final = 20  # of each kind
KINDS: Final = {  # codes of diagnostics, by the kind of problem
    "not_implemented": ("not-implemented", "group-family"),
    "unknown_keyword": ("unknown-keyword", "unknown-block"),
    "vrrp_wrong_peer": ("peer-is-virtual",),
}


class IgnoredSettings(Component):
    """The component that turns the diagnostics about ignored lines into problems.

    `options` are the `service_options` of the dataplane: the optional settings that it implements.
    """

    name: ClassVar[str] = "ignored settings"

    def __init__(self, running: RunningConfig, options: Collection[str]) -> None:
        self._running = running
        self._options = options
        self._problems: list[Problem] = []
        self._diagnostics: tuple[Diagnostic, ...] = ()

    async def configure(self, config: Config) -> None:
        self._diagnostics = self._running.loaded.diagnostics
        diagnostics: list[Diagnostic] = []
        # A closing "and N more" stands for further diagnostics. Use those of its `omitted` in its place.
        for diagnostic in self._diagnostics:
            diagnostics += diagnostic.omitted or (diagnostic,)
        # `merged` joins the problems that differ only in location and evidence.
        self._problems = [*self._unsupported_keywords(config), *merged(_empty_blocks(config))]
        if identity.command_line():  # under another name, a reload asks before it takes the last peer
            self._problems += islice(_instances_without_peers(config), MAX_PROBLEMS)
        for kind, codes in KINDS.items():
            of_kind = (diagnostic for diagnostic in diagnostics if diagnostic.code in codes)
            self._problems += _problems(kind, of_kind)
        self._problems += _problems("config_left_out", filter(_is_other_omission, diagnostics))

    async def follow_pools(self, change: PoolChange) -> None:
        # Registered servers are parsed like the files, so a change of pools can bring new diagnostics.
        if self._running.loaded.diagnostics != self._diagnostics:
            await self.configure(change.config)

    def problems(self) -> list[Problem]:
        return self._problems

    def _unsupported_keywords(self, config: Config) -> Iterator[Problem]:
        """Yield a problem for the first use of each keyword that the dataplane does not implement."""
        # `field` is the attribute of a virtual server, and `support` a phrase about where the keyword works.
        for field, (name, support) in LIMITED_KEYWORDS.items():
            if field in self._options:
                continue
            vs = next((vs for vs in config.virtual_servers if getattr(vs, field)), None)
            if vs is not None:
                what = f"`{name}` is not implemented by this dataplane"
                yield Problem(
                    "not_implemented", what, _location(vs.where), f"it {support}", "remove the line"
                )


def _instances_without_peers(config: Config) -> Iterator[Problem]:
    what = "a VRRP instance has keywords of unicast but no unicast_peer, so its adverts are multicast"
    remedy = "add a peer, or remove all its keywords of unicast"
    for instance in config.vrrp_instances.values():
        if instance.has_unicast_keyword and not (instance.unicast_peers or instance.unicast_fault_no_peer):
            yield Problem("config_left_out", what, instance.name, "", remedy, Severity.NOTE)


def _empty_blocks(config: Config) -> Iterator[Problem]:
    """Yield a problem for each virtual server without real servers, and each VRRP instance without
    addresses.
    """
    extensions = {block.where: block for block in config.unmatched_blocks if not block.has_main_keywords}
    for vs in config.empty_services:
        if block := extensions.get(vs.where):
            what = "a block of the side file matches no virtual server of the main file, so it is left out"
            effect = "; its access list protects nothing" if block.has_access_list else ""
            remedy = "correct its first line or its protocol, or remove the block"
            yield Problem("empty_service", what, tracked_name(vs), _location(vs.where) + effect, remedy)
            continue
        what = "a virtual server has no real servers, so it is not in the table"
        yield Problem("empty_service", what, tracked_name(vs), "", "add a real server, or remove the block")
    for instance in config.vrrp_instances.values():
        if not (
            instance.virtual_addresses
            or instance.excluded_addresses
            or "no_virtual_ipaddress" in instance.written
        ):
            remedy = "add an address, or `no_virtual_ipaddress` if it needs none"
            yield Problem(
                "empty_instance", "a VRRP instance has no virtual address", instance.name, "", remedy
            )


def _is_other_omission(diagnostic: Diagnostic) -> bool:
    """Tell whether a part of the file does not run as it is written, and no other problem says so.

    Other problems cover the codes in KINDS, those in LEFT_OUT (such as a missing key file), and the
    mistakes that change where packets go (`repaired_settings`).
    """
    code = diagnostic.code
    if code in LEFT_OUT or any(code in codes for codes in KINDS.values()):
        return False
    return diagnostic.is_loss and not any(repaired_settings([diagnostic]))


def _problems(kind: str, diagnostics: Iterable[Diagnostic]) -> Iterator[Problem]:
    """Yield one problem for each summary, at its first line."""
    first: dict[str, Diagnostic] = {}
    for diagnostic in diagnostics:
        first.setdefault(diagnostic.summary, diagnostic)
    for diagnostic in islice(first.values(), MAX_PROBLEMS):
        note = diagnostic.notes[0] if diagnostic.notes else ""
        # By convention a note has the form "effect: advice".
        effect, _, advice = note.partition(": ")
        remedy = advice or diagnostic.label or "correct or remove the line"
        # An unknown keyword is harmless if no setting is lost and no known keyword is suggested for it.
        is_harmless = diagnostic.code == "unknown-keyword" and not (
            diagnostic.is_loss or diagnostic.replacement
        )
        severity = Severity.NOTE if is_harmless else Severity.WARNING
        yield Problem(kind, diagnostic.summary, _location(diagnostic.subject), effect, remedy, severity)


def _location(span: Span | None) -> str:
    return "" if span is None else f"{span.file}:{span.line}"
