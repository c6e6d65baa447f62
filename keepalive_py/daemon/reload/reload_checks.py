"""Decide whether a configuration may replace the running one.

`validate_reload` makes the decision, without I/O. Reloads, previews, `config validate`, upgrades, pools and
`--last-good` all call it. Its rules:

- What is written must take effect as written. A setting that would not is called a loss.
- A removed block is taken as intended, but a missing or truncated file as an accident.
- A missing line must not change the protocol or method of a running service (`absences`).
- A service must not lose an allow list (`kept_lists`) or an extension (`unmatched_blocks`) by accident.
- A refusal lists every reason, and a confirmation accepts only the reasons that were listed.
- A reload for a program that cannot answer a refusal tolerates some losses (`is_tolerable`, `lenience`).

A `LoadedConfig` is the result of reading the files: the `config`, the parser's `diagnostics`, and the texts
(`capture`). A `Reason` is one objection to it. A confirmation is `keepalive-ctl reload --confirm`. Examples:

| the edit | `ReasonKind` | a confirmation overrides it |
|---|---|---|
| misspells `weight` | LOSS | yes |
| removes more than `--max-removals` allows | REMOVALS | yes |
| changes `net_namespace` | NEEDS_RESTART | no: the kind is in FINAL_KINDS |
| conflicts with another program on the host | BLOCKER | no, likewise |

A reason whose text is only a summary has the `digest` of the files, so that its confirmation does not cover
other files. A *generation* is a saved configuration that has run before.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Final

from keepalive_py.config.damage import (
    has_new_damage,
    has_new_unreadable_file,
    ignores_access_keyword,
    loses_access_list,
)
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity, Span
from keepalive_py.config.language.new_diagnostics import new_diagnostics, new_losses
from keepalive_py.config.missing_rule import rule_notes
from keepalive_py.config.model import Config
from keepalive_py.config.reasons import FINAL_KINDS, Reason, ReasonKind, reasons_of
from keepalive_py.config.tools.diff import stored_name
from keepalive_py.config.unmatched_blocks import lost_extensions
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.absences import changes_by_absence, turned_to_multicast
from keepalive_py.daemon.reload.kept_lists import KEPT_REMEDY
from keepalive_py.daemon.reload.lenience import Lenience, tracked_scripts
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.removals import Removals, removals
from keepalive_py.system import log

__all__ = [
    "PendingReload",
    "Validation",
    "is_damaged",
    "is_tolerable",
    "new_warnings",
    "start_blocker",
    "validate_reload",
]

CORRECT: Final = "correct the files, and reload"
CONFIRM: Final = "correct that and reload, or accept it with `keepalive-ctl reload --confirm`"
CONFIRM_WITHOUT_LIST: Final = (
    "correct that and reload; `keepalive-ctl reload --confirm` would run the service without its access list"
)
END_HOLD: Final = (
    "the files still have the edit: correct it, and try it again; "
    "`keepalive-ctl reload --confirm` would bring back the edit that has failed, without a trial"
)
# It offers no confirmation, which would bring back the very edit that the operator has rolled back.
END_ROLLBACK: Final = (
    "the files on hold still have the edit that was rolled back: change each of them, and reload; "
    "if one is right as it is, a new comment in it is enough"
)
MAX_IN_REFUSAL: Final = 10  # reasons in its one line; `Validation.reasons` has all
FATAL_CLASSES: Final = (ExitClass.MISSING_PARAMETER, ExitClass.INCLUDE)

# All settings that only a restart can change, by their name in the message. The first four are keepalived's.
FIXED_SETTINGS: Final[dict[str, Callable[[Config], object]]] = {
    "network namespace": attrgetter("global_defs.net_namespace"),
    "IPVS network namespace": attrgetter("global_defs.net_namespace_ipvs"),
    "instance name": attrgetter("global_defs.instance"),
    "IPVS nftables table name": attrgetter("global_defs.nftables_ipvs"),
    "nftables_ipvs_priority": attrgetter("global_defs.nftables_ipvs_priority"),
    # The counters matter only while there is an nftables table for IPVS.
    "nftables_counters": lambda config: (
        config.global_defs.nftables_ipvs and config.global_defs.nftables_counters
    ),
    "use_pid_dir": attrgetter("global_defs.use_pid_dir"),
    # Only the last block is compared. The slice also works if there is none.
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


@dataclass(frozen=True, slots=True)
class Validation:
    """The decision on a configuration.

    `refusal` is "" if it may run. `remedy` says what to do, unless the refusal already does. `reasons` are
    all reasons against it; if there is no refusal, a confirmation has overridden them.
    """

    refusal: str = ""
    remedy: str = ""
    pending: PendingReload | None = None
    reasons: tuple[Reason, ...] = ()
    is_final: bool = False  # no confirmation can overrule it
    is_undone: bool = False  # it was applied, and taken back because the kernel refused a step
    is_confirmed: bool = False  # an operator has accepted the reasons, but one of them is final
    closes_service: bool = False  # a running service would serve no client

    @property
    def kinds(self) -> set[ReasonKind]:
        return {reason.kind for reason in self.reasons}


def validate_reload(
    options: Options,
    running: LoadedConfig | None,
    new: LoadedConfig,
    caller_reasons: Sequence[Reason] = (),
    *,
    is_confirmed: bool = False,
    shown: Collection[Reason] | None = None,
    is_start: bool = False,
) -> Validation:
    """Tell whether `new` may replace `running`. If nothing runs, every loss counts as new.

    - `caller_reasons` are the reasons that the caller has found: the objections of components, and *holds*,
      which keep files from running again after a rollback or a failed trial.
    - `shown` are the reasons of the last refusal. `is_confirmed` accepts only these, or all if `shown` is
      None.
    - With `is_start` a new process will run the configuration, so any setting can change.
    """
    if running is None or running.config is None:
        running = LoadedConfig(Config(), ())
        is_start = True
    # A saved generation has run before in spite of its errors, so it is exempt from the rules about mistakes
    # in the text.
    is_generation = bool(new.generation)
    if new.config is None or (not is_generation and start_blocker(options, new)):
        return Validation(start_blocker(options, new), CORRECT, is_final=True)

    collected = list(caller_reasons)
    if not is_start:
        collected += _reload_only_reasons(running, new)
    pending = None if is_generation else removal_limit_exceeded(options, running, new)
    if pending is not None:
        collected.append(Reason(ReasonKind.REMOVALS, str(pending), digest=pending.digest))
    if not is_generation:
        collected += reasons_of(ReasonKind.LOSS, *dict.fromkeys(_ignored_settings(running, new)))

    reasons = _refusing_reasons(collected, is_generation=is_generation)
    if not reasons:
        return Validation()

    has_consent = is_confirmed and (shown is None or set(reasons) <= set(shown))
    validation = Validation(_in_one_line(reasons), reasons=reasons)
    is_final = not validation.kinds.isdisjoint(FINAL_KINDS)
    if is_final:
        remedy = "fix the cause, and reload" if ReasonKind.BLOCKER in validation.kinds else ""
        return replace(validation, remedy=remedy, is_final=True, is_confirmed=has_consent)
    if has_consent:
        return Validation(reasons=reasons)

    # The reload is refused until it is confirmed. The remaining cases differ in their advice.
    if validation.kinds == {ReasonKind.REMOVALS}:
        refusal = f"{pending}: apply it with `keepalive-ctl reload --confirm`"
        return Validation(refusal, pending=pending, reasons=reasons)
    if is_generation:
        return replace(validation, remedy="fix the cause, or choose another generation")
    outages = [reason.text for reason in caller_reasons if reason.kind is ReasonKind.OUTAGE]
    remedy = _remedy(validation.kinds, outages, _lacks_access_list(running, new))
    if is_confirmed:
        remedy = f"the last refusal did not show all of this: {remedy}"
    refusal = _with_error_count(validation, _new_errors(running, new))
    return Validation(refusal, remedy, reasons=reasons, closes_service=bool(outages))


def is_tolerable(options: Options, running: LoadedConfig, new: LoadedConfig, refused: Validation) -> bool:
    """Tell whether a lenient reload applies `new` in spite of the result of `validate_reload`."""
    if options.strict or refused.closes_service or running.config is None or new.config is None:
        return False
    kinds = {ReasonKind.LOSS}
    # Otherwise a setting that this host would ignore may be a check or an access list.
    if not (new.config.has_python_checks() or new.config.allow_lists or new.config.deny_lists):
        kinds.add(ReasonKind.HOST_LOSS)
    if not refused.kinds or not refused.kinds <= kinds:
        return False
    if is_damaged(options, running, new) or _lacks_access_list(running, new):
        return False
    return not any(_ignored_settings(running, new, Lenience(running.config, new.config)))


def _refusing_reasons(collected: Sequence[Reason], *, is_generation: bool) -> tuple[Reason, ...]:
    """Return the reasons that refuse a reload, in the order of `ReasonKind`.

    An OUTAGE names a running service that would serve no client. It only changes the remedy of a refusal.
    BEHAVES_DIFFERENTLY does not stop the return to a saved generation.
    """
    ignored = (ReasonKind.OUTAGE, ReasonKind.BEHAVES_DIFFERENTLY) if is_generation else (ReasonKind.OUTAGE,)
    in_order: list[Reason] = []
    for kind in ReasonKind:
        if kind not in ignored:
            in_order += (reason for reason in collected if reason.kind is kind)
    return tuple(in_order)


def _with_error_count(validation: Validation, errors: Sequence[str]) -> str:
    if errors and validation.reasons[0].kind is ReasonKind.LOSS:
        return f"{len(errors)} new error(s), the first: {validation.refusal}"
    return validation.refusal


def _reload_only_reasons(running: LoadedConfig, new: LoadedConfig) -> Iterator[Reason]:
    """Yield the reasons that a start does not have."""
    assert running.config is not None
    assert new.config is not None
    for title, value_of in FIXED_SETTINGS.items():
        if value_of(running.config) != value_of(new.config):
            text = f"Cannot change {title} at a reload - please restart keepalive-py"
            yield Reason(ReasonKind.NEEDS_RESTART, text)
    # With keepalived's `reload_check_config LOG_FILE`, the new files must pass `-t`.
    path = running.settings.reload_check_config
    if path is not None and new.exit_status_of_test:
        text = f"New config failed validation, see {path} for details"
        yield Reason(ReasonKind.FAILED_TEST, text, digest=new.capture.digest)


def _lacks_access_list(running: LoadedConfig, new: LoadedConfig) -> bool:
    """Return whether `new` would run a service without an access list that it has, or is meant to have."""
    assert running.config is not None
    assert new.config is not None
    losses = new_losses(running.diagnostics, new.diagnostics)
    return loses_access_list(running.config, new.config) or any(map(ignores_access_keyword, losses))


def _remedy(kinds: set[ReasonKind], outages: Sequence[str], lacks_access_list: bool) -> str:
    if ReasonKind.ROLLBACK in kinds:
        return END_ROLLBACK
    if outages:
        more = f" and {len(outages) - MAX_IN_REFUSAL} more" if len(outages) > MAX_IN_REFUSAL else ""
        names = ", ".join(outages[:MAX_IN_REFUSAL]) + more
        return f"correct that and reload; a confirmation would close {names} to all clients"
    if kinds == {ReasonKind.FAILED_TRIAL}:
        return END_HOLD
    return CONFIRM_WITHOUT_LIST if lacks_access_list else CONFIRM


def _in_one_line(reasons: Sequence[Reason]) -> str:
    texts = [reason.text for reason in reasons[:MAX_IN_REFUSAL]]
    if len(reasons) > MAX_IN_REFUSAL:
        texts.append(f"{len(reasons) - MAX_IN_REFUSAL} more, which `keepalive-ctl reload` lists")
    return "; also: ".join(texts)


def is_damaged(options: Options, running: LoadedConfig, files: LoadedConfig) -> bool:
    """Return whether refused files are so damaged that a start must not run them.

    A start does run files with lesser mistakes, and skips the faulty lines.
    """
    assert running.config is not None
    # Files that give no configuration are damaged, unless the main file was removed to retire the node.
    if files.config is None:
        return not files.lacks_main_file
    return (
        has_new_damage(running.diagnostics, files.diagnostics, files.capture.texts)
        or has_new_unreadable_file(running.capture.problems, files.capture.problems)
        or loses_access_list(running.config, files.config, running.kept_lists.services)
        or removal_limit_exceeded(options, running, files) is not None
    )


def new_warnings(running: LoadedConfig | None, new: LoadedConfig) -> list[str]:
    """Return a line for each diagnostic and note that the running configuration does not have.

    The notes of `config.missing_rule`, which ask for a `rule`, are included at every reload until it is set.
    So are the kept allow lists.
    """
    running = running or LoadedConfig(None, ())
    diagnostics = new_diagnostics(running.diagnostics, new.diagnostics)
    shown = [
        diagnostic
        for diagnostic in diagnostics
        if diagnostic.severity is not Severity.NOTE or diagnostic.code == "no-effect"
    ]
    known = set(running.remarks)
    notes = [note for note in new.remarks if note not in known]
    kept = [f"{line}: {KEPT_REMEDY}" for line in new.kept_lists.lines()]
    return [*kept, *map(_with_hint, shown), *notes, *rule_notes(new.config)]


def start_blocker(options: Options, loaded: LoadedConfig) -> str:
    """Return why a daemon cannot start with `loaded`; "" if it can."""
    if loaded.config is None or loaded.lacks_a_file:  # the latter: a required include is missing
        fatal = [diagnostic for diagnostic in loaded.diagnostics if diagnostic.exit_class in FATAL_CLASSES]
        # An error that keepalived survives, such as a misspelt block, can be the cause of the fatal one.
        causes = [*loaded.errors[:1], *fatal[:1]] or loaded.diagnostics[:1]
        lines = "; ".join(dict.fromkeys(map(_with_hint, causes)))
        # `why` already has the explanation if, for example, a requested generation is gone.
        return loaded.why or f"there is no configuration to run: {lines}".removesuffix(": ")
    if options.strict and loaded.errors:
        return f"{len(loaded.errors)} error(s) with --strict, the first: {_with_hint(loaded.errors[0])}"
    return ""


def _with_hint(diagnostic: Diagnostic) -> str:
    return ": ".join(filter(None, (log.diagnostic_line(diagnostic), diagnostic.label)))


def _with_location(where: Span | None, text: str) -> str:
    return text if where is None else f"({where.file}: Line {where.line}) {text}"


def _new_errors(running: LoadedConfig, new: LoadedConfig) -> list[str]:
    losses = new_losses(running.diagnostics, new.diagnostics)
    return [_with_hint(loss) for loss in losses if loss.severity is Severity.ERROR]


def _ignored_settings(
    running: LoadedConfig, new: LoadedConfig, lenience: Lenience | None = None
) -> Iterator[str]:
    """Yield what `new` would lose and `running` does not, the likeliest cause first. With `lenience`, leave
    out what it tolerates.

    The errors come first, and again among all losses. The caller removes the duplicates.
    """
    assert running.config is not None
    assert new.config is not None
    losses = new_losses(running.diagnostics, new.diagnostics)
    losses = [loss for loss in losses if not (lenience and lenience.tolerates(loss))]
    yield from (_with_hint(loss) for loss in losses if loss.severity is Severity.ERROR)
    for path, text in running.capture.texts.items():
        new_text = new.capture.texts.get(path, text)  # a file that is no longer read counts as unchanged
        is_emptied = not new_text.strip() and _has_settings(text)
        if is_emptied:
            yield f"{path} is empty (if that is intended, put a comment into the file)"
    yield from map(_with_hint, losses)
    if not lenience or lenience.loses_check:
        disabled = set(running.disabled)
        yield from (f"a check would be lost: {note}" for note in new.disabled if note not in disabled)
    yield from _lost_trackers(running, new)
    yield from _missing_on_host(running, new, lenience)
    if not lenience:
        yield from (_with_location(*each) for each in turned_to_multicast(running.config, new.config))
    for where, change in changes_by_absence(running.config, new.config, new.capture.texts):
        yield _with_location(where, change)
    yield from _opened_services(running, new)
    for block in lost_extensions(running.config, new.config):
        if lenience and not block.has_access_list:
            continue
        lost = "its access list and other settings" if block.has_access_list else "its settings"
        what = f"{block.title} matches no virtual server of the main file, so no service would get {lost}"
        yield _with_location(block.where, f"{what}: give both files the same first line, or remove the block")


def _lost_trackers(running: LoadedConfig, new: LoadedConfig) -> Iterator[str]:
    """Yield the running trackers that the files still name, but whose scripts could no longer run."""
    assert running.config is not None
    assert new.config is not None
    for name, reason in new.disabled_trackers:
        is_running = name in running.config.vrrp_scripts and name in tracked_scripts(running.config)
        if is_running and name in tracked_scripts(new.config):
            yield f"a tracker would be lost: vrrp_script {name}: {reason}"


def _opened_services(running: LoadedConfig, new: LoadedConfig) -> Iterator[str]:
    """Yield the services that would admit all clients, because the file that attached their list is gone.

    An empty or missing list has a diagnostic of its own.
    """
    assert new.config is not None
    lost = new.lists_lost_since(running).services
    if lost:
        guarded = {stored_name(vs) for vs in new.config.virtual_servers if vs.allow_list}
        for service, last in lost.items():
            if service not in guarded:
                yield f"{last.cause}, so {service} would admit all clients"


def _missing_on_host(running: LoadedConfig, new: LoadedConfig, lenience: Lenience | None) -> Iterator[str]:
    """Yield what `new` names and the host lacks, unless the running configuration names it too."""
    named = {(reference.kind, reference.name) for reference in running.references}
    for reference in new.references:
        is_new_lack = reference.lack and (reference.kind, reference.name) not in named
        if is_new_lack and not (lenience and lenience.tolerates_lack(reference)):
            user = f" ({reference.user})" if reference.user else ""
            yield _with_location(
                reference.where, f"the {reference.kind} {reference.name}{user} {reference.lack}"
            )


def _has_settings(text: bytes) -> bool:
    return any(line.strip()[:1] not in (b"", b"#", b"!") for line in text.splitlines())


def removal_limit_exceeded(
    options: Options, before: LoadedConfig, loaded: LoadedConfig
) -> PendingReload | None:
    """Return what needs a confirmation because of `--max-removals`; None if nothing does."""
    limit = options.max_removals
    if limit is None or before.config is None or loaded.config is None:
        return None
    removed = removals(before.config, loaded.config)
    return PendingReload(loaded.capture.digest, removed, limit) if removed.share > limit else None
