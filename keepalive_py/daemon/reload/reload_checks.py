"""Decide whether a configuration may replace the running one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity
from keepalive_py.config.language.new_diagnostics import new_losses
from keepalive_py.config.model import Config
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.removals import Removals, removals
from keepalive_py.dataclasses import dataclass
from keepalive_py.net import Protocol
from keepalive_py.system import log

__all__ = ["PendingReload", "removal_limit_exceeded", "rejection_reason", "new_problems", "start_obstacle"]

FATAL_CLASSES: Final = (ExitClass.MISSING_PARAMETER, ExitClass.INCLUDE)

# All settings that only a restart can change, by their name in the message. The first four are keepalived's.
FIXED_SETTINGS: Final[dict[str, Callable[[Config], object]]] = {
    "network namespace": attrgetter("global_defs.net_namespace"),
    "IPVS network namespace": attrgetter("global_defs.net_namespace_ipvs"),
    "instance name": attrgetter("global_defs.instance"),
    "IPVS nftables table name": attrgetter("global_defs.nftables_ipvs"),
    "nftables_ipvs_priority": attrgetter("global_defs.nftables_ipvs_priority"),
    "nftables_counters": lambda config: (
        config.global_defs.nftables_ipvs and config.global_defs.nftables_counters
    ),
    "use_pid_dir": attrgetter("global_defs.use_pid_dir"),
    "the dpvs block": lambda config: config.extensions.get("dpvs", ())[-1:],
    "whether DPVS runs with VRRP": lambda config: bool(
        config.extensions.get("dpvs") and config.vrrp_instances
    ),
}


@dataclass(frozen=True, slots=True)
class PendingReload:
    """A configuration that removes more than `limit` percent, and waits for confirmation."""

    digest: str
    removals: Removals
    limit: float

    def __str__(self) -> str:
        return f"{self.removals}, which is more than {self.limit:g} %"


def rejection_reason(options: Options, before: LoadedConfig, ready: LoadedConfig) -> str:
    """Return why `ready` cannot replace `before` without a restart; "" if it can."""
    if ready.config is None or before.config is None:
        return new_problems(options, before, ready)
    log = before.config.global_defs.reload_check_config
    if log is not None and ready.exit_status_of_test:
        return f"New config failed validation, see {log} for details"
    # A saved configuration ran before, in spite of its errors.
    if not ready.generation and (why := new_problems(options, before, ready)):
        return why
    for title, value_of in FIXED_SETTINGS.items():
        if value_of(before.config) != value_of(ready.config):
            return f"Cannot change {title} at a reload - please restart keepalive-py"
    return ""


def start_obstacle(options: Options, ready: LoadedConfig) -> str:
    """Return why a daemon cannot start with `ready`; "" if it can."""
    if ready.config is None or ready.lacks_a_file:
        fatal = [each for each in ready.diagnostics if each.exit_class in FATAL_CLASSES]
        # An error that keepalived survives, such as a misspelt block, can be the cause of the fatal one.
        causes = [*ready.errors[:1], *fatal[:1]] or ready.diagnostics[:1]
        lines = "; ".join(dict.fromkeys(map(_with_hint, causes)))
        return ready.why or f"there is no configuration to run: {lines}".removesuffix(": ")
    if options.strict and ready.errors:
        return f"{len(ready.errors)} error(s) with --strict, the first: {_with_hint(ready.errors[0])}"
    return ""


def new_problems(options: Options, before: LoadedConfig, ready: LoadedConfig) -> str:
    """Return what `ready` loses and `before` did not; "" if there is nothing."""
    if ready.config is None or (options.strict and ready.errors):
        return start_obstacle(options, ready)
    new = new_losses(before.diagnostics, ready.diagnostics)
    errors = [diagnostic for diagnostic in new if diagnostic.severity is Severity.ERROR]
    if errors:
        return f"{len(errors)} new error(s), the first: {_with_hint(errors[0])}"
    return next(lost(before, ready), "") or next(map(_with_hint, new), "")


def _with_hint(diagnostic: Diagnostic) -> str:
    return ": ".join(filter(None, (log.diagnostic_line(diagnostic), diagnostic.label)))


def lost(before: LoadedConfig, ready: LoadedConfig) -> Iterator[str]:
    """Yield what may be missing by accident: because of a full disk, a lost mount, an account that cannot be
    looked up. A file that is empty on purpose has a comment in it."""
    for path, text in before.capture.texts.items():
        problem, new_text = ready.capture.problems.get(path), ready.capture.texts.get(path)
        if problem is not None:
            yield f"{path}, which runs, is now: {problem.value}"
        elif new_text is not None and text.strip() and not new_text.strip():
            yield f"{path} is empty (a comment in it would say that this is meant)"
    known = set(before.disabled)
    yield from (f"a check would be lost: {remark}" for remark in ready.disabled if remark not in known)
    yield from _turned_to_udp(before, ready)


def _turned_to_udp(before: LoadedConfig, ready: LoadedConfig) -> Iterator[str]:
    """Yield the running services that would end because their line `protocol` is gone."""
    defaults = {each.subject: each for each in ready.diagnostics if each.summary.startswith("no protocol")}
    if not defaults or before.config is None or ready.config is None:
        return
    old, new = (
        {(vs.endpoint, vs.group, vs.protocol) for vs in config.virtual_servers}
        for config in (before.config, ready.config)
    )
    ended = {(endpoint, group): protocol for endpoint, group, protocol in old - new}
    for vs in ready.config.virtual_servers:
        head = (vs.endpoint, vs.group)
        if vs.where in defaults and head in ended and (*head, Protocol.UDP) not in old:
            line = log.diagnostic_line(defaults[vs.where])
            yield f"{line}, so the running {ended[head].name} service would be lost: add `protocol`"


def removal_limit_exceeded(
    options: Options, before: LoadedConfig, ready: LoadedConfig
) -> PendingReload | None:
    """Return what needs a confirmation because of `--max-removals`; None if nothing does."""
    limit = options.max_removals
    if limit is None or before.config is None or ready.config is None:
        return None
    removed = removals(before.config, ready.config)
    return PendingReload(ready.capture.digest, removed, limit) if removed.share > limit else None
