"""Something that an operator should mend, as `status`, the page, the metrics and `doctor` show it. Pure."""

from __future__ import annotations

import enum

from keepalive_py.dataclasses import dataclass

__all__ = ["Problem", "Severity"]


class Severity(enum.Enum):
    """CRITICAL: clients are known to fail, or would on this node. WARNING: a suspicion, or lost reserves."""

    CRITICAL = "critical"
    WARNING = "warning"


@dataclass(frozen=True, slots=True)
class Problem:
    """`kind` is a fixed word for programs, such as `forwarding_off`. The rest is for people: `what` is wrong,
    `where` (a service, server, instance or file), what shows it, and what mends it."""

    kind: str
    what: str
    where: str = ""
    evidence: str = ""
    remedy: str = ""
    severity: Severity = Severity.WARNING

    def __str__(self) -> str:
        text = f"{self.where}: {self.what}" if self.where else self.what
        return f"{text} ({self.evidence})" if self.evidence else text

    def as_json(self) -> dict[str, str]:
        return {
            "kind": self.kind,
            "severity": self.severity.value,
            "what": self.what,
            "where": self.where,
            "evidence": self.evidence,
            "remedy": self.remedy,
        }
