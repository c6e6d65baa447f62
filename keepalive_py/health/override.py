"""Overrides: an operator's setting for a real server that is in the pool. Pure.

| action | effect |
|---|---|
| DRAIN | weight 0: no new connections, existing ones continue; UDP flows until `flows_end` |
| DISABLE | removed from the pool and from the kernel's table |
| WEIGHT | that weight |

Overrides do not change health: checks continue, the quorum counts the server as before, and it causes
no notifications. An override never adds a server to the pool that is down.

The *target* of an override is one virtual server or all of them, and one port of a server or all its ports. A
target has one override for each reason; see `actors`. Without a reason it has one for each action.

The effect depends only on the set of overrides that cover a server. The strictest applies: DISABLE, DRAIN,
weight 0, another weight. Among equally strict ones it is the most specific (service before port), and then
the newest weight.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from keepalive_py import shapes
from keepalive_py.config.blocks.real_server import MAX_WEIGHT
from keepalive_py.config.model import VirtualServer
from keepalive_py.health.actors import account_of, end_of, is_set_by_token, last_expiry
from keepalive_py.health.messages.names import vs_name
from keepalive_py.net import Endpoint
from keepalive_py.printable import printable

Key = tuple[str, str]  # the target: `Override.service` and `Override.server`


class Action(enum.Enum):
    DRAIN = "drain"
    DISABLE = "disable"
    WEIGHT = "weight"


# A UDP flow lasts as long as its client sends, so a drain has to end it. By default it gets this much time.
UDP_GRACE: Final = 2.0  # seconds
MAX_LEAD: Final = 1.0  # seconds; a time that is further ahead comes from a wrong clock
SET_AT: Final = "set_at"  # a stored field
MAX_TIME: Final = 253402300800.0  # the year 10000, which strftime(3) cannot format


@dataclass(frozen=True, slots=True, kw_only=True)
class Override:
    """One drain, disable or weight that a person or program has set.

    - `service` is a virtual server's name, or "" for all. `server` is an address or ADDRESS:PORT.
    - `created_at` and `expires_at` are seconds since the epoch. An `expires_at` of 0 means never.
    - `by` names the person or the token that has set the override.
    - `cluster`: the override applies on all nodes of the cluster.
    - `by_team`: a token that is limited to some services has set the override.
    - `by_token`: any token has set the override, and not a user of the control socket.
    - `keep_others`: a token's weight leaves its earlier weights with other reasons.
    - `given_as`: how the request has spelt the virtual server, such as its `name`.
    - `flows_until`: when the wait for a drain ends, if that limits UDP flows; otherwise 0.
    - `makes_exception`: 0.10.0 has stored the override; see `from_json`.
    """

    action: Action
    server: str
    service: str = ""
    weight: int = 0
    by: str = ""
    reason: str = ""
    created_at: float = 0.0
    expires_at: float = 0.0
    cluster: bool = False
    by_team: bool = False
    keep_others: bool = False
    by_token: bool = False
    given_as: str = ""
    flows_until: float = 0.0
    makes_exception: bool = False

    @property
    def key(self) -> Key:
        return self.service, self.server

    @property
    def strictness(self) -> int:
        """The rank: 3 for disable, 2 for drain, 1 for weight 0, and 0 if the server is not taken out."""
        if self.action is Action.WEIGHT:
            return 0 if self.weight else 1
        return 2 if self.action is Action.DRAIN else 3

    def is_locked_for_team(self, by: str) -> bool:
        """Tell whether this is an operator's override, which a team may neither end nor outweigh.

        Earlier releases stored only `by`, and not `by_team`, so the name is compared too.
        """
        return not self.by_team and self.by != account_of(by)

    def replaces(self, present: Override) -> bool:
        """Tell whether this override ends a present one for the same target."""
        if self.by_team and present.is_locked_for_team(self.by):
            return False
        if self.reason or present.reason:
            return self.reason == present.reason or self._corrects_weight(present)
        # A drain or disable of one node must neither lengthen one of the cluster, nor be cut short by it.
        is_apart = self.cluster != present.cluster and (present.cluster or end_of(self) < end_of(present))
        return self.action is present.action and (self.action is Action.WEIGHT or not is_apart)

    def _corrects_weight(self, earlier: Override) -> bool:
        """Tell whether both are weights of one token, so that their reasons do not matter."""
        are_weights = self.action is Action.WEIGHT and earlier.action is Action.WEIGHT
        is_own = self.by_token and is_set_by_token(earlier, self.by)
        return are_weights and is_own and not self.keep_others and not earlier.keep_others

    def is_exception_to(self, broader: Override) -> bool:
        """Tell whether 0.10.0 has set this more specific override to apply instead of `broader`."""
        is_related = self.reason == broader.reason or self._corrects_weight(broader)
        has_right = broader.by_team or not self.by_team
        return self.makes_exception and is_related and has_right and 0 < broader.created_at < self.created_at

    def is_active(self, at: float) -> bool:
        return not self.expires_at or at < self.expires_at

    def flows_end(self, vs: VirtualServer) -> float:
        """Return the Unix time until which a drain spares UDP flows that are still sending."""
        if vs.drain_timeout is not None:
            return self.created_at + vs.drain_timeout
        return self.flows_until or self.created_at + UDP_GRACE

    def as_json(self) -> shapes.Override:
        return {
            "action": self.action.value,
            "server": self.server,
            "service": self.service,
            "weight": self.weight,
            "by": self.by,
            "reason": self.reason,
            "created_at": self.created_at,
            "expires_at": self.expires_at,
            "cluster": self.cluster,
            "by_team": self.by_team,
            "keep_others": self.keep_others,
            "by_token": self.by_token,
            "given_as": self.given_as,
            "flows_until": self.flows_until,
        }

    def as_stored(self) -> dict[str, Any]:
        """Return the form for the state directory and for etcd; see `from_json`."""
        if self.makes_exception:
            return {**self.as_json()}
        has_port = "]:" in self.server or self.server.count(":") == 1
        is_undated = self.action is Action.WEIGHT and (self.service or has_port)
        return {**self.as_json(), "created_at": 0 if is_undated else self.created_at, SET_AT: self.created_at}

    def action_text(self) -> str:
        """Return the action as text for messages."""
        return f"weight {self.weight}" if self.action is Action.WEIGHT else self.action.value

    def target_text(self) -> str:
        """Return the target as text for messages."""
        return f"{self.server} of {self.service}" if self.service else self.server


def from_json(value: Any) -> Override | None:
    """Return a stored override, or None if `value` is invalid.

    In 0.10.0, a more specific override with a later `created_at` is an exception to a broader one. What that
    release has stored keeps this effect, and is known by its lack of SET_AT. It must find no exception in
    what we store, so a weight for one service or port has its time only in SET_AT.
    """
    if not isinstance(value, dict):
        return None
    try:
        weight = value.get("weight", 0)
        if type(weight) is not int or not 0 <= weight <= MAX_WEIGHT:
            return None
        return Override(
            action=Action(value["action"]),
            server=str(value["server"]),
            service=str(value.get("service", "")),
            weight=weight,
            by=printable(str(value.get("by", ""))),
            reason=printable(str(value.get("reason", ""))),
            created_at=as_time(value.get(SET_AT, value.get("created_at", 0))),
            expires_at=as_time(value.get("expires_at", 0)),
            cluster=value.get("cluster") is True,
            by_team=value.get("by_team") is True,
            keep_others=value.get("keep_others") is True,
            by_token=value.get("by_token") is True or value.get("by_team") is True,
            given_as=printable(str(value.get("given_as", ""))),
            flows_until=as_time(value.get("flows_until", 0)),
            makes_exception=SET_AT not in value,
        )
    except (KeyError, TypeError, ValueError, OverflowError):
        return None


def as_time(value: Any) -> float:
    """Return seconds since the epoch. Raises ValueError, TypeError or OverflowError."""
    seconds = float(value)
    if not 0 <= seconds < MAX_TIME:
        raise ValueError(f"{value!r} is not a time")
    return seconds


def keys_matching(service: str, server: Endpoint) -> tuple[Key, ...]:
    """Return the targets that include a server of this virtual server, the most specific first."""
    with_port = str(server)
    any_port = str(server.address)
    any_service = ""
    return (service, with_port), (service, any_port), (any_service, with_port), (any_service, any_port)


def with_override(present: Sequence[Override], new: Override) -> list[Override]:
    """Return the overrides that a target has after a new one, which comes last.

    A drain or disable without a reason may be another person's too, so repeating it only lengthens it.
    """
    if not new.reason and new.action is not Action.WEIGHT:
        new = replace(new, expires_at=last_expiry([new, *filter(new.replaces, present)]))
    return [*(override for override in present if not new.replaces(override)), new]


def ended_by(action: Action, candidates: Sequence[Override], covering: Iterable[Override]) -> list[Override]:
    """Return the candidates that end without a reason being given: at `undrain` (DRAIN), at `enable`
    (DISABLE), or at the end of a WEIGHT. `covering` are all overrides of the servers."""
    if action is not Action.DISABLE:
        return [override for override in candidates if override.action is action]
    states = [override for override in candidates if override.action is not Action.WEIGHT]
    stays_out = any(override.strictness for override in set(covering).difference(candidates))
    return states if states or stays_out else list(candidates)


def by_precedence(overrides: Iterable[Override]) -> list[Override]:
    """Sort the overrides of one target, beginning with the one that applies.

    Among equally strict overrides that is the one which lasts longest, so that no other has to take over.
    Among weights it is the newest.
    """

    def rank(override: Override) -> tuple[int, float, float]:
        end = end_of(override) if override.strictness else 0.0  # `end_of` is infinite without an expiry
        return override.strictness, end, override.created_at

    return sorted(overrides, key=rank, reverse=True)


class Overrides:
    """The current overrides. `by_key` has the prevailing one of each target, and iteration yields all."""

    def __init__(self) -> None:
        self.by_key: dict[Key, Override] = {}
        self._outranked: dict[Key, list[Override]] = {}  # the other overrides of each target, by precedence

    def __iter__(self) -> Iterator[Override]:
        for key in self.by_key:
            yield from self.all_of(key)

    def all_of(self, key: Key) -> list[Override]:
        """Return the overrides of a target, with the prevailing one first."""
        return [self.by_key[key], *self._outranked.get(key, ())] if key in self.by_key else []

    def set(self, key: Key, overrides: Iterable[Override]) -> None:
        """Give a target these overrides and no others."""
        ordered = by_precedence(overrides)
        if ordered:
            self.by_key[key] = ordered[0]
            self._outranked[key] = ordered[1:]
        elif key in self.by_key:
            del self.by_key[key]
            self._outranked.pop(key, None)

    def put(self, override: Override) -> None:
        self.set(override.key, with_override(self.all_of(override.key), override))

    def remove(self, *ended: Override) -> None:
        gone = frozenset(ended)
        for key in dict.fromkeys(override.key for override in ended):
            self.set(key, [other for other in self.all_of(key) if other not in gone])

    def after(self, new: Iterable[Override]) -> Overrides:
        """Return a copy in which the new overrides are set."""
        copy = Overrides()
        copy.by_key = dict(self.by_key)
        copy._outranked = dict(self._outranked)
        for override in new:
            copy.put(override)
        return copy

    def covering(self, vs: VirtualServer, endpoint: Endpoint) -> list[Override]:
        """Return the overrides of a server, the most specific first."""
        found: list[Override] = []
        for key in keys_matching(vs_name(vs), endpoint) if self.by_key else ():
            narrower = [override for override in found if override.makes_exception]
            found += [each for each in self.all_of(key) if not any(n.is_exception_to(each) for n in narrower)]
        return found

    def of(self, vs: VirtualServer, endpoint: Endpoint) -> Override | None:
        """Return the override that applies to the server."""
        return max(self.covering(vs, endpoint), key=lambda override: override.strictness, default=None)

    def flows_end(self, vs: VirtualServer, endpoint: Endpoint) -> float:
        """Return the Unix time at which the last of the server's drains ends its UDP flows."""
        drains = (override for override in self.covering(vs, endpoint) if override.action is Action.DRAIN)
        return max((drain.flows_end(vs) for drain in drains), default=0.0)

    def next_timestamp(self, now: float) -> float:
        """Return a unique `created_at` for a new override.

        The order of these times decides which override prevails, so two overrides must not share a
        millisecond. After a burst the latest ones are ahead of the clock, and the new one follows them.
        """
        taken = {override.created_at for override in self}
        timestamp = max([round(now, 3), *(time for time in taken if time < now + MAX_LEAD)])
        while timestamp in taken:
            timestamp = round(timestamp + 0.001, 3)
        return timestamp

    def expired(self, at: float) -> list[Override]:
        return [override for override in self if not override.is_active(at)]

    def next_end(self) -> float | None:
        """Return the time at which the next override expires, or None if none ever does."""
        times = (override.expires_at for override in self)
        return min((time for time in times if time), default=None)


def permitted_weight(override: Override | None, weight: int) -> int:
    """Return the weight of a healthy server under its override."""
    if override is None:
        return weight
    return override.weight if override.action is Action.WEIGHT else 0
