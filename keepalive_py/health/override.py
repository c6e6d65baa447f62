"""Overrides: an operator's setting for a real server that is in the pool. Pure.

| action | effect |
|---|---|
| DRAIN | weight 0: no new connections, existing ones continue; UDP flows until `flows_end` |
| DISABLE | removed from the pool and from the kernel's table |
| WEIGHT | that weight |

Overrides do not change health: checks continue, the quorum counts the server as before, and it causes
no notifications. An override never adds a server to the pool that is down.

The *target* of an override is one virtual server or all of them, and one port of a server or all its ports. A
target has one override for each reason; see `actors`. Without a reason it has one for each action. The
overrides of the cluster and those of this node alone are two sets, and none replaces one of the other set.

An order by the `name` of a service is one override for each address that the name had then. It also covers
the addresses that the name has now, which is derived at each lookup and never stored.

The effect depends only on the set of overrides that cover a server. The strictest applies: DISABLE, DRAIN,
weight 0, another weight. Among equally strict ones it is the most specific (service before port), and then
the newest weight.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from keepalive_py import shapes
from keepalive_py.config.blocks.real_server import MAX_WEIGHT
from keepalive_py.config.model import VirtualServer
from keepalive_py.health.actors import Order, account_of, end_of, is_set_by_token, last_expiry
from keepalive_py.health.messages.names import vs_name
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.printable import printable

Key = tuple[str, str]  # the target: `Override.service` and `Override.server`


class Action(enum.Enum):
    DRAIN = "drain"
    DISABLE = "disable"
    WEIGHT = "weight"


# A UDP flow lasts as long as its client sends, so a drain has to end it. By default it gets this much time.
UDP_GRACE: Final = 2.0  # seconds
MAX_LEAD: Final = 1.0  # seconds; a time that is further ahead comes from a wrong clock
SET_AT: Final = "set_at"  # a field that earlier releases have stored
MAX_TIME: Final = 253402300800.0  # the year 10000, which strftime(3) cannot format


@dataclass(frozen=True, slots=True, kw_only=True)
class Override(Order):
    """One drain, disable or weight that a person or program has set.

    - `service` is a virtual server's address, or "" for all. `server` is an address or ADDRESS:PORT.
    - `cluster`: the override applies on all nodes of the cluster.
    - `by_team`: a token that is limited to some services has set the override.
    - `given_as`: how the request has spelt the virtual server. With `by_name` that was its `name`.
    - `flows_until`: when the wait for a drain ends, if that limits UDP flows; otherwise 0.
    """

    action: Action
    server: str
    service: str = ""
    weight: int = 0
    cluster: bool = False
    by_team: bool = False
    given_as: str = ""
    by_name: bool = False
    flows_until: float = 0.0

    @property
    def key(self) -> Key:
        return self.service, self.server

    @property
    def order(self) -> Hashable:
        """What is equal for the overrides that one order by name has given to several addresses."""
        if not self.by_name:
            return self
        return self.given_as, self.server, self.created_at, self.reason, self.action, self.cluster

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
        """Tell whether this override ends a present one for the same target.

        An order by name may cover further addresses, so only that name replaces it here.
        """
        has_scope = not present.by_name or (self.by_name and self.given_as == present.given_as)
        return has_scope and self.supersedes(present)

    def supersedes(self, present: Override) -> bool:
        """Tell whether this override ends a present one that covers no more than it does."""
        if self.cluster != present.cluster or (self.by_team and present.is_locked_for_team(self.by)):
            return False
        if self.reason or present.reason:
            return self.reason == present.reason or self._corrects_weight(present)
        # The longer drain or disable of one address must not lengthen that of a whole name.
        is_apart = self.by_name and self.given_as != present.given_as and end_of(self) < end_of(present)
        return self.action is present.action and (self.action is Action.WEIGHT or not is_apart)

    def _corrects_weight(self, earlier: Override) -> bool:
        """Tell whether both are weights of one token, so that their reasons do not matter."""
        are_weights = self.action is Action.WEIGHT and earlier.action is Action.WEIGHT
        is_own = self.by_token and is_set_by_token(earlier, self.by)
        return are_weights and is_own and not self.keep_others and not earlier.keep_others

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
            "by_name": self.by_name,
            "flows_until": self.flows_until,
        }

    def action_text(self) -> str:
        """Return the action as text for messages."""
        return f"weight {self.weight}" if self.action is Action.WEIGHT else self.action.value

    def target_text(self) -> str:
        """Return the target as text for messages."""
        return f"{self.server} of {self.service}" if self.service else self.server


def from_json(value: Any) -> Override | None:
    """Return a stored override, or None if `value` is invalid. Some of 0.11.0 have their time in SET_AT."""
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
            by_name=value.get("by_name") is True,
        )
    except (KeyError, TypeError, ValueError, OverflowError):
        return None


def as_time(value: Any) -> float:
    """Return seconds since the epoch. Raises ValueError, TypeError or OverflowError."""
    seconds = float(value)
    if not 0 <= seconds < MAX_TIME:
        raise ValueError(f"{value!r} is not a time")
    return seconds


def host_of(server: str) -> str:
    """Return the address in ADDRESS or ADDRESS:PORT, in its usual spelling."""
    for text in (server, server.rpartition(":")[0].strip("[]")):
        with contextlib.suppress(ValueError):
            return str(parse_address(text))
    return server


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
    """The current overrides. `by_key` has the prevailing one of each target, and iteration yields all.

    An override that 0.11.0 has got by a name lacks `by_name`, and may have been ended for single addresses.
    So `spared` has the addresses that such a name had at the upgrade, and only later ones are covered too.
    """

    def __init__(self) -> None:
        self.by_key: dict[Key, Override] = {}
        self.spared: dict[str, Collection[str]] = {}
        self._outranked: dict[Key, list[Override]] = {}  # the other overrides of each target, by precedence
        self._keys_by_host: dict[str, tuple[Key, ...]] = {}
        self._keys_by_name: dict[tuple[str, str], tuple[Key, ...]] = {}  # by `given_as` and server

    def __iter__(self) -> Iterator[Override]:
        for key in self.by_key:
            yield from self.all_of(key)

    def all_of(self, key: Key) -> list[Override]:
        """Return the overrides of a target, with the prevailing one first."""
        return [self.by_key[key], *self._outranked.get(key, ())] if key in self.by_key else []

    def of_host(self, server: str) -> list[Override]:
        """Return the overrides of all ports of a server's address, in all services."""
        return [each for key in self._keys_by_host.get(host_of(server), ()) for each in self.all_of(key)]

    def set(self, key: Key, overrides: Iterable[Override]) -> None:
        """Give a target these overrides and no others."""
        ordered = by_precedence(overrides)
        before = {each.given_as for each in self.all_of(key)}
        after = {each.given_as for each in ordered}
        for name in filter(None, before ^ after):
            _toggle(self._keys_by_name, (name, key[1]), key)
        if bool(before) != bool(after):
            _toggle(self._keys_by_host, host_of(key[1]), key)
        if ordered:
            self.by_key[key] = ordered[0]
            self._outranked[key] = ordered[1:]
        elif before:
            del self.by_key[key], self._outranked[key]

    def add(self, overrides: Iterable[Override]) -> None:
        """Add overrides, which replace nothing."""
        for key, added in by_target(overrides).items():
            self.set(key, dict.fromkeys([*self.all_of(key), *added]))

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
        copy.spared = self.spared
        copy._outranked = dict(self._outranked)
        copy._keys_by_host = dict(self._keys_by_host)
        copy._keys_by_name = dict(self._keys_by_name)
        for override in new:
            copy.put(override)
        return copy

    def covering(self, vs: VirtualServer, endpoint: Endpoint) -> list[Override]:
        """Return the overrides of a server, the most specific first."""
        if not self.by_key or (host := str(endpoint.address)) not in self._keys_by_host:
            return []
        service, with_port = vs_name(vs), str(endpoint)
        found: list[Override] = []
        for server in (with_port, host):
            own = self.all_of((service, server))
            keys = self._keys_by_name.get((vs.name or "", server), ())
            others = (each for key in keys if key[0] != service for each in self.all_of(key))
            named = {each.order: each for each in others if self.covers(each, vs)}
            if named:
                orders = {each.order for each in own}
                own = by_precedence([*own, *(each for order, each in named.items() if order not in orders)])
            found += own
        return [*found, *self.all_of(("", with_port)), *self.all_of(("", host))]

    def covers(self, override: Override, vs: VirtualServer) -> bool:
        """Tell whether an override applies in a virtual server, if that has its real server."""
        service = vs_name(vs)
        if override.service in ("", service):
            return True
        if not vs.name or override.given_as != vs.name:
            return False
        return override.by_name or service not in self.spared.get(vs.name, (service,))

    def of(self, vs: VirtualServer, endpoint: Endpoint) -> Override | None:
        """Return the override that applies to the server."""
        return max(self.covering(vs, endpoint), key=lambda override: override.strictness, default=None)

    def flows_end(self, vs: VirtualServer, endpoint: Endpoint) -> float:
        """Return the Unix time at which the last of the server's drains ends its UDP flows."""
        drains = (override for override in self.covering(vs, endpoint) if override.action is Action.DRAIN)
        return max((drain.flows_end(vs) for drain in drains), default=0.0)

    def next_timestamp(self, now: float, servers: Iterable[str]) -> float:
        """Return a `created_at` for a new override that no other of these servers has.

        The order of these times decides which override prevails, so two overrides must not share a
        millisecond. After a burst the latest ones are ahead of the clock, and the new one follows them.
        """
        taken = {override.created_at for server in servers for override in self.of_host(server)}
        timestamp = max([round(now, 3), *(time for time in taken if time < now + MAX_LEAD)])
        while timestamp in taken:
            timestamp = round(timestamp + 0.001, 3)
        return timestamp


def _toggle(index: dict[Any, tuple[Key, ...]], name: Hashable, key: Key) -> None:
    """Add a key to an entry of an index, or remove it if it is there. Copies of the index share entries."""
    keys = index.pop(name, ())
    if keys := tuple(other for other in keys if other != key) if key in keys else (*keys, key):
        index[name] = keys


def by_target(overrides: Iterable[Override]) -> dict[Key, list[Override]]:
    groups: dict[Key, list[Override]] = {}
    for override in overrides:
        groups.setdefault(override.key, []).append(override)
    return groups


def permitted_weight(override: Override | None, weight: int) -> int:
    """Return the weight of a healthy server under its override."""
    if override is None:
        return weight
    return override.weight if override.action is Action.WEIGHT else 0
