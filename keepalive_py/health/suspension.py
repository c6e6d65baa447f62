"""Arm checks at a start or reload, and suspend them under ha_suspend. Pure.

To *arm* a check is to activate it, which is logged. With `ha_suspend` a virtual server is checked only while
one of its addresses is on this host (on the VRRP master); otherwise its state is frozen. keepalived never
resumes the checks of a virtual server that is a group; here any address of the group resumes them.
"""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from keepalive_py.health.checker_state import behaviour_of
from keepalive_py.health.events import CheckArmed
from keepalive_py.health.service_state import ServiceState
from keepalive_py.health.verdict import Reason
from keepalive_py.net import Address


def is_suspended(service: ServiceState, present: AbstractSet[Address]) -> bool:
    """Return whether its checks are suspended while this host has the addresses `present`."""
    vs = service.vs
    if not vs.ha_suspend:
        return False
    if vs.endpoint is not None:
        return vs.endpoint.address not in present
    ranges = [member.addresses for member in service.members if member.addresses is not None]
    return not any(address in span for span in ranges for address in present)


def addresses_changed(
    services: Iterable[ServiceState], present: AbstractSet[Address], now: float
) -> list[CheckArmed]:
    """Suspend and resume checks, now that this host has the addresses `present`."""
    events: list[CheckArmed] = []
    for service in services:
        suspended = is_suspended(service, present)
        if suspended != service.suspended:
            service.suspended = suspended
            events += _armed(service, now, Reason.SUSPENDED)
    return events


def armed(services: Iterable[ServiceState], now: float, reason: Reason) -> list[CheckArmed]:
    """Return the event of every check that is armed, or left suspended, at a start or reload."""
    return [event for service in services for event in _armed(service, now, reason)]


def _armed(service: ServiceState, now: float, reason: Reason) -> list[CheckArmed]:
    active = not service.suspended
    return [
        CheckArmed(at=now, reason=reason, vs=service.vs, rs=server.rs, check=checker.config, active=active)
        for server in service.servers
        for checker in server.checkers
        if not behaviour_of(checker.config).event_driven
    ]
