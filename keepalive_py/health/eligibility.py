"""Decide whether a virtual address may be announced: yes, no, or unknown. Pure.

The answer for a service is unknown until all its checks have run, and while the kernel's table is being
written. The answer "unknown" changes nothing: an announced address stays announced, and any other stays
withdrawn. So before the first round of checks, a start announces nothing and a restart withdraws nothing.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

MAX_NAMED: Final = 3


class Tristate(enum.Enum):
    YES = "yes"
    NO = "no"
    UNKNOWN = "unknown"


class EligibilityReason(enum.Enum):
    """The deciding condition; the code in logs, status and events."""

    FIT = "fit"
    NO_SERVICE = "no_service"
    QUORUM = "quorum"
    DRAINED = "drained"  # the last server in use has failed, and the others are drained
    TABLE = "table"
    FORWARDING = "forwarding"
    UPLINKS = "uplinks"
    MODULE = "module"
    INITIAL_CHECKS = "initial_checks"


@dataclass(frozen=True, slots=True)
class ServiceStatus:
    """The facts about one service of an address.

    - `quorum`: the service is up.
    - `all_checked`: all its checks have run.
    - `in_table`: whether the kernel's table is as desired; None while the table is being written.
    - `owner`: the `name` of its virtual server, or "" if the virtual server has no name.
    - `is_stranded`: it has its quorum only by drained servers, because all those in use have failed.
    """

    name: str
    quorum: bool
    all_checked: bool = True
    in_table: bool | None = True
    owner: str = ""
    is_stranded: bool = False

    def answer(self) -> tuple[Tristate, EligibilityReason]:
        if not self.all_checked:
            return Tristate.UNKNOWN, EligibilityReason.INITIAL_CHECKS
        if not self.quorum:
            return Tristate.NO, EligibilityReason.QUORUM
        if self.is_stranded:
            return Tristate.NO, EligibilityReason.DRAINED
        if self.in_table is None:
            return Tristate.UNKNOWN, EligibilityReason.TABLE
        if not self.in_table:
            return Tristate.NO, EligibilityReason.TABLE
        return Tristate.YES, EligibilityReason.FIT


@dataclass(frozen=True, slots=True)
class VipStatus:
    """The conditions for announcing one address.

    - `at_least`: how many of its services must be up. 0: all. None: all services of any one owner.
    - `uplinks`: whether each uplink is up; empty if none is required.
    - `modules`: whether each required kernel module is loaded.
    - `blocker`: why none of its services can be forwarded, or "".
    - `awaited`: the services whose first checks have not ended since the address was configured. Each keeps
      the answer from being YES, whereas a service without `all_checked` matters only if `at_least` needs it.
    """

    services: Sequence[ServiceStatus]
    at_least: int | None = 0
    uplinks: Mapping[str, Tristate] = field(default_factory=dict)
    modules: Mapping[str, Tristate] = field(default_factory=dict)
    blocker: str = ""
    awaited: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Eligibility:
    """Whether an address may be announced (`answer`), and the condition that decides this."""

    answer: Tristate
    why: EligibilityReason
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.why.value}: {self.detail}" if self.detail else self.why.value


def eligibility(status: VipStatus) -> Eligibility:
    """Return the first NO among all conditions, otherwise the first UNKNOWN, otherwise YES."""
    if status.blocker:
        return Eligibility(Tristate.NO, EligibilityReason.FORWARDING, status.blocker)
    results = [
        _by_services(status),
        _by_first_checks(status.awaited),
        _by_modules(status.modules),
        _by_uplinks(status.uplinks),
    ]
    for answer in (Tristate.NO, Tristate.UNKNOWN):
        for result in results:
            if result.answer is answer:
                return result
    # All answers are YES. The result for the services is the one with a detail.
    return results[0]


def without_stranding(status: VipStatus) -> VipStatus:
    """Return the status as if the drained servers of its stranded services were in use."""
    if not any(service.is_stranded for service in status.services):
        return status
    services = [
        replace(service, is_stranded=False, in_table=True) if service.is_stranded else service
        for service in status.services
    ]
    return replace(status, services=services)


def _by_services(status: VipStatus) -> Eligibility:
    """Apply the rule `VipStatus.at_least` to the services of the address."""
    services = status.services
    if not services:
        return Eligibility(Tristate.NO, EligibilityReason.NO_SERVICE)
    if status.at_least is not None:
        return _at_least(services, status.at_least or len(services))
    # No number is given, so one owner whose services are all up is enough.
    by_owner: dict[str, list[ServiceStatus]] = {}
    for service in services:
        by_owner.setdefault(service.owner, []).append(service)
    results = [_at_least(owned, len(owned)) for owned in by_owner.values()]
    is_any_served = any(result.answer is Tristate.YES for result in results)
    unknown = [result for result in results if result.answer is Tristate.UNKNOWN]
    if unknown and not is_any_served:
        return unknown[0]
    # The answer is decided. This call only words it, with the counts and names of all services.
    return _at_least(services, 1 if is_any_served else len(services))


def _at_least(services: Sequence[ServiceStatus], needed: int) -> Eligibility:
    """Return whether `needed` services are up; UNKNOWN if that depends on services that are unknown."""
    up = 0
    reasons: dict[Tristate, EligibilityReason] = {}  # of the first service with that answer
    unknown: list[str] = []
    down: list[str] = []
    for service in services:
        answer, why = service.answer()
        if answer is Tristate.YES:
            up += 1
            continue
        reasons.setdefault(answer, why)
        if answer is Tristate.UNKNOWN:
            unknown.append(service.name)
        else:
            down.append(service.name)
    if up >= needed:
        return Eligibility(Tristate.YES, EligibilityReason.FIT, f"{up} of {len(services)} services")
    if up + len(unknown) >= needed:
        return Eligibility(Tristate.UNKNOWN, reasons[Tristate.UNKNOWN], _names(unknown))
    why = reasons.get(Tristate.NO, EligibilityReason.NO_SERVICE)
    return Eligibility(Tristate.NO, why, _names(down) or f"{len(services)} of {needed} exist")


def _by_first_checks(names: Sequence[str]) -> Eligibility:
    """Return UNKNOWN while first checks are outstanding, whatever `at_least` says.

    Otherwise a starting node would attract the clients of services that are not ready.
    """
    if names:
        return Eligibility(Tristate.UNKNOWN, EligibilityReason.INITIAL_CHECKS, _names(names))
    return Eligibility(Tristate.YES, EligibilityReason.FIT)


def _by_modules(modules: Mapping[str, Tristate]) -> Eligibility:
    for answer in (Tristate.NO, Tristate.UNKNOWN):
        names = [name for name, is_loaded in modules.items() if is_loaded is answer]
        if names:
            return Eligibility(answer, EligibilityReason.MODULE, _names(names))
    return Eligibility(Tristate.YES, EligibilityReason.FIT)


def _by_uplinks(uplinks: Mapping[str, Tristate]) -> Eligibility:
    """Return NO only if every uplink is known to be down."""
    if uplinks and all(is_up is Tristate.NO for is_up in uplinks.values()):
        return Eligibility(Tristate.NO, EligibilityReason.UPLINKS, "all are down")
    return Eligibility(Tristate.YES, EligibilityReason.FIT)


def _names(names: Iterable[str]) -> str:
    listed = list(names)
    more = f" and {len(listed) - MAX_NAMED} more" if len(listed) > MAX_NAMED else ""
    return ", ".join(listed[:MAX_NAMED]) + more
