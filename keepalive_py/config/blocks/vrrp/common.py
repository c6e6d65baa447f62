"""Keywords that `vrrp_instance` and `vrrp_sync_group` share. Pure.

A `Draft` is a block while it is being read, with its `values` by field name. Here its `parent` is the top
level of the configuration, as far as that has been read.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.tracking import BFD_LINES, TRACK_LINES, TrackedName
from keepalive_py.config.language.diagnostics import Grade, Severity
from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.schema.declarations import Draft, OnDuplicate, OnMissingValue, keyword
from keepalive_py.config.schema.value_types import Script, ScriptLine, Seconds, Switch

__all__ = ["StateKeywords", "join_blocks"]

# The options for `keyword` that all notify scripts share, and those that all `track_*` blocks share.
SCRIPT: Final[dict[str, Any]] = {
    "default": None, "on_duplicate": OnDuplicate.REFUSED, "on_missing": OnMissingValue.ERROR,
}  # fmt: skip
TRACK: Final[dict[str, Any]] = {"default": (), "repeated": True}


@dataclass(frozen=True, kw_only=True)
class StateKeywords:
    """The keywords for what an instance or group tracks, and how it notifies of its state. None: not set."""

    __slots__ = ()

    track_interface: tuple[TrackedName, ...] = keyword(
        "track_interface", TRACK_LINES, doc="Interfaces that must be up.", **TRACK
    )
    track_script: tuple[TrackedName, ...] = keyword(
        "track_script", TRACK_LINES, doc="Scripts (`vrrp_script`) that must succeed.", **TRACK
    )
    track_process: tuple[TrackedName, ...] = keyword(
        "track_process", TRACK_LINES, doc="Processes (`vrrp_track_process`) that must run.", **TRACK
    )
    track_file: tuple[TrackedName, ...] = keyword(
        "track_file", TRACK_LINES, doc="Files (`track_file`) whose number changes the priority.", **TRACK
    )
    track_bfd: tuple[TrackedName, ...] = keyword(
        "track_bfd", BFD_LINES, doc="BFD sessions (`bfd_instance`) that must be up.", **TRACK
    )
    track_service: tuple[TrackedName, ...] = keyword(
        "track_service", TRACK_LINES, since="ours",
        doc="Virtual servers (`ADDRESS:PORT`, `fwmark N` as `fwmark:N`, or a group) that must have a quorum.",
        **TRACK,
    )  # fmt: skip
    notify_master: Script | None = keyword(
        "notify_master", ScriptLine(), doc="Script to run in state MASTER.", **SCRIPT
    )
    notify_backup: Script | None = keyword(
        "notify_backup", ScriptLine(), doc="Script to run in state BACKUP.", **SCRIPT
    )
    notify_fault: Script | None = keyword(
        "notify_fault", ScriptLine(), doc="Script to run in state FAULT.", **SCRIPT
    )
    notify_stop: Script | None = keyword(
        "notify_stop", ScriptLine(), doc="Script to run when the daemon stops.", **SCRIPT
    )
    notify: Script | None = keyword(
        "notify", ScriptLine(), doc="Script to run in each state, with type, name, state and priority.",
        **SCRIPT,
    )  # fmt: skip
    notify_retry: float | None = keyword(
        "notify_retry", Seconds(0.1, 86400), default=None, since="ours", unit="s", default_text="no retry",
        doc="Time after which a notify script that has failed runs again, while its state lasts.",
    )  # fmt: skip
    smtp_alert: bool | None = keyword(
        "smtp_alert",
        Switch(),
        default=None,
        default_text="that of global_defs",
        doc="Send a mail at each change of state.",
    )
    notify_priority_changes: bool | None = keyword(
        "notify_priority_changes",
        Switch(),
        default=None,
        default_text="that of vrrp_notify_priority_changes",
        doc="Write changes of the priority to the FIFO.",
    )

    def scripts(self) -> Iterator[Script]:
        """Yield all scripts of the block."""
        for name in SCRIPT_FIELDS:
            # Only an instance has the last two of these fields, and a sync group does not.
            script = getattr(self, name, None)
            if script is not None:
                yield script


SCRIPT_FIELDS: Final = (
    "notify_master", "notify_backup", "notify_fault", "notify_stop", "notify", "notify_deleted",
    "notify_master_rx_lower_pri",
)  # fmt: skip
TRACK_FIELDS: Final = tuple(
    f"track_{kind}" for kind in ("interface", "script", "process", "file", "bfd", "service")
)
# For each kind of tracked object: the keyword of the block that defines it, and its field in `Config`.
DEFINITIONS: Final = {
    "track_script": ("vrrp_script", "vrrp_scripts"),
    "track_process": ("vrrp_track_process", "vrrp_processes"),
    "track_file": ("track_file", "track_files"),
    "track_bfd": ("bfd_instance", "bfd_instances"),
}


def finish_trackers(draft: Draft) -> None:
    """Join the `track_*` blocks of a draft, and report and drop the lines that keepalived ignores.

    A line is dropped if it repeats an earlier name, or if its object is not defined above this block.
    Interfaces and services have no entry in `DEFINITIONS`, so their existence is not checked here."""
    assert draft.parent is not None
    join_blocks(draft, *TRACK_FIELDS)
    for field in TRACK_FIELDS:
        defining_keyword, config_field = DEFINITIONS.get(field, ("", ""))
        defined = draft.parent.values.get(config_field, ())
        accepted: dict[str, TrackedName] = {}
        for entry in draft.values.get(field, ()):
            if entry.name in accepted:
                text = f"`{entry.name}` is tracked twice: remove the second line, which is ignored"
            elif defining_keyword and entry.name not in defined:
                suggestion = nearest(entry.name, list(defined))
                hint = f"did you mean `{suggestion}`?" if suggestion else "define it above this block"
                text = f"there is no {defining_keyword} `{entry.name}`, so it is not tracked; {hint}"
            else:
                accepted[entry.name] = entry
                continue
            draft.report(
                "vrrp-consistency",
                f"{draft.title}: {text}",
                field=field,
                severity=Severity.WARNING,
                # Whether a setting is lost. For a repeated line it is not: the object is tracked anyway.
                loses=entry.name not in accepted,
                grade=Grade.UNFIT,
            )
        if field in draft.values:
            draft.values[field] = list(accepted.values())


def join_blocks(draft: Draft, *names: str) -> None:
    """Flatten the fields `names` of a draft. The parser has stored one list for each block with that keyword;
    afterwards the field has one list with the lines of all these blocks."""
    for name in names:
        blocks = draft.values.get(name)
        if blocks:
            draft.values[name] = [entry for block in blocks for entry in block]
