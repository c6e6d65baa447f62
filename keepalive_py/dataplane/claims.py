"""What a manager changes in the table of its network namespace, and whether two managers conflict. Pure."""

from __future__ import annotations

import json
from typing import Final

from keepalive_py.config.blocks.reconcile import ForeignPolicy, reconcile_of
from keepalive_py.config.model import Config
from keepalive_py.config.schema.global_value_types import LvsFlushOnStop
from keepalive_py.dataclasses import dataclass
from keepalive_py.plan.desired import slots

__all__ = ["EVERYTHING", "Claim", "claim_of"]


@dataclass(frozen=True, slots=True)
class Claim:
    """`services` are named as in the log. `whole` is the reason why no other manager may have any, or ""."""

    services: frozenset[str] = frozenset()
    whole: str = ""

    def __bool__(self) -> bool:
        return bool(self.services or self.whole)

    def conflict_with(self, other: Claim) -> str:
        """Return why the two cannot run side by side, or ""."""
        if not self or not other:
            return ""
        common = self.services & other.services
        return f"both have {min(common)}" if common else self.whole or other.whole

    def encode(self) -> bytes:
        return json.dumps({"services": sorted(self.services), "whole": self.whole}).encode()

    @classmethod
    def decode(cls, raw: bytes) -> Claim:
        """Return EVERYTHING for what cannot be read, such as the empty answer of an earlier release."""
        try:
            fields = json.loads(raw)
            return cls(frozenset(fields["services"]), str(fields["whole"]))
        except (ValueError, KeyError, TypeError):
            return EVERYTHING


EVERYTHING: Final = Claim(whole="its services are unknown")


def claim_of(config: Config, *, in_ipvs: bool = True) -> Claim:
    """The tables of nftables have fixed names, so a daemon that has one needs the namespace for itself."""
    settings, services = config.global_defs, config.virtual_servers
    reasons = {
        "one of them flushes the table": settings.lvs_flush
        or settings.lvs_flush_on_stop is LvsFlushOnStop.ALL,
        "one of them removes foreign services": reconcile_of(config.extensions).foreign_services
        is ForeignPolicy.REMOVE,
        "FULLNAT needs the namespace for itself": any(vs.local_address_group for vs in services),
        "access lists need the namespace for themselves": any(
            vs.allow_list or vs.deny_list for vs in services
        ),
        "nftables_ipvs needs the namespace for itself": services and settings.nftables_ipvs is not None,
        "the nftables dataplane needs the namespace for itself": services and not in_ipvs,
    }
    names = frozenset(str(slot.service.key) for vs in services for slot in slots(vs, config))
    return Claim(names, next((text for text, holds in reasons.items() if holds), ""))
