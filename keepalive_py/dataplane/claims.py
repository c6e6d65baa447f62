"""The part of a network namespace's table that a program manages, and whether two programs conflict. Pure.

Each daemon has a `Claim`. `table_claim` publishes ours, and `table_managers` finds those of other programs.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Final

from keepalive_py.config.blocks.reconcile import ForeignPolicy, reconcile_of
from keepalive_py.config.model import Config
from keepalive_py.config.schema.global_value_types import LvsFlushOnStop
from keepalive_py.plan.desired import slots

__all__ = ["EVERYTHING", "Claim", "claim_of"]


@dataclass(frozen=True, slots=True)
class Claim:
    """The services that one program manages, named as in the log.

    If the program needs the whole table for itself, `whole` says why. Otherwise it is "". A claim with
    neither services nor `whole` is false, and conflicts with nothing.
    """

    services: frozenset[str] = frozenset()
    whole: str = ""

    def __bool__(self) -> bool:
        return bool(self.services or self.whole)

    def conflict_with(self, other: Claim) -> str:
        """Return why the two cannot run side by side, or ""."""
        if not self or not other:
            return ""
        common = self.services & other.services
        if common:
            return f"both have {min(common)}"
        return self.whole or other.whole

    def encode(self) -> bytes:
        return json.dumps({"services": sorted(self.services), "whole": self.whole}).encode()

    @classmethod
    def decode(cls, raw: bytes) -> Claim:
        """Return EVERYTHING for what cannot be read."""
        try:
            fields = json.loads(raw)
            return cls(frozenset(fields["services"]), str(fields["whole"]))
        except (ValueError, KeyError, TypeError):
            return EVERYTHING


EVERYTHING: Final = Claim(whole="its services are unknown")


def claim_of(config: Config, *, in_ipvs: bool = True) -> Claim:
    """Return the claim of a daemon with this configuration."""
    names = frozenset(str(slot.service.key) for vs in config.virtual_servers for slot in slots(vs, config))
    return Claim(names, _reason_for_whole_table(config, in_ipvs=in_ipvs))


def _reason_for_whole_table(config: Config, *, in_ipvs: bool) -> str:
    settings = config.global_defs
    services = config.virtual_servers
    if settings.lvs_flush or settings.lvs_flush_on_stop is LvsFlushOnStop.ALL:
        return "one of them flushes the table"
    if reconcile_of(config.extensions).foreign_services is ForeignPolicy.REMOVE:
        return "one of them removes foreign services"
    # The tables of nftables have fixed names, so a daemon that has one needs the namespace for itself.
    if any(vs.local_address_group for vs in services):
        return "FULLNAT needs the namespace for itself"
    if any(vs.allow_list or vs.deny_list for vs in services):
        return "access lists need the namespace for themselves"
    if services and settings.nftables_ipvs is not None:
        return "nftables_ipvs needs the namespace for itself"
    if services and not in_ipvs:
        return "the nftables dataplane needs the namespace for itself"
    return ""
