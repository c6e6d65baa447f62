"""Save the state of virtual servers as plain values, and restore it in the next process. Pure.

`encode_service` returns the values of one virtual server, `SavedState` restores them. Virtual servers, real
servers and checks are matched as at a reload (see `reload`); those without saved values start as usual.

Times are saved as seconds since the epoch, because the monotonic clock is not comparable between boots. `now`
is the monotonic time, and `wall` is the Unix time of the same moment. Restored times of past events are
capped at `now`, so that a change of the system clock cannot move them into the future.

Besides its checks, a real server has this state:

- `penalty`: its score of flap damping at the time `penalty_at`. While `suppressed`, damping keeps it out.
- `kept_despite_failure`: its checks fail, but it stays in the pool.
- `ramp_since`: the beginning of its slow start.
- `finishing_since`: since when a failed member of a dynamic pool waits at weight 0 for its connections.
- `returns_from`, and `awaited` at a check: it gets no clients before the next result of that check.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from keepalive_py.config.model import CheckConfig, GlobalDefs, VirtualServer
from keepalive_py.health.checker_state import CheckerState, CheckState
from keepalive_py.health.events import Event, QuorumGained
from keepalive_py.health.lifecycle import initial_notices
from keepalive_py.health.membership import reapply_guards
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.override import Action
from keepalive_py.health.quorum import has_gained, still_has
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.health.verdict import Failed, Passed, Reason, Unknown, Verdict
from keepalive_py.net import Endpoint

__all__ = ["Due", "SavedState", "encode_service"]

Json = dict[str, Any]
Due = Callable[[CheckerState], float | None]  # when a check runs next, on the clock of `now`
T = TypeVar("T")

SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})
MAX_DETAIL_LENGTH: Final = 200  # characters


def encode_service(service: ServiceState, now: float, wall: float, due: Due) -> Json:
    """Return the state of a virtual server as JSON values."""
    offset = wall - now
    return {
        "name": service_key(service.vs),
        "quorum_up": service.quorum_up,
        "since": round(service.since + offset, 3),
        "servers": [_encode_server(server, offset, due) for server in service.servers],
    }


def _encode_server(server: ServerState, offset: float, due: Due) -> Json:
    """Return the state of a real server as JSON values. `offset` converts monotonic time to Unix time."""
    saved: Json = {"name": str(server.rs.endpoint), "since": round(server.since + offset, 3)}
    if server.kept_despite_failure:
        saved["held"] = True
    if server.suppressed:
        saved["suppressed"] = True
    if server.ramp_since is not None:
        saved["ramp_since"] = round(server.ramp_since + offset, 3)
    if server.finishing_since is not None:
        saved["finishing_since"] = round(server.finishing_since + offset, 3)
    if server.awaited and server.returns_from is not None:
        saved["returns_from"] = server.returns_from.name
    # Only a member of a dynamic pool has a `source`.
    if server.last_down_at is not None and server.rs.source:
        saved["last_down_at"] = round(server.last_down_at + offset, 3)
    if server.penalty:
        saved["penalty"] = round(server.penalty, 3)
        saved["penalty_at"] = round(server.penalty_at + offset, 3)
    return {**saved, "checks": [_encode_check(checker, offset, due) for checker in server.checkers]}


def _encode_check(checker: CheckerState, offset: float, due: Due) -> Json:
    saved: Json = {"name": _name_of(checker), "position": checker.state.name}
    next_run = due(checker)
    if next_run is not None:
        saved["due"] = round(next_run + offset, 3)
    if checker.server is not None and checker in checker.server.awaited:
        saved["awaited"] = True
    if checker.failures:
        saved["failures"] = checker.failures
    if checker.successes:
        saved["successes"] = checker.successes
    if checker.requested_weight is not None:
        saved["asked"] = checker.requested_weight
    if checker.percent is not None:
        saved["percent"] = checker.percent
    if checker.last is not None:
        saved["last"] = _encode_verdict(checker.last)
    return saved


def _encode_verdict(verdict: Verdict) -> Json:
    saved: Json = {"detail": verdict.detail[:MAX_DETAIL_LENGTH]}
    if isinstance(verdict, Passed):
        return {**saved, "result": "passed", "weight": verdict.weight}
    saved["reason"] = verdict.reason.value
    if isinstance(verdict, Unknown):
        return {**saved, "result": "unknown"}
    return {**saved, "result": "failed", "exit_status": verdict.exit_status, "signal": verdict.signal}


# Names that identify an object in the next process.


def service_key(vs: VirtualServer) -> str:
    """Return the virtual server's name, protocol and family."""
    return f"{vs_name(vs)} {vs.protocol.name} {vs.family.name}"


def check_key(check: CheckConfig) -> str:
    """Return the kind and a digest of the settings that identify a check. Its timing is not among them."""
    return f"{check.KIND} {_digest(check.identity())}"


def _name_of(checker: CheckerState) -> str:
    if not checker.saved_name:
        checker.saved_name = check_key(checker.config)
    return checker.saved_name


def _digest(identity: tuple[object, ...]) -> str:
    return hashlib.sha256(_canonical(identity).encode()).hexdigest()[:16]


def _canonical(value: object) -> str:
    """Return a text for `value` that is the same in every process.

    `repr` would not do, because the order of a set differs between processes.
    """
    if isinstance(value, (tuple, list)):
        items = [repr(item) if type(item) in SCALARS else _canonical(item) for item in value]
        return f"({','.join(items)})"
    if isinstance(value, (frozenset, set)):
        return "{" + ",".join(sorted(map(_canonical, value))) + "}"
    # A shortcut for the dataclass case below, because nearly every check has an endpoint.
    if type(value) is Endpoint:
        return f"Endpoint({value.address!r},{value.port})"
    if isinstance(value, enum.Enum):
        return value.name or str(value.value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        members = (getattr(value, field.name) for field in dataclasses.fields(value) if field.compare)
        return f"{type(value).__name__}({','.join(map(_canonical, members))})"
    return repr(value)


# Restoring.


@dataclass(frozen=True, slots=True)
class _SavedCheck:
    name: str
    state: CheckState
    failures: int
    successes: int
    requested_weight: int | None
    percent: int | None
    last: Verdict | None
    due: float | None
    is_awaited: bool

    @property
    def is_down(self) -> bool:
        return self.state in (CheckState.DOWN, CheckState.NEW_DOWN)


@dataclass(frozen=True, slots=True)
class _SavedServer:
    name: str
    since: float
    kept_despite_failure: bool
    suppressed: bool
    ramp_since: float | None
    penalty: float
    penalty_at: float
    checks: tuple[_SavedCheck, ...]
    finishing_since: float | None
    last_down_at: float | None
    returns_from: Action | None

    @property
    def was_out(self) -> bool:
        return self.suppressed or any(check.is_down for check in self.checks)


@dataclass(frozen=True, slots=True)
class _SavedService:
    name: str
    quorum_up: bool
    since: float
    servers: tuple[_SavedServer, ...]


class SavedState:
    """The state that a former process has saved.

    Pass `restore` to `lifecycle.start`, which calls it for each virtual server. After an upgrade in place,
    filter the events of the start with `without_repetitions`. After any other start, add those of
    `undo_omega`. Each saved part is used at most once.

    `servers` counts the restored real servers, and `down` those of them that are down. `due` maps checks to
    the time of their next run, on the clock of `now`.

    If the host `has_booted` since the state was saved, its network may not work yet, so no saved result
    counts as a check that has run. Servers that were out of their pool stay out, and all others start as
    usual.
    """

    def __init__(
        self, services: Iterable[Json], now: float, wall: float, *, has_booted: bool = False
    ) -> None:
        """Raise ValueError if `services` are not values of `encode_service`."""
        try:
            parsed = [_read_service(service, wall - now) for service in services]
        except (TypeError, KeyError, AttributeError, OverflowError) as error:
            raise ValueError(f"{type(error).__name__}: {error}") from None
        self._services = _by_name(parsed)
        self.has_booted = has_booted
        self.servers = 0
        self.down = 0
        self.due: dict[CheckerState, float] = {}
        # The services whose servers were all restored, each with its saved `quorum_up`.
        self._fully_restored: list[tuple[ServiceState, bool]] = []
        self._restored_alpha: set[ServerState] = set()  # restored servers that would have started down
        self._kept_quorum: set[ServiceState] = set()  # these have it only by their hysteresis

    def without_repetitions(self, events: Iterable[Event]) -> list[Event]:
        """Leave out the events of a start that the former process has reported already."""
        already_reported = {
            id(service.vs) for service, was_up in self._fully_restored if service.quorum_up == was_up
        }
        return [event for event in events if id(event.vs) not in already_reported]

    def undo_omega(self, services: Iterable[ServiceState], defs: GlobalDefs, now: float) -> list[Event]:
        """Return the events whose scripts undo those of `omega`, and which the restored health prevents.

        A server with `alpha` does not come up again, and a quorum within its hysteresis is not gained.
        """
        events: list[Event] = []
        for service in services:
            if not service.vs.omega:
                continue
            if not defs.rs_init_notifies:  # that reports all servers
                servers = (each for each in service.servers if each in self._restored_alpha)
                events += initial_notices(service, servers, now, Reason.START)
            if service in self._kept_quorum:
                weight = service.alive_weight
                events.append(
                    QuorumGained(at=now, reason=Reason.START, vs=service.vs, weight=weight, initial=True)
                )
        return events

    def restore(self, service: ServiceState, now: float) -> None:
        """Restore the state of a new virtual server."""
        saved = _pop(self._services, service_key(service.vs))
        if saved is None:
            return
        servers = _by_name(saved.servers)
        count_before = self.servers
        for server in service.servers:
            saved_server = _pop(servers, str(server.rs.endpoint))
            if saved_server is not None and (not self.has_booted or saved_server.was_out):
                self._restore_server(server, saved_server, now)
        if self.servers - count_before == len(service.servers):
            self._fully_restored.append((service, saved.quorum_up))
        service.put(service.servers)  # counts the servers again
        # Release the servers that the present configuration no longer keeps, suppresses or slows down.
        reapply_guards(service, now)
        service.since = min(now, saved.since)
        # The saved quorum decides only within the hysteresis: where the weight is enough to keep the quorum,
        # but not to gain it. With more weight, `quorum_up` stays False here, so that `update_quorum` gains
        # the quorum and reports that as at any start.
        service.quorum_up = saved.quorum_up and still_has(service) and not has_gained(service)
        if service.quorum_up:
            self._kept_quorum.add(service)

    def _restore_server(self, server: ServerState, saved: _SavedServer, now: float) -> None:
        if not server.alive:
            self._restored_alpha.add(server)
        checks = _by_name(saved.checks)
        pairs = [(checker, _pop(checks, _name_of(checker))) for checker in server.checkers]
        # What is left in `checks` was saved, but is no longer configured.
        lost_failing_check = any(check.is_down for removed in checks.values() for check in removed)
        for checker, saved_check in pairs:
            if saved_check is not None:
                self._restore_check(checker, saved_check)
            # The new check may be the edited form of the failing one, so it starts down, as in a reload.
            elif lost_failing_check:
                checker.replace_failing()
        if not self.has_booted and any(check.is_awaited for check in saved.checks):
            server.returns_from = saved.returns_from
            server.set_awaited(
                checker
                for checker, saved_check in pairs
                if checker.is_probed and (saved_check is None or saved_check.is_awaited)
            )
        server.put(server.checkers)  # recomputes its weight and its number of failed checks
        server.since = min(now, saved.since)
        server.kept_despite_failure = saved.kept_despite_failure and not server.alive
        server.suppressed = saved.suppressed
        server.ramp_since = None if saved.ramp_since is None else min(now, saved.ramp_since)
        server.penalty = saved.penalty
        server.penalty_at = min(now, saved.penalty_at)
        if saved.finishing_since is not None and server.rs.source and not server.alive:
            server.finishing_since = min(now, saved.finishing_since)
        if saved.last_down_at is not None:
            server.last_down_at = min(now, saved.last_down_at)
        self.servers += 1
        self.down += not server.alive

    def _restore_check(self, checker: CheckerState, saved: _SavedCheck) -> None:
        if self.has_booted:
            if saved.is_down:
                checker.replace_failing()  # it starts down, without a result
            return
        if saved.due is not None:
            self.due[checker] = saved.due
        if checker.last is not None:
            # A file or a BFD session has given a current result, which is better than the saved one.
            return
        checker.state = saved.state
        # `retry` or `rise` may have been lowered since the counts were saved.
        checker.failures = min(saved.failures, checker.config.retry)
        checker.successes = min(saved.successes, checker.config.rise - 1)
        checker.requested_weight = saved.requested_weight if checker.up else None
        checker.percent = saved.percent
        checker.last = saved.last
        if saved.last is not None and checker.config.arguments():  # releases up to 0.11.0 have saved them
            detail = checker.config.hide_arguments(saved.last.detail)
            checker.last = dataclasses.replace(saved.last, detail=detail)


def _read_service(saved: Json, offset: float) -> _SavedService:
    return _SavedService(
        _text(saved["name"]),
        _flag(saved["quorum_up"]),
        _number(saved["since"]) - offset,
        tuple(_read_server(server, offset) for server in saved["servers"]),
    )


def _read_server(saved: Json, offset: float) -> _SavedServer:
    ramp_since = saved.get("ramp_since")
    finishing_since = saved.get("finishing_since")
    last_down_at = saved.get("last_down_at")
    returns_from = saved.get("returns_from")
    return _SavedServer(
        name=_text(saved["name"]),
        since=_number(saved["since"]) - offset,
        kept_despite_failure=_flag(saved.get("held", False)),
        suppressed=_flag(saved.get("suppressed", False)),
        ramp_since=None if ramp_since is None else _number(ramp_since) - offset,
        penalty=_number(saved.get("penalty", 0)),
        penalty_at=_number(saved.get("penalty_at", 0)) - offset,
        checks=tuple(_read_check(check, offset) for check in saved["checks"]),
        finishing_since=None if finishing_since is None else _number(finishing_since) - offset,
        last_down_at=None if last_down_at is None else _number(last_down_at) - offset,
        returns_from=None if returns_from is None else Action[returns_from],
    )


def _read_check(saved: Json, offset: float) -> _SavedCheck:
    requested = saved.get("asked")
    percent = saved.get("percent")
    due = saved.get("due")
    last = saved.get("last")
    return _SavedCheck(
        _text(saved["name"]),
        CheckState[saved["position"]],
        _count(saved.get("failures", 0)),
        _count(saved.get("successes", 0)),
        None if requested is None else _count(requested),
        None if percent is None else _count(percent),
        None if last is None else _read_verdict(last),
        None if due is None else _number(due) - offset,
        _flag(saved.get("awaited", False)),
    )


def _read_verdict(saved: Json) -> Verdict:
    detail = _text(saved["detail"])
    if saved["result"] == "passed":
        weight = saved["weight"]
        return Passed(detail, weight=None if weight is None else _count(weight))
    reason = Reason(saved["reason"])
    if saved["result"] == "unknown":
        return Unknown(reason, detail)
    return Failed(reason, detail, saved["exit_status"], saved["signal"])


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is not a text")
    return value


def _flag(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError(f"{value!r} is not true or false")
    return value


def _number(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not -1e15 < value < 1e15:
        raise ValueError(f"{value!r} is not a time")
    return float(value)


def _count(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < 2**31:
        raise ValueError(f"{value!r} is not a count")
    return value


def _by_name(values: Iterable[Any]) -> dict[str, list[Any]]:
    """Return the values by name; duplicates keep their order."""
    by_name: dict[str, list[Any]] = {}
    for value in values:
        by_name.setdefault(value.name, []).append(value)
    return by_name


def _pop(by_name: Mapping[str, list[T]], name: str) -> T | None:
    values = by_name.get(name)
    return values.pop(0) if values else None
