"""The last refusal of a reload, as `status` and the API show it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from keepalive_py.config.tools.render import as_json
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.preview import MAX_SHOWN
from keepalive_py.daemon.reload.reload_checks import Validation
from keepalive_py.system import clocks

__all__ = ["RejectedReload"]


@dataclass(frozen=True, slots=True)
class RejectedReload:
    """A configuration that does not run."""

    at: float
    digest: str
    diagnostics: tuple[dict[str, Any], ...]
    verdict: Validation

    @classmethod
    def create(cls, loaded: LoadedConfig, verdict: Validation) -> RejectedReload:
        # Show the ignored settings and the errors. If there are none, show all diagnostics.
        mistakes = [*loaded.losses, *(diagnostic for diagnostic in loaded.errors if not diagnostic.is_loss)]
        diagnostics = tuple(map(as_json, (mistakes or loaded.diagnostics)[:MAX_SHOWN]))
        return cls(clocks.now(), loaded.capture.digest, diagnostics, verdict)

    def as_json(self) -> dict[str, Any]:
        return {
            "at": round(self.at, 3),
            "why": self.verdict.refusal,
            "remedy": self.verdict.remedy,
            "reasons": [reason.text for reason in self.verdict.reasons],
            "digest": self.digest,
            "diagnostics": list(self.diagnostics),
        }
