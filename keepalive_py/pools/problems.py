"""The problems of pools for the status: failures of DNS, and servers that are left out or retained. Pure.

A server is *retained* if its source has dropped it but it still gets clients, because too few of the listed
servers are up (`Departure.STANDING_IN` in `pools.membership`).

A `Listing` has the members of one `dns_pool`. A `PoolMembership` has the servers of one virtual server from
all sources; its `written` is that virtual server as in the configuration file.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final

from keepalive_py.config.blocks.dns_pool import MAX_TTL
from keepalive_py.config.blocks.real_server import Departure
from keepalive_py.health.messages.names import vs_label
from keepalive_py.pools.dns.answers import Answer, Cause, LookupFailed
from keepalive_py.pools.dns.listing import Listing
from keepalive_py.pools.membership import PoolMembership
from keepalive_py.problem import Problem

__all__ = ["listing_problems", "retained_server_problems"]

MAX_NAMED: Final = 5  # servers in a message
MAX_HANDOVER_TIME: Final = 10.0  # seconds for which unlisted servers may be retained before that is a problem
# The suggested `hold_time` is this many times the longest absence of a server so far. If the answers are
# random subsets of the pool, longer absences will follow.
HOLD_TIME_MARGIN: Final = 10

NAME_SERVER_REMEDY: Final = "check the name server, and that it takes TCP from this node"
RECORDS_REMEDY: Final = "check the name and its records; the name must be complete, without a search domain"
REMEDIES: Final = {Cause.NXDOMAIN: RECORDS_REMEDY, Cause.EMPTY: RECORDS_REMEDY}


def listing_problems(
    membership: PoolMembership, listing: Listing, answer: Answer | None, failure: LookupFailed | None
) -> Iterator[Problem]:
    """Yield the problems of one `dns_pool`. `answer` is the last good answer, `failure` any failure since."""
    where = f"dns_pool {listing.pool.name}"
    if failure is not None:
        what = f"DNS gives no usable answer ({failure.cause.value}): {_effect_of(failure, listing)}"
        yield Problem(
            "dns_failed", what, where, failure.detail, REMEDIES.get(failure.cause, NAME_SERVER_REMEDY)
        )
    elif answer is not None and answer.unresolved:
        what = "a target of SRV has no known address, so no working server leaves the pool"
        remedy = "give the target an address, or remove its SRV record"
        yield Problem("dns_failed", what, where, _name_some(answer.unresolved), remedy)
    if listing.left_out:
        what = f"servers that DNS lists are left out of {vs_label(membership.written)}"
        evidence = _name_some([f"{server.endpoint} ({server.reason})" for server in listing.left_out])
        yield Problem("dns_left_out", what, where, evidence, "correct the records, or the dns_pool")
    if listing.kept:
        what = "DNS has dropped more servers than max_removals allows; they stay while their checks pass"
        remedy = "fix the records, or drain and stop those servers"
        yield Problem("dns_servers_kept", what, where, _name_some(listing.kept), remedy)
    if listing.returns.frequent:
        what = "working servers keep leaving DNS and returning, which moves their clients"
        minutes = math.ceil(HOLD_TIME_MARGIN * listing.returns.longest_absence / 60)
        seconds = min(60 * minutes, MAX_TTL)
        remedy = f"if each answer has only a part of the servers, set `hold_time {seconds}` in the dns_pool"
        yield Problem("dns_servers_return", what, where, _name_some(listing.returns.frequent), remedy)


def _effect_of(failure: LookupFailed, listing: Listing) -> str:
    """Return what the failure means for the members of the pool, as a part of the message."""
    if failure.cause.is_denial:  # the name server has answered that there are no records
        return "only servers whose checks have not failed stay" if listing.members else "the pool is empty"
    if listing.is_empty_in_dns:
        return "its last answer had no server, so those whose checks fail leave the pool"
    return "the pool stays as it is" if listing.members else "the servers of the pool are unknown"


def retained_server_problems(membership: PoolMembership, now: float) -> Iterator[Problem]:
    retained = membership.leavers_in(Departure.STANDING_IN)
    names = [str(leaver.server.endpoint) for leaver in retained if now - leaver.since >= MAX_HANDOVER_TIME]
    if names:
        what = "servers that no source lists still get clients, because too few listed ones are up"
        remedy = "see why with: keepalive-ctl servers"
        yield Problem("servers_standing_in", what, vs_label(membership.written), _name_some(names), remedy)


def _name_some(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
