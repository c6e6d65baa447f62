"""The state of an uplink, derived from its link, its neighbour and its BGP sessions. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from keepalive_py.config.blocks.bgp_announcer import UplinkConfig
from keepalive_py.kernel.links import NUD_FAILED, NUD_REACHED, Link, Neighbour

BONDS: Final = ("bond", "team")
NUD_INCOMPLETE: Final = 0x01  # linux/neighbour.h


class UplinkState(enum.Enum):
    """From best to worst."""

    UP = "up"
    DEGRADED = "degraded"  # the link is up, no BGP session over it is
    DOWN = "down"


@dataclass(frozen=True, slots=True)
class SessionStatus:
    """A BGP session over the uplink; `bfd` is empty without BFD."""

    established: bool
    state: str = ""
    bfd: str = ""


@dataclass(frozen=True, slots=True)
class UplinkStatus:
    """The state of an uplink, with the facts that it is derived from."""

    state: UplinkState
    detail: str = ""  # what is wrong
    kind: str = ""  # the type of the link
    members: Mapping[str, bool] = field(default_factory=dict)  # of a bond: whether each has a carrier
    neighbour: str = ""  # reachable, failed or unknown; empty if none is configured
    sessions: Mapping[str, SessionStatus] = field(default_factory=dict)


def uplink_status(
    config: UplinkConfig,
    links: Mapping[str, Link],
    neighbours: Sequence[Neighbour],
    sessions: Mapping[str, SessionStatus],
    previous: UplinkStatus | None = None,
) -> UplinkStatus:
    """Return the status of an uplink. `sessions` are those over it, or empty if they are not known."""
    link = links.get(config.interface)
    if link is None:
        return UplinkStatus(UplinkState.DOWN, f"there is no interface {config.interface}", sessions=sessions)
    members = {member.name: member.carrier for member in links.values() if member.master == link.ifindex}
    members = members if link.kind in BONDS else {}
    neighbour = _neighbour_state(config, link, neighbours, previous)
    problem = _link_problem(link)
    if not problem and neighbour == "failed":
        problem = f"{config.neighbour} does not answer"
    if problem:
        return UplinkStatus(UplinkState.DOWN, problem, link.kind, members, neighbour, sessions)
    if sessions and not any(session.established for session in sessions.values()):
        detail = f"no BGP session is established{_bfd_problem(sessions.values())}"
        return UplinkStatus(UplinkState.DEGRADED, detail, link.kind, members, neighbour, sessions)
    return UplinkStatus(UplinkState.UP, _member_problem(members), link.kind, members, neighbour, sessions)


def best_state(uplinks: Iterable[UplinkStatus]) -> UplinkState | None:
    """Return the state of the best uplink, or None if there are no uplinks."""
    states = {uplink.state for uplink in uplinks}
    return next((state for state in UplinkState if state in states), None)


def _link_problem(link: Link) -> str:
    if not link.up:
        return f"{link.name} is set down"
    return "" if link.carrier else f"{link.name} has no carrier"


def _bfd_problem(sessions: Iterable[SessionStatus]) -> str:
    states = [session.bfd for session in sessions if session.bfd and session.bfd.lower() != "up"]
    return f", BFD is {states[0].lower()}" if states else ""


def _member_problem(members: Mapping[str, bool]) -> str:
    """Name the failed members of a bond, which works without them."""
    failed = [name for name, carrier in members.items() if not carrier]
    return f"{', '.join(failed)} has no carrier" if failed else ""


def _neighbour_state(
    config: UplinkConfig, link: Link, neighbours: Iterable[Neighbour], previous: UplinkStatus | None
) -> str:
    """Return "failed", "reachable", "unknown", or "" if there is none to watch.

    Two states of the kernel's entry need care:

    - The kernel has no entry for a neighbour to which nothing was sent. That is "unknown", not a failure.
    - After a failure, the next packet starts another lookup (NUD_INCOMPLETE). The neighbour stays "failed"
      until that succeeds, so that the uplink does not flap.
    """
    if config.neighbour is None:
        return ""
    for entry in neighbours:
        if entry.ifindex == link.ifindex and entry.address == config.neighbour:
            has_failed = previous is not None and previous.neighbour == "failed"
            if entry.state & NUD_FAILED or (entry.state & NUD_INCOMPLETE and has_failed):
                return "failed"
            # NUD_REACHED is a mask of the states reachable, stale, delay, probe and permanent.
            return "reachable" if entry.state & NUD_REACHED else "unknown"
    return "unknown"
