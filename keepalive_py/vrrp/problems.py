"""Derive the problems of VRRP instances, which status and alerts show, from their status.

The severity follows the effect on clients: no master and two masters are critical, and a node that is out
while its partner serves is a warning.

`routers/status.py` builds the status in the VRRP process. Until that process has sent it, fields are missing.

| field | content |
|---|---|
| `faults` | the reasons why the instance cannot be master: a text for each key |
| `failed_trackers` | a text for each failed tracker; one that causes a fault has the same key in `faults` |
| `other_master` | whether another node is master; None if that is unknown |
| `second_master` | the evidence that another node is master beside this one |
| `refused_advert` | the last advert that was refused |
| `foreign_advert` | the last advert with our VRID but none of our addresses: it is from another cluster |
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from keepalive_py.component import Component
from keepalive_py.config.vrrp_trackers import WEIGHT_ADVICE
from keepalive_py.problem import Problem, Severity
from keepalive_py.system import clocks
from keepalive_py.vrrp.component import InstanceView, VrrpComponent

__all__ = ["VrrpProblems"]

REFUSAL_TIME: Final = 30.0  # s for which a refused or foreign advert is a problem
FIX_CAUSE: Final = "fix the cause; the instance returns by itself"
ANOTHER_ID: Final = "choose another virtual_router_id on all nodes"


class VrrpProblems(Component):
    name = "vrrp instances"

    def __init__(self, vrrp: VrrpComponent) -> None:
        self._vrrp = vrrp

    def problems(self) -> Iterator[Problem]:
        views = list(self._vrrp.views())
        groups_with_master = {view.status.get("group") for view in views if view.status.get("other_master")}
        for view in views:
            where = f"vrrp_instance {view.name}"
            group = view.status.get("group")
            yield from _state_problems(
                view, where, has_group_master=bool(group) and group in groups_with_master
            )
            yield from _advert_problems(view.status, where)


def _state_problems(view: InstanceView, where: str, *, has_group_master: bool) -> Iterator[Problem]:
    """`has_group_master`: a member of its sync group hears a master, which then has all addresses."""
    status = view.status
    failed = status.get("failed_trackers", {})
    faults = {key: failed.get(key, text) for key, text in status.get("faults", {}).items()}
    if _has_no_master(status) and has_group_master:
        what = f"no advert arrives on {status['interface'] or 'its path'}"
        evidence = f"another instance of the group {status['group']} hears the master"
        remedy = "check that link, and let IP protocol 112 pass on it"
        yield Problem("vrrp_link_silent", what, where, evidence, remedy)
    elif _has_no_master(status):
        what = "no node is master, so its addresses are nowhere"
        waits = f"it waits for its group {status['group']}" if status["group"] else "it waits for a tracker"
        evidence = f"no advert arrives, and on this node: {'; '.join(faults.values()) or waits}"
        remedy = "fix the cause on one node; keepalive-ctl vrrp shows it"
        yield Problem("vrrp_no_master", what, where, evidence, remedy, Severity.CRITICAL)
    if view.unfit:  # the reason why this node cannot forward
        yield Problem(
            "vrrp_unfit", "is master only while no other node can forward", where, view.unfit, FIX_CAUSE
        )
    # With the fault "yield", the main process forbids mastership. That is no problem if a drain is the cause.
    causes = [text for key, text in faults.items() if key != "yield" or not view.is_drained]
    if causes:
        yield Problem("vrrp_fault", "cannot become master", where, "; ".join(causes), FIX_CAUSE)
    weighted = [text for key, text in failed.items() if key not in faults]  # these only lower the priority
    if weighted:
        what = "a tracker has failed"
        evidence = f"{'; '.join(weighted)}; the priority is {status['effective_priority']}"
        remedy = "fix what it tracks; the priority returns by itself"
        if status["state"] == "MASTER":
            what += ", and this node is master all the same"
            remedy = f"fix what it tracks; {WEIGHT_ADVICE}"
        yield Problem("vrrp_tracker_failed", what, where, evidence, remedy)


def _has_no_master(status: Mapping[str, Any]) -> bool:
    """Tell whether certainly no node is master. If a foreign master is the cause, it is reported instead."""
    return (
        status.get("other_master") is False
        and status["state"] != "MASTER"
        and not _follows_foreign_master(status)
    )


def _follows_foreign_master(status: Mapping[str, Any]) -> bool:
    """Tell whether the instance is a backup of a master that has its VRID but none of its addresses."""
    foreign = status.get("foreign_advert")
    return bool(foreign and status["state"] == "BACKUP" and foreign["address"] == status["master"])


def _is_recent(at: float) -> bool:
    """Tell whether a Unix time is recent.

    A time far in the future does not count either: it was recorded before the clock was set back. If such
    adverts are still arriving, the next one records a correct time.
    """
    return abs(clocks.now() - at) < REFUSAL_TIME


def _advert_problems(status: Mapping[str, Any], where: str) -> Iterator[Problem]:
    """Yield the problems with refused, foreign and unsent adverts, and with a second master."""
    refused = status.get("refused_advert")
    foreign = status.get("foreign_advert")
    has_two_masters = status.get("state") == "MASTER" and bool(status.get("other_master"))
    are_two_masters_reported = False
    if refused and _is_recent(refused["at"]):
        yield _refusal_problem(refused, where, has_two_masters=has_two_masters)
        are_two_masters_reported = refused["has_our_address"]
    rival = status.get("second_master")
    if rival and not are_two_masters_reported:
        remedy = "find the cause with keepalive-ctl doctor, on both nodes"
        yield Problem(
            "vrrp_second_master", "another node is master too", where, rival, remedy, Severity.CRITICAL
        )
    if foreign and _is_recent(foreign["at"]):
        what = "another cluster uses its virtual_router_id, so only one of both has a master"
        evidence = f"{foreign['address']} advertises {foreign['virtual_address']}, and none of our addresses"
        severity = Severity.CRITICAL if _follows_foreign_master(status) else Severity.WARNING
        yield Problem("vrrp_foreign_router", what, where, evidence, ANOTHER_ID, severity)
    if errors := status.get("send_errors"):
        what = "cannot send adverts, so there may be two masters"
        remedy = "let IP protocol 112 out of this node, and check the route to each peer"
        yield Problem("vrrp_advert_not_sent", what, where, "; ".join(errors), remedy)


def _refusal_problem(refused: Mapping[str, Any], where: str, *, has_two_masters: bool) -> Problem:
    evidence = f"from {refused['address']}: {refused['reason']}"
    if not refused["has_our_address"]:
        what = "refuses adverts with its virtual_router_id and other addresses"
        remedy = f"if they are those of another cluster, {ANOTHER_ID}"
        return Problem("vrrp_advert_refused", what, where, evidence, remedy)
    what = f"refuses adverts, so there {'are' if has_two_masters else 'may be'} two masters"
    remedy = "give the instance the same settings on all nodes"
    severity = Severity.CRITICAL if has_two_masters else Severity.WARNING
    return Problem("vrrp_advert_refused", what, where, evidence, remedy, severity)
