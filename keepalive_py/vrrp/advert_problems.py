"""What the status of an instance says about its adverts. Each of these can end in two masters, or none."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

from keepalive_py.problem import Problem

REFUSAL_TIME: Final = 30.0  # s for which a refused or foreign advert is a problem


def advert_problems(status: Mapping[str, Any], where: str) -> Iterator[Problem]:
    refused, foreign = status.get("refused_advert"), status.get("foreign_advert")
    if refused and time.time() - refused["at"] < REFUSAL_TIME:
        what = "refuses adverts, so there may be two masters"
        remedy = "give the instance the same settings on all nodes"
        yield Problem(
            "vrrp_advert_refused", what, where, f"from {refused['address']}: {refused['reason']}", remedy
        )
    elif evidence := status.get("second_master"):
        remedy = "let IP protocol 112 pass between the nodes, and give them the same virtual_router_id"
        yield Problem("vrrp_second_master", "another node is master too", where, evidence, remedy)
    if foreign and time.time() - foreign["at"] < REFUSAL_TIME:
        what = "another cluster uses its virtual_router_id, so only one of both has a master"
        evidence = f"{foreign['address']} advertises {foreign['virtual_address']}, and none of our addresses"
        yield Problem(
            "vrrp_foreign_router", what, where, evidence, "choose another virtual_router_id on all nodes"
        )
    if errors := status.get("send_errors"):
        what = "cannot send adverts, so there may be two masters"
        remedy = "let IP protocol 112 out of this node, and check the route to each peer"
        yield Problem("vrrp_advert_not_sent", what, where, "; ".join(errors), remedy)
