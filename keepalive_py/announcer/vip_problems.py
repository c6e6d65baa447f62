"""Explain to the operator why a virtual address is not announced normally.

`vip_states` passes the address's state machine (`VipPolicy`) and its `Eligibility`: whether the node can
serve the address (`answer`), and the reason (`why`). As the *last resort*, an address is announced with a
lower preference. A *damped* address is held back because it was withdrawn too often.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

from keepalive_py.announcer.policy import VipPolicy, VipState
from keepalive_py.health.eligibility import Eligibility, EligibilityReason, Tristate
from keepalive_py.net import Address
from keepalive_py.problem import Problem
from keepalive_py.system import clocks

DAMPING_REMEDY: Final = "wait, or set `damping_half_life 0` and reload"
REMEDIES: Final = {
    EligibilityReason.DRAINED: "repair the failed server, or undrain another; see keepalive-ctl servers",
    EligibilityReason.FORWARDING: "restore the default route; see the problem no_route_to_client",
}


def problems_of(
    address: Address, policy: VipPolicy, result: Eligibility, clock: Callable[[], float]
) -> Iterator[Problem]:
    """Yield a problem if the address is held back by more than a drain or the usual delays."""
    if policy.state is VipState.LAST_RESORT:
        yield from _last_resort_problems(address, policy, result, clock)
    elif policy.state is VipState.NOT_ANNOUNCED:
        yield from _not_announced_problems(address, policy, result, clock)


def _not_announced_problems(
    address: Address, policy: VipPolicy, result: Eligibility, clock: Callable[[], float]
) -> Iterator[Problem]:
    if result.why is EligibilityReason.FORWARDING:
        return  # the diagnosis reports the cause
    if result.answer is Tristate.NO or result.why is EligibilityReason.MODULE:
        what = f"is not announced ({result.why.value})"
        remedy = "see keepalive-ctl announcer status"
        yield Problem("address_withheld", what, f"VIP {address}", result.detail, remedy)
    elif damping := damping_text(policy, clock()):
        what = "is not announced, because it was withdrawn too often"
        yield Problem("address_damped", what, f"VIP {address}", damping, DAMPING_REMEDY)


def _last_resort_problems(
    address: Address, policy: VipPolicy, result: Eligibility, clock: Callable[[], float]
) -> Iterator[Problem]:
    if result.answer is Tristate.NO:
        what = f"is announced only as the last resort ({result.why.value})"
        remedy = REMEDIES.get(
            result.why, "fix the services that do not work, or set `rule any` in bgp_announcer"
        )
        yield Problem("address_withheld", what, f"VIP {address}", result.detail, remedy)
    elif damping := damping_text(policy, clock()):
        what = "is announced only as the last resort, because it has failed too often"
        yield Problem("address_damped", what, f"VIP {address}", damping, DAMPING_REMEDY)


def damping_text(policy: VipPolicy, now: float) -> str:
    """Return until when an address is damped, as a text, or ""."""
    if policy.state not in (VipState.NOT_ANNOUNCED, VipState.LAST_RESORT) or not policy.is_damped(now):
        return ""
    return time.strftime(
        "damped until %H:%M:%S", time.localtime(clocks.now() + policy.damped_until(now) - now)
    )
