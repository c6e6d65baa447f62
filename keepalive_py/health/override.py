"""Overrides: an operator's setting for a real server that is in the pool. Pure.

| action | effect |
|---|---|
| DRAIN | weight 0: no new connections, existing ones continue; UDP: removed after UDP_GRACE |
| DISABLE | removed from the pool and from the kernel's table |
| WEIGHT | that weight |

Overrides do not change health: checks continue, the quorum counts the server as before, and it causes
no notifications. An override never adds a server to the pool that is down.

The *target* of an override is one virtual server or all of them, and one port of a server or all its ports. A
target can have one override for each reason, and "no reason" counts as one; see `actors`. The strictest of
them applies, and the others wait until it ends. `Override.replaces` has the rules by which a new one ends
another.

If the overrides of several targets match a server:

1. The strictest applies: DISABLE, DRAIN, weight 0, another weight.
2. Among equally strict overrides the most specific applies: virtual server and port, virtual server, port,
   address alone.
3. A more specific override that is set later with the same reason is an *exception* to a broader one, and
   applies even if it is less strict. If 10.0.0.1 is drained, and 10.0.0.1:80 then gets weight 5, port 80
   serves again. In the opposite order, all ports are drained.
4. A team (a token that is limited to some services) cannot make an exception to an operator's override.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py import shapes
from keepalive_py.config.blocks.real_server import MAX_WEIGHT
from keepalive_py.config.model import VirtualServer
from keepalive_py.health.actors import end_of
from keepalive_py.health.messages.names import vs_name
from keepalive_py.net import Endpoint
from keepalive_py.printable import printable

Key = tuple[str, str]  # the target: `Override.service` and `Override.server`


class Action(enum.Enum):
    DRAIN = "drain"
    DISABLE = "disable"
    WEIGHT = "weight"


# A UDP flow lasts as long as its client sends, so a drain has to end it. Pending replies get this much time.
UDP_GRACE: Final = 2.0  # seconds
MAX_LEAD: Final = 1.0  # seconds; a time that is further ahead comes from a wrong clock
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
    - `keep_others`: the override replaces only an override with the same reason.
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

    @property
    def key(self) -> Key:
        return self.service, self.server

    @property
    def strictness(self) -> int:
        """The rank: 3 for disable, 2 for drain, 1 for weight 0, and 0 if the server is not taken out."""
        if self.action is Action.WEIGHT:
            return 0 if self.weight else 1
        return 2 if self.action is Action.DRAIN else 3

    def is_locked_for_team(self, token: str) -> bool:
        """Tell whether an operator has taken the server out, so that the team of `token` may not undo it.

        Earlier releases stored only `by`, and not `by_team`, so the name is compared too.
        """
        return bool(self.strictness) and not self.by_team and self.by != token

    def replaces(self, present: Override) -> bool:
        """Tell whether this override ends a present one for the same target.

        It does if their reasons are equal, and in two more cases unless it has `keep_others`. A weight or
        disable without a reason replaces a drain, as when a script cuts the connections that a drain has
        left. And a weight replaces its author's earlier weight.
        """
        if self.by_team and present.is_locked_for_team(self.by):
            return False
        if self.reason == present.reason:
            return True
        if present.action is Action.DRAIN:
            return self.action is not Action.DRAIN and not self.reason and not self.keep_others
        return self._corrects_weight(present)

    def _corrects_weight(self, earlier: Override) -> bool:
        """Tell whether both are weights of one author, so that their reasons do not matter.

        Weight 0 takes a server out. Everybody is root on the control socket, so only a token proves that the
        author who brings the server back is the same.
        """
        are_weights = self.action is Action.WEIGHT and earlier.action is Action.WEIGHT
        if not are_weights or self.by != earlier.by or self.keep_others or earlier.keep_others:
            return False
        return bool(earlier.weight) or (self.by_token and earlier.by_token)

    def is_exception_to(self, broader: Override) -> bool:
        """Tell whether this more specific override applies instead of `broader`."""
        if self.by_team and not broader.by_team:
            return False
        if self.reason != broader.reason and not self._corrects_weight(broader):
            return False
        # A `created_at` of 0 is the default for an unknown time, so it does not prove which came first.
        return 0 < broader.created_at < self.created_at

    def is_active(self, at: float) -> bool:
        return not self.expires_at or at < self.expires_at

    @property
    def ends_flows_at(self) -> float:
        return self.created_at + UDP_GRACE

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
        }

    def action_text(self) -> str:
        """Return the action as text for messages."""
        return f"weight {self.weight}" if self.action is Action.WEIGHT else self.action.value

    def target_text(self) -> str:
        """Return the target as text for messages."""
        return f"{self.server} of {self.service}" if self.service else self.server


def from_json(value: Any) -> Override | None:
    """Return the override, or None if `value` is invalid."""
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
            created_at=as_time(value.get("created_at", 0)),
            expires_at=as_time(value.get("expires_at", 0)),
            cluster=value.get("cluster") is True,
            by_team=value.get("by_team") is True,
            keep_others=value.get("keep_others") is True,
            by_token=value.get("by_token") is True,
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


def with_override(present: Iterable[Override], new: Override) -> list[Override]:
    """Return the overrides that a target has after a new one."""
    return [*(override for override in present if not new.replaces(override)), new]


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

    def of(self, vs: VirtualServer, endpoint: Endpoint) -> Override | None:
        """Return the override that applies to the server."""
        if not self.by_key:
            return None
        applying = None
        narrower: list[Override] = []
        # The most specific target comes first, so that its override wins a tie.
        for key in keys_matching(vs_name(vs), endpoint):
            overrides = self.all_of(key)
            # If an exception cancels the first override of this target, the next override may still apply.
            for override in overrides:
                if applying is not None and override.strictness <= applying.strictness:
                    break
                if not any(other.is_exception_to(override) for other in narrower):
                    applying = override
            narrower += overrides
        return applying

    def keeping_out(self, vs: VirtualServer, endpoint: Endpoint, action: Action) -> Iterator[Override]:
        """Yield each drain, or each disable, that must end before the server gets clients, also a covered
        one."""
        narrower_weights: list[Override] = []
        for key in keys_matching(vs_name(vs), endpoint):
            overrides = self.all_of(key)
            for override in overrides:
                has_exception = any(weight.is_exception_to(override) for weight in narrower_weights)
                if override.action is action and not has_exception:
                    yield override
            narrower_weights += (override for override in overrides if override.action is Action.WEIGHT)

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

    def in_grace(self, at: float) -> list[Override]:
        """Return the drains that have not ended their flows of UDP yet."""
        return [
            override for override in self if override.action is Action.DRAIN and at < override.ends_flows_at
        ]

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
