"""The state of one virtual server and its real servers: the inputs of `decision`. Pure.

- A real server is `alive` if none of its checks is down. A check with `alpha` is down until it has passed, so
  it also counts as down if it cannot run on this host. `RealServer.unproven` adds that to `failed`.
- A real server is `serving` if it is alive, unless a guard decides otherwise: depool_threshold or flap
  damping (see `membership`). Notifications and the quorum follow `serving`.
- A serving server `is_usable` if it is not ejected and has a weight above 0 under its override.
- A usable server gets new connections while its `Tier` is the one that serves.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from keepalive_py.config.blocks.real_server import MAX_WEIGHT as MAX_WEIGHT
from keepalive_py.config.model import GroupMember, RealServer, VirtualServer
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.override import Action, Override, permitted_weight
from keepalive_py.health.verdict import Reason
from keepalive_py.net import Address

FULL: Final = 100  # percent of the weight
NEVER: Final = -math.inf  # one object for all servers


class Tier(enum.Enum):
    """The servers that get new connections. BOTH: the backups serve beside the remaining primaries."""

    PRIMARY = "primary"
    BOTH = "both"
    BACKUP = "backup"
    SORRY = "sorry"

    @property
    def has_backups(self) -> bool:
        return self is Tier.BACKUP or self is Tier.BOTH


class Ejection(NamedTuple):
    """The record of a server that is out of the pool because the connections of its clients fail.

    `failed` handshakes in a row took the server out at `since`. It gets connections again from `trial_at` on.
    `is_brief`: the fault has not lasted long enough to run a script. With a `local_address` of FULLNAT, the
    server answers the node's own address, but not that one.
    """

    reason: Reason
    failed: int
    since: float
    trial_at: float
    is_brief: bool = False
    local_address: Address | None = None

    def __str__(self) -> str:
        source = f" from the local address {self.local_address}" if self.local_address else ""
        return f"{self.reason.value}{source}; failed handshakes in a row: {self.failed}"


class ServerState:
    """One real server of one virtual server.

    - `failed` counts its checks that are down, and `since` is the time at which it last went up or down.
    - `weight` is the effective weight: the configured one plus the changes by dynamic checks.
    - `service` is None after a reload has removed the server.

    Set by the guards:

    - `kept_despite_failure`: the server is in the pool although it is down (depool_threshold).
    - `suppressed`: the server is out of the pool although it is alive (flap damping).
    - `penalty`: the damping penalty as of `penalty_at`.
    - `share`: the percentage of its weight that it gets; below 100 during a slow start, which began at
      `ramp_since`.

    Set from outside:

    - `override`: the operator's drain, disable or weight.
    - `is_grace_over`: the override is old enough to end UDP flows, if it is a drain.
    - `returned_at`: when an override last stopped taking it out.
    - `is_drained_by_agent`: its agent says `drain` or 0%, which prevails over the weight of an override.
    - `ejection`: set while the server is out because its clients fail.

    - `awaited`: the checks without whose next result the server gets no clients while others serve.
    - `returns_from`: the action of the override whose end has caused that wait; None for a new server.

    For members of dynamic pools:

    - `finishing_since`: when the server failed. It stays in the table with weight 0 until the pool finds that
      its connections have ended.
    - `last_down_at`: when it last went down or recovered; None if it has not failed since it was first up.
    - `starts_full_until`: the server skips its slow start if it comes up before this time.

    While the server belongs to a service, only the methods may assign `failed`, `weight`,
    `kept_despite_failure`, `suppressed`, `override`, `ejection` and `awaited`: they update the counts in
    `ServiceState`.
    """

    __slots__ = (
        "awaited",
        "checkers",
        "ejection",
        "failed",
        "finishing_since",
        "kept_despite_failure",
        "is_drained_by_agent",
        "is_grace_over",
        "last_down_at",
        "override",
        "penalty",
        "penalty_at",
        "ramp_since",
        "returned_at",
        "returns_from",
        "rs",
        "service",
        "share",
        "since",
        "starts_full_until",
        "suppressed",
        "weight",
    )

    def __init__(self, service: ServiceState, rs: RealServer, now: float) -> None:
        self.service: ServiceState | None = service
        self.rs = rs
        self.checkers: tuple[CheckerState, ...] = ()
        self.awaited: tuple[CheckerState, ...] = ()
        self.returns_from: Action | None = None
        self.failed = 0
        self.weight = rs.weight
        self.since = now
        self.kept_despite_failure = False
        self.suppressed = False
        self.share = FULL
        self.ramp_since: float | None = None
        self.penalty = 0.0
        self.penalty_at = now
        self.override: Override | None = None
        self.is_grace_over = False
        self.returned_at = NEVER
        self.is_drained_by_agent = False
        self.ejection: Ejection | None = None
        self.finishing_since: float | None = None
        self.last_down_at: float | None = None
        self.starts_full_until: float | None = None

    @property
    def alive(self) -> bool:
        return self.failed == 0

    @property
    def is_failing(self) -> bool:
        """Whether a check has failed. One that waits for its first result has not."""
        return not self.alive and any(checker.has_run and not checker.up for checker in self.checkers)

    @property
    def serving(self) -> bool:
        """Return whether it is up for notifications and the quorum."""
        return self.kept_despite_failure if self.failed else not self.suppressed

    @property
    def permitted_weight(self) -> int:
        """Return the effective weight after the override; 0 if the server is leaving its dynamic pool."""
        return self.weight_under(self.override)

    def weight_under(self, override: Override | None) -> int:
        if self.rs.is_leaving or (override is not None and self.is_drained_by_agent):
            return 0
        return permitted_weight(override, self.weight)

    @property
    def is_usable(self) -> bool:
        """Return whether it gets connections while its tier serves."""
        return self.serving and self.ejection is None and self.permitted_weight > 0

    def count(self, sign: int) -> None:
        """Add the server to the sums of its virtual server, or with -1 subtract it.

        Each change of a counted attribute is wrapped in `count(-1)` and `count(1)`. So raising a serving
        primary's weight from 2 to 5 subtracts 2 from `alive_weight`, and then adds 5.
        """
        service = self.service
        if service is None or not self.serving:
            return
        service.ejected += sign * (self.ejection is not None)
        if self.rs.is_leaving:
            return
        usable = sign * self.is_usable
        if self.awaited:
            service.awaiting[self.rs.is_backup] += usable
        if self.rs.is_backup:
            service.backups += usable
            return
        service.alive_weight += sign * self.weight
        if self.failed:
            service.kept += usable
        else:
            service.primaries += usable

    def set_override(self, override: Override | None, *, is_grace_over: bool = False) -> None:
        self.count(-1)
        self.override = override
        self.is_grace_over = is_grace_over
        self.count(1)

    def follow_agents(self) -> bool:
        """Take note of the `percent` of its checks. Return whether `is_drained_by_agent` has changed."""
        before = self.is_drained_by_agent
        self.count(-1)
        self.is_drained_by_agent = self._has_draining_agent()
        self.count(1)
        return before != self.is_drained_by_agent

    def _has_draining_agent(self) -> bool:
        return any(checker.percent == 0 for checker in self.checkers)

    def set_awaited(self, checkers: Iterable[CheckerState]) -> None:
        self.count(-1)
        self.awaited = tuple(checkers)
        self.count(1)

    def set_ejection(self, ejection: Ejection | None) -> None:
        self.count(-1)
        self.ejection = ejection
        self.count(1)

    def change(
        self,
        *,
        failed: int | None = None,
        weight: int | None = None,
        kept_despite_failure: bool | None = None,
        suppressed: bool | None = None,
    ) -> None:
        """Assign these attributes and update the sums of the virtual server."""
        self.count(-1)
        if failed is not None:
            self.failed = failed
        if weight is not None:
            self.weight = weight
        if kept_despite_failure is not None:
            self.kept_despite_failure = kept_despite_failure
        if suppressed is not None:
            self.suppressed = suppressed
        self.count(1)

    def put(self, checkers: Iterable[CheckerState]) -> None:
        """Replace the checks. `ServiceState.put` must follow: it sums up the weights.

        A server that is waiting also awaits its new checks, which may be the awaited ones after an edit.
        """
        former = self.checkers
        self.checkers = tuple(checkers)
        if self.awaited:
            self.awaited = tuple(
                checker
                for checker in self.checkers
                if checker in self.awaited or (checker not in former and checker.is_probed)
            )
        for checker in self.checkers:
            checker.server = self
        self.failed = sum(not checker.up for checker in self.checkers) + self.rs.unproven
        self.weight = self.effective_weight()
        self.is_drained_by_agent = self._has_draining_agent()

    def effective_weight(self) -> int:
        """Add every dynamic check's difference to the configured weight, within the kernel's range.

        With a configured weight of 10, two checks that request 8 and 13 give 10 - 2 + 3 = 11.
        """
        configured = self.rs.weight
        requested = [
            checker.requested_weight for checker in self.checkers if checker.requested_weight is not None
        ]
        total = configured + sum([weight - configured for weight in requested])
        return max(0, min(total, MAX_WEIGHT))


class ServiceState:
    """The state of one virtual server.

    - `vs`: its current configuration. `servers` has one entry for each of `vs.real_servers`, and `members`
      are the lines of its group.
    - `suspended`: ha_suspend is set, none of its addresses is on this host, and verdicts are ignored.
    - `since`: the time of the last quorum change.
    - `closed`: its access list cannot be installed, or its clients would bypass the firewall.
    - `reported_tier`: the tier that the last events have reported.
    - `sorry_twin`: the real server that is also the sorry server.
    - `was_in_use`: the service is known to have worked. Either a check that had passed has failed since the
      start, or a server had passed all its checks before a reload or a change of the pool.
    - `size`: the number of primaries that have a weight in the file. Only `put` changes it.
    - `had_servers`: the service has had a real server at some time.
    - `removes_idle`: the dataplane would lock out the clients of a server with weight 0, so such a server
      leaves the table.

    The following counts are maintained incrementally by `ServerState.count`, because adding up 10,000 servers
    would take 1 ms at each event.

    - `alive_weight`: the total weight of the serving primaries.
    - `primaries`, `kept`, `backups`: the usable servers that are healthy primaries, kept primaries and
      backups.
    - `ejected`: the serving servers that are ejected.
    - `awaiting`: how many of the usable primaries, and of the usable backups, await the result of a check.
    """

    __slots__ = (
        "alive_weight", "backups", "closed", "kept", "members", "primaries", "quorum_up", "reported_tier",
        "servers", "since", "size", "sorry_twin", "suspended", "vs", "ejected", "was_in_use", "removes_idle",
        "had_servers", "awaiting",
    )  # fmt: skip

    def __init__(self, vs: VirtualServer, members: tuple[GroupMember, ...], now: float) -> None:
        self.vs = vs
        self.members = members
        self.servers: tuple[ServerState, ...] = ()
        self.alive_weight = self.primaries = self.kept = self.backups = self.ejected = self.size = 0
        self.awaiting = [0, 0]
        self.sorry_twin: ServerState | None = None
        self.reported_tier = Tier.PRIMARY
        self.closed = self.was_in_use = False
        self.removes_idle = False
        self.had_servers = False
        self.quorum_up = False
        self.suspended = False
        self.since = now

    @property
    def usable(self) -> int:
        return self.primaries + self.kept + self.backups

    def has_proven_server(self, *, is_backup: bool) -> bool:
        """Return whether a primary, or a backup, is usable and awaits no check."""
        usable = self.backups if is_backup else self.primaries + self.kept
        return usable > self.awaiting[is_backup]

    @property
    def has_stand_in(self) -> bool:
        """Whether backups or the sorry server serve, and can go on while primaries await their checks."""
        tier = self.reported_tier
        return tier is Tier.SORRY or (tier.has_backups and self.has_proven_server(is_backup=True))

    def can_spare(self, *, is_backup: bool) -> bool:
        """Return whether others serve in place of the primaries, or the backups, that await a check."""
        return self.has_proven_server(is_backup=is_backup) or (not is_backup and self.has_stand_in)

    def end_needless_waits(self) -> None:
        """End the wait of servers that get clients for lack of others.

        Otherwise the first of them to pass its check would push the rest out of the table again.
        """
        for is_backup in (False, True):
            if self.awaiting[is_backup] and not self.can_spare(is_backup=is_backup):
                for server in self.servers:
                    if server.awaited and server.rs.is_backup == is_backup:
                        server.set_awaited(())

    @property
    def is_up(self) -> bool:
        """Return whether the service's address should be announced: it has its quorum, or backups serve."""
        return self.quorum_up or self.reported_tier.has_backups

    @property
    def is_udp(self) -> bool:
        return self.vs.is_udp_only(self.members)

    def put(self, servers: Iterable[ServerState]) -> None:
        """Replace the servers; they are parallel to `vs.real_servers`."""
        self.servers = tuple(servers)
        self.had_servers |= bool(self.servers)
        self.alive_weight = self.primaries = self.kept = self.backups = self.ejected = self.size = 0
        self.awaiting = [0, 0]
        self.sorry_twin = None
        sorry = self.vs.sorry_server
        for server in self.servers:
            server.count(1)
            self.size += server.rs.counts_for_pool_size
            if sorry is not None and server.rs.endpoint == sorry.endpoint:
                self.sorry_twin = server

    @property
    def awaits_first_servers(self) -> bool:
        """Whether its servers come from DNS and it has not had any yet."""
        return not self.had_servers and self.vs.is_filled_from_dns

    @property
    def has_first_verdicts(self) -> bool:
        """Whether its quorum is based on real results: it has its servers, and all their checks have run."""
        return not self.awaits_first_servers and all(checker.has_run for checker in self.checkers())

    def virtual_addresses(self) -> Iterator[Address]:
        return self.vs.addresses(self.members)

    def checkers(self) -> Iterator[CheckerState]:
        for server in self.servers:
            yield from server.checkers
