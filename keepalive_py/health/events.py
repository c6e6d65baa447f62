"""The events of virtual servers, real servers and checks. Pure.

Each event is one line of keepalived's log; some also run a script, write a FIFO line or send a mail.
`messages.event_messages` has the texts.

```
Event
├── CheckEvent                 one check of one real server; also a ServerEvent
│   ├── CheckPassed            first success, or recovery
│   ├── PartPassed             one url of several
│   ├── AttemptFailed          only with log_all_failures
│   ├── CheckFailed            the check is down now
│   ├── CheckReported          the mail that follows all that the check's change caused
│   └── CheckArmed             (de)activated at start, reload, suspension
├── ServerEvent
│   ├── ServerUp, ServerDown   the real server joins or leaves
│   ├── WeightChanged
│   ├── ServerKeptDespiteFailure       depool_threshold: in although down
│   ├── ServerReleased                 such a kept server is up again
│   ├── ServerSuppressed               damping_half_life: out although up
│   ├── ServerEjected, ServerReadmitted    observe_clients: out because clients fail, and back
│   ├── SlowStart                      slow_start begins, is over
│   ├── ServerRemoved          no longer configured
│   └── ServerWithdrawn        taken out by a reload or by stopping
├── QuorumGained, QuorumLost
├── Failover, Failback         the backup servers begin and cease to serve
├── SorryServerIn, SorryServerOut, PoolRestored, PoolEmptied
├── GroupMemberAdded, GroupMemberRemoved
└── ServiceRemoved, ServiceWithdrawn
```
"""

from __future__ import annotations

from dataclasses import dataclass, field

from keepalive_py.config.model import CheckConfig, GroupMember, RealServer, SorryServer, VirtualServer
from keepalive_py.health.verdict import Failed, Passed, Reason


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """The base of all events.

    `at` is the monotonic time in seconds, as passed in by the caller.
    """

    at: float
    reason: Reason
    vs: VirtualServer = field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerEvent(Event):
    rs: RealServer


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckEvent(ServerEvent):
    check: CheckConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckPassed(CheckEvent):
    """A check passed for the first time, or after it was down.

    `recovered`: it was down; otherwise this was its first run.
    """

    verdict: Passed
    recovered: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class PartPassed(CheckEvent):
    """One of several urls passed while the check is down."""

    verdict: Passed


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptFailed(CheckEvent):
    """Attempt number `attempt` (from 0) failed; `last`: no retry is left, CheckFailed follows."""

    verdict: Failed
    attempt: int
    last: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckFailed(CheckEvent):
    """A check is down now.

    `first_run`: it never ran before, so no retries were made.
    """

    verdict: Failed
    first_run: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckReported(CheckEvent):
    """A mail about a check is due.

    `server_up` is the real server's new state. `server_changed` says whether this check has changed that
    state; if it has not, `no_checker_emails` suppresses the mail.
    """

    verdict: Passed | Failed
    server_up: bool
    server_changed: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckArmed(CheckEvent):
    """A check was activated, or deactivated because of ha_suspend (`active` is False).

    `reason` is START, RELOAD or SUSPENDED.
    """

    active: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerUp(ServerEvent):
    """A server joined the pool and counts for the quorum.

    `quiet`: notifications only, no log line (rs_init_notifies).
    """

    weight: int
    quiet: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerDown(ServerEvent):
    """A server left the pool.

    `quiet`: notifications only, no log line (an alpha server that failed its first check).
    """

    quiet: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightChanged(ServerEvent):
    """A check or a reload has changed the weight of a server. `active`: the server is in the pool."""

    before: int
    after: int
    active: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerKeptDespiteFailure(ServerEvent):
    """Down, but kept in the pool, which has `serving` servers and needs `needed`."""

    serving: int
    needed: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerReleased(ServerEvent):
    """A server that was kept although down is alive again. (Leaving the pool is a ServerDown.)"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSuppressed(ServerEvent):
    """Alive, but not in the pool because it changed too often."""

    penalty: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerEjected(ServerEvent):
    """A server gets no new connections for `pause` seconds or more, because its clients fail."""

    evidence: str
    pause: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerReadmitted(ServerEvent):
    """A server that was ejected gets connections again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowStart(ServerEvent):
    """A slow start begins with `weight`, or (`over`) has reached the full weight."""

    weight: int
    over: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerRemoved(ServerEvent):
    """A server is not in the new configuration."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerWithdrawn(ServerEvent):
    """A reload or a stop removes a server from the kernel's table.

    `inhibited`: the server was down, and was in the table with weight 0. `notify`: scripts, FIFO lines and
    mails are due.
    """

    inhibited: bool
    notify: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class QuorumGained(Event):
    """A virtual server has gained its quorum.

    `weight` is the total weight of the primaries that are in the pool. `initial`: the quorum was found at a
    start or reload.
    """

    weight: int
    initial: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class QuorumLost(Event):
    weight: int
    initial: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Failover(Event):
    """The backup servers begin to serve. `usable` of the `size` primaries can serve."""

    usable: int
    size: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Failback(Event):
    """The backup servers cease to serve. The fields are those of `Failover`."""

    usable: int
    size: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SorryServerIn(Event):
    sorry: SorryServer


@dataclass(frozen=True, slots=True, kw_only=True)
class SorryServerOut(Event):
    sorry: SorryServer


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolRestored(Event):
    """The alive real servers take over from the sorry server."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolEmptied(Event):
    """The alive real servers leave: the sorry server has taken over."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupMemberAdded(Event):
    member: GroupMember


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupMemberRemoved(Event):
    member: GroupMember


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceRemoved(Event):
    """The virtual server is not in the new configuration."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceWithdrawn(Event):
    """All real servers of a virtual server were removed: quorum_down, FIFO and mail are due."""


def is_health_of_leaver(event: Event) -> bool:
    """Return whether the event is about the health of a server that has left its dynamic pool.

    Such a server may be shut down at any time, so its failures are expected.
    """
    return isinstance(event, (CheckEvent, ServerUp, ServerDown)) and event.rs.is_leaving
