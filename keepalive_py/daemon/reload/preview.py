"""What a reload would do, as JSON values."""

from __future__ import annotations

from typing import Any, Final

from keepalive_py.config.tools.diff import diff
from keepalive_py.config.tools.render import as_json
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.reload_checks import PendingReload, Validation, new_warnings
from keepalive_py.sources.paths import absolute_path

__all__ = ["MAX_SHOWN", "describe", "pending_json"]

MAX_SHOWN: Final = 1000  # changes and diagnostics in an answer

Json = dict[str, Any]


def describe(running: LoadedConfig | None, new: LoadedConfig, verdict: Validation) -> Json:
    """Return the preview of a reload from `running` to `new`. `running` is None if the files could not be
    read.
    """
    changes = diff(running.config, new.config) if running and running.config and new.config else ()
    return {
        "digest": new.capture.digest,
        "files": list(map(absolute_path, new.files)),
        "diagnostics": [as_json(diagnostic) for diagnostic in new.diagnostics[:MAX_SHOWN]],
        "warnings": new_warnings(running, new)[:MAX_SHOWN],
        "verdict": verdict.verdict,
        # A reload that only removes too much is shown as waiting for a confirmation, and not as refused.
        "refused": None if verdict.pending else verdict.refusal or None,
        "remedy": verdict.remedy,
        "reasons": [reason.text for reason in verdict.reasons],
        "pending_confirmation": verdict.pending and pending_json(verdict.pending),
        "changes": list(map(str, changes[:MAX_SHOWN])),
    }


def pending_json(pending: PendingReload) -> Json:
    removals = pending.removals
    return {
        "digest": pending.digest,
        "limit_percent": pending.limit,
        "removed_percent": round(removals.share, 1),
        "services": {"removed": removals.services, "of": removals.of_services},
        "servers": {"removed": removals.servers, "of": removals.of_servers},
    }
