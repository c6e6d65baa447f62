"""The verdict on a configuration, compared with the last accepted one. It does no I/O.

`validate_reload` gives it to all callers: reloads, previews, starts, upgrades and changes of pools. They
differ only in their threshold:

| verdict | the files | a reload | a start, and a lenient reload |
|---|---|---|---|
| fine | have no `Reason` against them | applies | applies |
| doubtful | have a reason, but no damage | refuses | applies |
| damaged | change what ran by a mistake (`config.damage`) | refuses | keeps the last generation |
| held | differ from what runs, after an undo (`holds`) | refuses | keeps the last generation |

A lenient reload is SIGHUP or the unit's reload under the name `keepalived`: a program that generates the file
cannot answer a refusal. Unlike a start, it also refuses a blank file, and what the host cannot do for a
file that fails `-t` or has our keywords. Both run damaged or held files if the last generation would fight
other nodes (`config.fights`).

Mistakes that the last accepted configuration has do not count. A `LoadedConfig` is the result of reading the
files: the `config`, the parser's `diagnostics`, and the texts (`capture`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from operator import attrgetter
from typing import Final

from keepalive_py.config.damage import (
    FileEdit,
    closed_services,
    harmful_losses,
    is_about_access,
    lost_lists,
)
from keepalive_py.config.fights import fights, would_fight
from keepalive_py.config.known_blocks import KnownBlock
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Grade, Severity
from keepalive_py.config.language.new_diagnostics import new_diagnostics, new_losses
from keepalive_py.config.language.source import SourceProblem, matching_paths
from keepalive_py.config.missing_rule import rule_notes
from keepalive_py.config.model import Config
from keepalive_py.config.outline import Line
from keepalive_py.config.reasons import FINAL_KINDS, HOLD_KINDS, Reason, ReasonKind, located, reasons_of
from keepalive_py.config.tools.diff import service_title
from keepalive_py.config.unmatched_blocks import lost_extensions
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.absences import changes_by_absence, turned_to_multicast
from keepalive_py.daemon.reload.host_lacks import host_lacks
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.outlines import EditReader, outline_of
from keepalive_py.daemon.reload.removals import Removals, removals
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system import log

__all__ = [
    "PendingReload",
    "Validation",
    "fights_of",
    "hold_remedy",
    "new_warnings",
    "start_blocker",
    "validate_reload",
]

CORRECT: Final = "correct the files, and reload"
CONFIRM: Final = "correct that and reload, or accept it with `keepalive-ctl reload --confirm`"
CONFIRM_WITHOUT_LIST: Final = (
    "correct that and reload; `keepalive-ctl reload --confirm` would run the service without its access list"
)
END_HOLD: Final = {
    ReasonKind.HOLD: "restore the files that run, and reload",
    ReasonKind.HOLD_UNTIL_TRIAL: "correct what does harm, and run `keepalive-ctl reload --trial`",
}
MAX_IN_REFUSAL: Final = 10  # reasons in its one line; `Validation.reasons` has all
FATAL_CLASSES: Final = (ExitClass.MISSING_PARAMETER, ExitClass.INCLUDE)
# These paths have no content that could have been lost.
WITHOUT_TEXT: Final = (SourceProblem.MISSING, SourceProblem.NULL, SourceProblem.DIRECTORY)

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
    """The verdict on a configuration.

    `refusal` is "" if a reload applies it. `remedy` says what to do, unless the refusal already does.
    `reasons` are all reasons against it; if there is no refusal, they have been waived.
    """

    refusal: str = ""
    remedy: str = ""
    pending: PendingReload | None = None
    reasons: tuple[Reason, ...] = ()
    damage: tuple[str, ...] = ()  # the mistakes for which a start does not run it
    lesser_evil: tuple[str, ...] = ()  # damage that a start runs, because the last generation would fight
    overruled_hold: str = ""  # why a lenient reload applies it in spite of a hold
    is_final: bool = False  # no confirmation can overrule it
    is_undone: bool = False  # it was applied, and taken back because the kernel refused a step
    is_confirmed: bool = False  # an operator has accepted the reasons, but one of them is final
    is_tolerable: bool = False  # a lenient reload applies it

    @property
    def kinds(self) -> set[ReasonKind]:
        return {reason.kind for reason in self.reasons}

    @property
    def verdict(self) -> str:
        if self.damage:
            return "damaged"
        if not self.kinds.isdisjoint(HOLD_KINDS):
            return "held"
        return "doubtful" if self.refusal else "fine"

    def waived(self) -> Validation:
        return Validation(
            reasons=self.reasons, lesser_evil=self.lesser_evil, overruled_hold=self.overruled_hold
        )

    def confirmed(self, shown: Collection[Reason] | None, words: Collection[str] = ()) -> Validation:
        """Return the result of a confirmation. It accepts the holds that it names by their `words`. Of the
        other reasons, `--confirm` accepts those `shown` for these files; None stands for another caller."""
        left = [
            each for each in self.reasons if not (each.word in words if each.word else each in (shown or ()))
        ]
        if self.reasons and not left:
            return replace(self, is_confirmed=True) if self.is_final else self.waived()
        if shown is None or not left or self.is_final:
            return self
        note = "--confirm accepts only what it has shown before, so read this, and repeat it"
        if any(reason.word for reason in left):
            note = "--confirm ends only a hold that it names"
        return replace(self, remedy=f"{note}; {self.remedy}".removesuffix("; "))


def validate_reload(
    options: Options,
    running: LoadedConfig | None,
    new: LoadedConfig,
    caller_reasons: Sequence[Reason] = (),
    *,
    is_start: bool = False,
) -> Validation:
    """Judge `new` as the successor of `running`. If nothing runs, every loss counts as new.

    - `caller_reasons` are those that the caller has found: holds, and the objections of components.
    - With `is_start` a new process will run the configuration, so any setting can change.
    """
    if running is None or running.config is None:
        running = LoadedConfig(Config(), ())
        is_start = True
    if new.config is None:  # a missing main file is no damage: that is how a node is retired
        blocker = start_blocker(options, new)
        is_damaged = not new.lacks_main_file and not would_fight(
            _edit_of(options, running, new), new.errors, new_losses(running.diagnostics, new.diagnostics)
        )
        return Validation(blocker, CORRECT, damage=(blocker,) if is_damaged else (), is_final=True)
    reasons = [*caller_reasons, *(() if is_start else _reload_only_reasons(running, new))]
    # A saved generation has run before in spite of its mistakes, and of any setting that behaves differently.
    if new.generation:
        ignored = (ReasonKind.OUTAGE, ReasonKind.BEHAVES_DIFFERENTLY)
        remedy = "choose another generation, or accept that with `keepalive-ctl config rollback N --confirm`"
        return _refusal([reason for reason in reasons if reason.kind not in ignored], remedy)

    mistakes = _Mistakes(options, running, new)
    if blocker := start_blocker(options, new):
        return Validation(blocker, CORRECT, damage=mistakes.damage, is_final=True)
    reasons += mistakes.reasons
    pending = removal_limit_exceeded(options, running, new)
    if pending is not None:
        reasons.append(Reason(ReasonKind.REMOVALS, str(pending)))
    # An outage names a running service that would serve no client. It only accompanies another reason.
    outages = [reason.text for reason in reasons if reason.kind is ReasonKind.OUTAGE]
    reasons = [reason for reason in reasons if reason.kind is not ReasonKind.OUTAGE]
    kinds = {reason.kind for reason in reasons}
    if kinds == {ReasonKind.REMOVALS}:
        refusal = f"{pending}: apply it with `keepalive-ctl reload --confirm`"
        return Validation(refusal, pending=pending, reasons=tuple(reasons))

    validation = _refusal(reasons, _remedy(reasons, outages, mistakes.lacks_access_list))
    refusal = validation.refusal
    errors = sum(loss.severity is Severity.ERROR for loss in mistakes.losses)
    if errors and validation.reasons[0].kind is ReasonKind.LOSS:
        refusal = f"{errors} new error(s), the first: {refusal}"
    is_tolerable = kinds <= _tolerable_kinds(new.config) and not (
        mistakes.damage or outages or options.strict
    )
    return replace(
        validation,
        refusal=refusal,
        damage=mistakes.damage,
        lesser_evil=mistakes.lesser_evil,
        is_tolerable=is_tolerable,
    )


def _tolerable_kinds(config: Config) -> set[ReasonKind]:
    # A setting that this host would ignore is not tolerated if it may be a check or an access list.
    is_risky = config.has_python_checks() or config.allow_lists or config.deny_lists
    return {ReasonKind.LOSS} if is_risky else {ReasonKind.LOSS, ReasonKind.HOST_LOSS}


def _refusal(reasons: Iterable[Reason], remedy: str) -> Validation:
    """Return the refusal with these reasons, in the order of their kinds."""
    ordered = tuple(sorted(dict.fromkeys(reasons), key=lambda reason: reason.kind.value))
    kinds = {reason.kind for reason in ordered}
    is_final = not kinds.isdisjoint(FINAL_KINDS)
    if is_final or not ordered:
        remedy = "fix the cause, and reload" if ReasonKind.BLOCKER in kinds else ""
    texts = [reason.text for reason in ordered[:MAX_IN_REFUSAL]]
    if len(ordered) > MAX_IN_REFUSAL:
        texts.append(f"{len(ordered) - MAX_IN_REFUSAL} more, which `keepalive-ctl reload` lists")
    return Validation("; also: ".join(texts), remedy, reasons=ordered, is_final=is_final)


def _remedy(reasons: Sequence[Reason], outages: Sequence[str], lacks_access_list: bool) -> str:
    if outages:
        more = f" and {len(outages) - MAX_IN_REFUSAL} more" if len(outages) > MAX_IN_REFUSAL else ""
        names = ", ".join(outages[:MAX_IN_REFUSAL]) + more
        return f"correct that and reload; a confirmation would close {names} to all clients"
    return hold_remedy(reasons) or (CONFIRM_WITHOUT_LIST if lacks_access_list else CONFIRM)


def hold_remedy(reasons: Sequence[Reason]) -> str:
    """Return the ways out of the holds among these reasons, or "" if there is none."""
    for hold in reasons:
        if hold.word:
            confirm = f"`keepalive-ctl reload --confirm {hold.word}`"
            return f"{END_HOLD[hold.kind]}; or, if the files are right as they are, apply them with {confirm}"
    return ""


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
        yield Reason(ReasonKind.FAILED_TEST, f"New config failed validation, see {path} for details")


class _Mistakes:
    """What `new` would lose and `running` does not: the `reasons`, and the `damage` among them."""

    def __init__(self, options: Options, running: LoadedConfig, new: LoadedConfig) -> None:
        edit = _edit_of(options, running, new)
        old_config, config = edit.running, edit.files
        losses = new_losses(running.diagnostics, new.diagnostics)
        if losses:
            ended = new_diagnostics(new.losses, running.losses)
            losses = edit.without_moved(losses, ended)
        unread = list(_of_unread_text(losses, running.capture, new.capture))
        harmful = [*harmful_losses(edit, losses), *unread]
        closed = [located(*each) for each in closed_services(edit)]
        lists = list(lost_lists(edit, partial(_vanished, new.capture)))
        damage = [*map(_with_hint, harmful), *closed, *lists]
        doubts = [located(*each) for each in turned_to_multicast(old_config, config)]
        doubts += _emptied_includes(running, new)
        absent = changes_by_absence(old_config, config, new.capture.texts)
        (damage if new.exit_status_of_test or new.capture.inputs else doubts).extend(
            located(*each) for each in absent
        )
        self.lacks_access_list = bool(lists) or (not closed and any(map(is_about_access, losses)))

        has_lost_match = bool(old_config.extended_services - config.extended_services)
        for block in lost_extensions(old_config, config):
            lost = "its access list and other settings" if block.has_access_list else "its settings"
            what = f"{block.title} matches no virtual server of the main file, so no service would get {lost}"
            text = located(block.where, f"{what}: give both files the same first line, or remove the block")
            (damage if has_lost_match or block.has_access_list else doubts).append(text)
            self.lacks_access_list |= block.has_access_list

        self.losses = losses
        self.harmful = harmful
        self.damage = tuple(dict.fromkeys(damage))
        self.lesser_evil: tuple[str, ...] = ()
        if damage and not (closed or self.lacks_access_list) and would_fight(edit, harmful, losses):
            self.damage, self.lesser_evil = (), self.damage
        errors_first = sorted(losses, key=lambda loss: loss.severity is not Severity.ERROR)
        lacks = list(host_lacks(running, new))
        if lacks and _is_as_for_keepalived(edit, new):
            lacks = [lack._replace(kind=ReasonKind.LOSS) for lack in lacks]
        self.reasons = [
            *reasons_of(ReasonKind.LOSS, *map(_with_hint, errors_first), *damage, *doubts),
            *reasons_of(ReasonKind.UNFIT, *_blanked_files(running.capture, new.capture)),
            *lacks,
        ]


def fights_of(
    options: Options, running: LoadedConfig, new: LoadedConfig, *, is_valid_only: bool = False
) -> set[str]:
    """Return the differences over which `running` would fight the nodes that run `new` (`config.fights`).

    With `is_valid_only`, leave out what damaged files have only lost through their errors.
    """
    if running.config is None or new.config is None:
        return set()
    edit = _edit_of(options, running, new)
    if is_valid_only:
        mistakes = _Mistakes(options, running, new)
        if mistakes.damage or mistakes.lesser_evil:
            return set(fights(edit, mistakes.harmful, mistakes.losses))
    return set(fights(edit, (), ()))


def _edit_of(options: Options, running: LoadedConfig, new: LoadedConfig) -> FileEdit:
    @cache
    def faulty_lines() -> dict[str, set[int]]:
        lines: dict[str, set[int]] = {}
        for loss in (*running.losses, *new.losses):
            if at := loss.rendered_at or loss.subject:
                lines.setdefault(at.file, set()).add(at.line)
        return lines

    def is_wanted(line: Line, block: KnownBlock) -> bool:
        """A block without a mistake of its own can still clash with another, or lose its list."""
        own_lines = range(line.span.line, line.span.line + block.text.length)
        is_faulty = not faulty_lines().get(line.span.file, set()).isdisjoint(own_lines)
        return is_faulty or bool(block.value.allow_list or block.value.deny_list)

    read = partial(outline_of, config_id=options.config_id)
    reader = EditReader(read, (running.capture, new.capture), new.known, is_wanted)
    return FileEdit(running.config or Config(), new.config or Config(), reader.old, reader.new)


def _is_as_for_keepalived(edit: FileEdit, new: LoadedConfig) -> bool:
    """Tell whether the files pass `-t`, and keepalived would know all their lines."""
    has_own_keyword = any(diagnostic.code == "own-keyword" for diagnostic in new.diagnostics)
    return not (new.exit_status_of_test or has_own_keyword or any(edit.new.files[1:]))


def _emptied_includes(running: LoadedConfig, new: LoadedConfig) -> Iterator[str]:
    """Describe the changed patterns of `include` that match nothing, if services vanish with them."""
    before, after = running.capture.matches, new.capture.matches
    patterns = [pattern for pattern, paths in after.items() if not paths and pattern not in before]
    unread = {path for pattern in before.keys() - after.keys() for path in before[pattern]} - {
        *new.capture.texts
    }
    if patterns and unread and running.config is not None and new.config is not None:
        staying = {vs.identity for vs in new.config.virtual_servers}
        emptied = {vs.head for vs in new.config.empty_services}  # they have no protocol
        for vs in running.config.virtual_servers:
            places = [vs.where, *(rs.where for rs in vs.real_servers if vs.head in emptied)]
            if vs.identity not in staying and any(place and place.file in unread for place in places):
                yield f"`include {patterns[0]}` matches no file, so {service_title(vs)} would be removed"


def _of_unread_text(
    losses: Iterable[Diagnostic], before: ConfigSnapshot, after: ConfigSnapshot
) -> Iterator[Diagnostic]:
    """Yield the losses which show that a file has become unreadable, or is cut between two blocks.

    Such a cut leaves no brace open, but only the stump of a keyword, in a last line without a line feed.
    """
    problems = after.problems.items()
    unreadable = {path for path, why in problems if why not in WITHOUT_TEXT and path not in before.problems}
    for loss in losses:
        text = after.texts.get(loss.subject.file) if loss.subject else None
        is_at_end = loss.subject is not None and text is not None and loss.subject.line > text.count(b"\n")
        is_stump = is_at_end and loss.grade is Grade.MISREAD and loss.exit_class is ExitClass.UNKNOWN_KEYWORD
        if is_stump or not unreadable.isdisjoint(loss.paths):
            yield loss


def _blanked_files(before: ConfigSnapshot, after: ConfigSnapshot) -> Iterator[str]:
    for path, text in before.texts.items():
        is_blank = not after.texts.get(path, text).strip()  # a file that is no longer read is unchanged
        if is_blank and any(line.strip()[:1] not in (b"", b"#", b"!") for line in text.splitlines()):
            yield f"{path} is empty (if that is intended, put a comment into the file)"


def _vanished(capture: ConfigSnapshot, paths: Iterable[str]) -> str:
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


def new_warnings(running: LoadedConfig | None, new: LoadedConfig) -> list[str]:
    """Return a line for each diagnostic and note that the running configuration does not have.

    The notes of `config.missing_rule`, which ask for a `rule`, are included at every reload until it is set.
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
    return [*map(_with_hint, shown), *notes, *rule_notes(new.config)]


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


def removal_limit_exceeded(
    options: Options, before: LoadedConfig, loaded: LoadedConfig
) -> PendingReload | None:
    """Return what needs a confirmation because of `--max-removals`; None if nothing does."""
    limit = options.max_removals
    if limit is None or before.config is None or loaded.config is None:
        return None
    removed = removals(before.config, loaded.config)
    return PendingReload(loaded.capture.digest, removed, limit) if removed.share > limit else None
