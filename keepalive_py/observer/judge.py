"""From a suspicion to an ejection, and back.

A target is a suspect if it owes an answer at two polls, and has completed no handshake in between. Clients
can cause that, so it takes one of these to eject it:

- Our probe fails there, while it passes at another server of the pool: the witness.
- The server refuses or ignores clients that are known to be answered, and a witness does not.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from typing import Any, Final, NamedTuple

from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.dataclasses import dataclass
from keepalive_py.errors import KeepaliveError
from keepalive_py.health import ejection
from keepalive_py.health.events import Event
from keepalive_py.health.messages.names import rs_name, vs_name
from keepalive_py.health.service_state import Ejection, ServerState, ServiceState
from keepalive_py.health.verdict import Failed, Reason, Unknown
from keepalive_py.observer.probe import Probe
from keepalive_py.observer.source import Counts, Source
from keepalive_py.observer.targets import Members, Target
from keepalive_py.problem import Problem, Severity
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition, evidence_of
from keepalive_py.system.tasks import cancel_and_wait

# Seconds. A client repeats its SYN after one. With DR and TUN each refusal until the ejection is a failure.
SILENCE, DIRECT_SILENCE = 0.45, 0.2
MAX_ROUND_TRIP: Final = 1.5  # of a server that has never answered
SLOW: Final = 0.05  # for an answer
REST: Final = 0.15  # between two examinations of a target
DOUBT_TIME: Final = 4.0  # after no server of a pool has answered: they return one by one, as ARP finds them
REFUSAL_TIME: Final = 0.4  # for which a server must refuse all clients although our probe passes
TRUST_TIME: Final = 60.0  # for a server that has refused some clients and then served others
FIRST_PAUSE, MAX_PAUSE = 5.0, 300.0
TRIAL_INTERVAL, MAX_TRIAL_INTERVAL = 0.25, 5.0
PROBLEM_TIME: Final = 10.0
IGNORED_SYNS, IGNORED_AGAIN = 20, 3  # in a row; the second after a witness has served
MAX_SUSPECTS, MAX_EXAMINATIONS, MAX_WITNESSES = 32, 32, 3  # the first at one poll
SPREADING: Final = ("rr", "wrr", "lc", "wlc", "sed", "nq", "twos")  # a client cannot aim at one server


class Pools(NamedTuple):
    """The load balancer."""

    services: Callable[[], Sequence[ServiceState]]
    on_change: Callable[[Sequence[ServiceState], Sequence[Event]], None]
    wait_synced: Callable[[], Awaitable[None]]


@dataclass(slots=True)
class Case:
    """What is known of a target. `first` are its counts `since` it has completed no handshake. `fails`: it
    cannot be ejected although it does. `by_clients`: its clients fail although our probe passes."""

    first: Counts
    since: float
    seen_at: float = -math.inf
    examined_at: float = -math.inf
    is_examined: bool = False
    round_trip: float | None = None
    trusted_at: float = -math.inf
    fails: bool = False
    by_clients: bool = False
    pause: float = 0.0
    returned_at: float = -math.inf


class Judge:
    """`recovered` are the ejected servers that answer again. `on_change` is called when they or the `failing`
    targets change. `sees_all_answers` is False if an answer can pass another node."""

    def __init__(self, source: Source, pools: Pools, on_change: Callable[[], None]) -> None:
        self._source, self._pools, self._on_change = source, pools, on_change
        self.members = Members()
        self.sees_all_answers = True
        self.recovered: set[ServerState] = set()
        self._cases: dict[Target, Case] = {}
        self._doubted_at: dict[ServiceState, float] = {}
        self._last_waiting: set[Target] = set()
        self._examinations = 0
        self._moving: set[Target] = set()
        self._move_lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        self._findings = Condition()

    def configure(self, members: Members) -> None:
        self.members, known = members, self._doubted_at
        self._doubted_at = {service: known[service] for service in members.services if service in known}
        self._cases = {target: case for target, case in self._cases.items() if members.of(target)}

    async def close(self) -> None:
        await cancel_and_wait(list(self._tasks))
        self._findings.forget()
        self.configure(Members())

    def failing(self) -> list[Target]:
        """Return the targets that fail and still get clients."""
        for target, case in self._cases.items():
            if case.fails:
                self._update(target)
        return [target for target, case in self._cases.items() if case.fails]

    async def poll(self) -> None:
        """Wait for the next poll, and begin to examine its suspects, the longest neglected first."""
        waiting, now = await self._source.waiting(), _now()
        again, self._last_waiting = self._last_waiting.intersection(waiting), set(waiting)
        due = []
        for target in again:
            case = self._cases.get(target)
            if case is None:
                due.append((-math.inf, target))
            elif not case.is_examined and now - max(waiting[target], REST) > case.examined_at:
                due.append((case.seen_at, target))
        for _, target in sorted(due, key=lambda each: each[0])[:MAX_SUSPECTS]:
            case, counts = self._update(target)
            case.seen_at = now
            if counts.idle > SLOW and self._examinations < MAX_EXAMINATIONS and self.members.of(target):
                case.is_examined, case.examined_at = True, now
                self._examinations += 1
                self._spawn(self._examine(target, case, counts))

    def _update(self, target: Target) -> tuple[Case, Counts]:
        counts, now = self._source.counts(target), _now()
        case = self._cases.setdefault(target, Case(counts, now))
        if counts.completed != case.first.completed:
            is_partial = counts.refused > case.first.refused and now - case.since < REFUSAL_TIME * 5
            if is_partial and not case.by_clients:
                case.trusted_at = now
            for service, server in self.members.of(target) if case.fails else ():
                self._findings.clear(_place(service, server))
            case.first, case.since, case.fails, case.by_clients = counts, now, False, False
        return case, counts

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            with log.guard("the observer of clients"), contextlib.suppress(asyncio.CancelledError):
                task.result()

        task = asyncio.create_task(work, name="observer")
        self._tasks.add(task)
        task.add_done_callback(on_done)

    # ------------------------------------------------------------ examination

    async def _examine(self, target: Target, case: Case, counts: Counts) -> None:
        try:
            members = self.members.of(target)
            if members and (reason := await self._find_fault(target, case, counts, members)):
                await self._eject(target, case, reason)
        except (KeepaliveError, OSError) as error:
            what = "cannot examine a server whose clients may fail"
            problem = Problem(
                "clients_unobserved", what, "", evidence_of(error), "mend the cause on this node"
            )
            self._findings.report(problem, lasts=PROBLEM_TIME)
        finally:
            case.is_examined = False
            self._examinations -= 1

    async def _find_fault(
        self, target: Target, case: Case, before: Counts, members: Sequence[tuple[ServiceState, ServerState]]
    ) -> Reason | None:
        service, server = max(members, key=lambda member: member[0].usable)
        half = (SILENCE if target.way.sees_answers else DIRECT_SILENCE) / 2
        if case.round_trip is None:  # a slow server would have been examined before its first answer
            case.round_trip = 0.0 if before.completed else _fastest_check(server)
        round_trip, witness = case.round_trip, None
        with Probe(self._source, target, server.rs) as probe:
            if not (await probe.run(half)).has_passed:
                witness = await self._find_witness(target, service, server)
                await probe.run(half, grace=2 * max(round_trip, witness or 0))
        if probe.has_passed:
            await self._learn_round_trip(target, case, server, probe.took)
        if isinstance(probe.verdict, Unknown):
            raise KeepaliveError(probe.verdict.detail)
        _, counts = self._update(target)
        if counts.completed != before.completed:
            return None
        reason = probe.verdict.reason if isinstance(probe.verdict, Failed) else Reason.TIMEOUT
        is_certain = (
            reason is Reason.REFUSED or _now() - self._doubted_at.get(service, -math.inf) > DOUBT_TIME
        )
        if not probe.has_passed and witness is not None and is_certain:
            case.by_clients = False
            return reason
        found = await self._judge_by_clients(
            target, case, before, service, server, is_reachable=probe.has_passed
        )
        if found is None and not probe.has_passed and witness is None and reason is not Reason.TIMEOUT:
            self._give_up(case, service, server, reason)
        return found

    async def _learn_round_trip(self, target: Target, case: Case, server: ServerState, took: float) -> None:
        """A slow answer is measured again: the probe may have repeated its SYN, or this process was busy."""
        if took > SLOW and not 0.7 * took < (case.round_trip or 0) < 1.3 * took:
            with Probe(self._source, target, server.rs) as again:
                took = again.took if (await again.run(took, attempts=4)).has_passed else took
        case.round_trip = took

    async def _judge_by_clients(
        self, target: Target, case: Case, counts: Counts, service: ServiceState, server: ServerState,
        *, is_reachable: bool,
    ) -> Reason | None:  # fmt: skip
        """`counts` are from before our probe, so their answers are overdue if it has passed."""
        vs, lasted = service.vs, _now() - case.since
        refuses = counts.refused > case.first.refused and _now() - case.trusted_at > TRUST_TIME
        ignores = counts.known - case.first.known >= (IGNORED_AGAIN if case.by_clients else IGNORED_SYNS)
        ignores &= is_reachable and self.sees_all_answers and counts.refused == case.first.refused
        ignores &= vs.scheduler in SPREADING and not vs.persistence_timeout
        if lasted < REFUSAL_TIME or not (refuses or ignores):
            return None
        others = [each for each, peer in self._peers(target, service, server) if peer.is_usable]
        content = [each for each in others if each not in self._last_waiting]
        has_witness = any(self._source.counts(each).idle < min(lasted / 2, MAX_ROUND_TRIP) for each in others)
        if refuses and content and not has_witness:  # all clients may be bound to the suspect
            has_witness = await self._find_witness(target, service, server) is not None
        if ignores and has_witness and not case.by_clients:
            # A fault of this node may just have ended, so some more SYNs have to be ignored.
            case.by_clients, case.first = True, case.first._replace(known=self._source.counts(target).known)
            return None
        reason = Reason.REFUSED if refuses else Reason.TIMEOUT
        if refuses and not has_witness:
            self._give_up(case, service, server, reason)
        case.by_clients |= has_witness
        return reason if has_witness else None

    def _peers(
        self, target: Target, service: ServiceState, server: ServerState
    ) -> Iterator[tuple[Target, ServerState]]:
        """Yield some servers that could take its clients, first those that owe no answer."""
        virtual, busy = service.vs.endpoint and service.vs.endpoint.address, []
        count = 0
        for peer in service.servers:
            is_able = peer is not server and (peer.is_usable or peer in self.recovered)
            if is_able and (other := target.at(peer.rs, virtual or None)):
                if other in self._last_waiting:
                    busy.append((other, peer))
                    continue
                yield other, peer
                if (count := count + 1) == MAX_WITNESSES:
                    return
        yield from busy[: MAX_WITNESSES - count]

    async def _find_witness(self, target: Target, service: ServiceState, server: ServerState) -> float | None:
        """Return the seconds until another server has accepted our probe, or None. If all are overdue, this
        node may be at fault."""
        began, peers = _now(), list(self._peers(target, service, server))
        round_trips = [self._cases[each].round_trip or 0 if each in self._cases else 0 for each, _ in peers]
        overdue = asyncio.get_running_loop().call_later(
            SILENCE + 1.5 * min(round_trips, default=0), lambda: self._doubted_at.update({service: _now()})
        )
        with contextlib.ExitStack() as stack:
            stack.callback(overdue.cancel)
            runs = []
            for other, peer in peers:
                probe = stack.enter_context(Probe(self._source, other, peer.rs))
                runs.append(asyncio.create_task(probe.run(SILENCE, grace=MAX_ROUND_TRIP)))
                stack.callback(runs[-1].cancel)
            for run in asyncio.as_completed(runs):
                if (await run).has_passed:
                    return _now() - began
        return None

    # ------------------------------------------------------------ ejection

    async def _eject(self, target: Target, case: Case, reason: Reason) -> None:
        now, counts, members = _now(), self._source.counts(target), self.members.of(target)
        if any(server.is_usable for _, server in members) and not case.fails:
            is_again = now - case.returned_at < TRUST_TIME + case.pause
            case.pause = min(2 * case.pause, MAX_PAUSE) if is_again else FIRST_PAUSE
        ejected = Ejection(
            reason, counts.begun - case.first.begun + 1, now, now + (case.pause or FIRST_PAUSE)
        )
        case.fails = False
        for service, server in members:
            events: list[Event] = []
            if server.is_usable and not ejection.may_eject(service, server):
                for peer in self.recovered.intersection(service.servers):
                    events += ejection.readmit(service, peer, now, Reason.NEEDED)
            if server.is_usable and ejection.may_eject(service, server):
                events += ejection.eject(service, server, ejected)
                self._findings.clear(_place(service, server))
                self._spawn(self._try_again(target, case, service, server))
            elif server.is_usable:
                self._give_up(case, service, server, reason)
            if events:
                self._pools.on_change([service], events)
        if any(service.vs.redispatch and not server.is_usable for service, server in members):
            await self._move_clients(target)

    async def _move_clients(self, target: Target) -> None:
        """One reading of conntrack serves all targets that wait for it."""
        await self._pools.wait_synced()
        self._moving.add(target)
        async with self._move_lock:
            targets, self._moving = self._moving, set()
            if targets:
                await self._source.move_clients(targets)

    def _give_up(self, case: Case, service: ServiceState, server: ServerState, reason: Reason) -> None:
        if server.is_usable:
            what = "clients fail at a server that cannot be ejected, because too few others serve"
            place, remedy = _place(service, server), "mend the server, or drain it"
            problem = Problem("clients_fail", what, place, reason.value, remedy, Severity.CRITICAL)
            self._findings.report(problem, lasts=PROBLEM_TIME)
            case.fails = True
            self._on_change()

    async def _try_again(
        self, target: Target, case: Case, service: ServiceState, server: ServerState
    ) -> None:
        """Take the server back after its pause or a restart, unless our probe still fails."""
        ejected, has_stumbled, probe_at = server.ejection, False, 0.0
        assert ejected is not None
        while True:
            await asyncio.sleep(TRIAL_INTERVAL)
            stumbles = any(isinstance(checker.last, Failed) for checker in server.checkers)
            has_restarted, has_stumbled = has_stumbled and not stumbles, has_stumbled or stumbles
            if not case.by_clients and _now() >= probe_at:
                await self._probe_ejected(target, case, server)
                probe_at = _now() + min((_now() - ejected.since) / 20, MAX_TRIAL_INTERVAL)
            if server.ejection is not ejected or server.service is None:
                break
            if (case.by_clients or server in self.recovered) and (
                has_restarted or _now() >= ejected.trial_at
            ):
                self._pools.on_change([service], ejection.readmit(service, server, _now(), Reason.TRIAL))
                break
        self.recovered.discard(server)
        case.returned_at = case.since = _now()
        with contextlib.suppress(KeepaliveError, OSError):  # the next poll reports it
            case.first = self._source.counts(target)

    async def _probe_ejected(self, target: Target, case: Case, server: ServerState) -> None:
        with Probe(self._source, target, server.rs) as probe:
            await probe.run(MAX_ROUND_TRIP, attempts=4)
        if probe.has_passed:
            await self._learn_round_trip(target, case, server, probe.took)
        if probe.has_passed != (server in self.recovered):
            self.recovered ^= {server}
            self._on_change()


def _now() -> float:
    return asyncio.get_running_loop().time()


def _place(service: ServiceState, server: ServerState) -> str:
    return f"{rs_name(service.vs, server.rs.endpoint)} of {vs_name(service.vs)}"


def _fastest_check(server: ServerState) -> float:
    """Return a bound of the round trip time, from the checks that reach the server itself."""
    times = [MAX_ROUND_TRIP]
    for checker in server.checkers:
        check, runs = checker.config, checker.history.runs() if checker.history else ()
        if isinstance(check, NetworkCheckConfig) and check.target.address == server.rs.endpoint.address:
            times += (run.took for run in runs if run.passed and run.took is not None)
    return min(times)
