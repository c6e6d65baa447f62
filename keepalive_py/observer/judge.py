"""From a suspicion to an ejection, and back. Pure.

    CLEAR -owes an answer-> SUSPECT -fails our probe-> WITNESS -a peer accepts-> CONFIRM -fails-> FAILED
                               '-passes it, and serves no client-> PAUSED

A passed probe or a served client ends an examination. The peer accepts between two failures, so a fault of
this node that begins or ends meanwhile ejects no server.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.model import RealServer
from keepalive_py.dataclasses import dataclass, field
from keepalive_py.health import ejection
from keepalive_py.health.events import Event
from keepalive_py.health.service_state import Ejection, ServerState, ServiceState
from keepalive_py.health.verdict import Failed, Passed, Reason, Verdict
from keepalive_py.observer.source import Counts
from keepalive_py.observer.targets import Members, Target

# Seconds. A client repeats its SYN after 1 and 3. With DR and TUN each client fails until the ejection.
SILENCE, DIRECT_SILENCE = 0.45, 0.2
LASTING: Final = 2.5  # after which a fault may cause a failover
MAX_ROUND_TRIP: Final = 1.0  # a later answer is that to a repeated SYN
REST: Final = 0.1  # between two probes of a target
BACK_OFF: Final = 20  # the time for which a target has failed, divided by its rest
PAUSE, MAX_PAUSE = 5.0, 300.0
MEMORY: Final = 60.0  # for which something counts that cannot be examined again
SYNS: Final = 12  # that are not all lost by chance
SAMPLE: Final = 20  # of the peers, ports or suspects that are asked at a time
MAX_EXAMINATIONS: Final = 64
SPREADING: Final = ("rr", "wrr", "lc", "wlc", "sed", "nq", "twos")  # a client cannot aim at one server


class Stage(enum.Enum):
    CLEAR, SUSPECT, WITNESS, CONFIRM, FAILED, PAUSED = range(6)


class Probe(NamedTuple):
    """So many attempts to connect, spread over `seconds`. Only one with a `grace` can time out."""

    target: Target
    rs: RealServer
    attempts: int = 1
    seconds: float = 0.0
    grace: float | None = None


class Answer(NamedTuple):
    """The last one of a host."""

    at: float = -math.inf
    round_trip: float | None = None


@dataclass(slots=True)
class Round:
    """One call of the judge. The time and the counters go in, and the rest comes out. `moves` has the seconds
    for which clients have waited at a target. `recovered` are the servers that pass the probe again: their
    checks may have met the same fault, and would keep them out for a whole delay_loop."""

    now: float
    counts: Callable[[Target], Counts]
    probes: list[Probe] = field(default_factory=list)
    events: dict[ServiceState, list[Event]] = field(default_factory=dict)
    moves: dict[Target, float] = field(default_factory=dict)
    recovered: list[ServerState] = field(default_factory=list)

    def report(self, service: ServiceState, events: list[Event]) -> None:
        if events:
            self.events.setdefault(service, []).extend(events)


@dataclass(slots=True)
class Case:
    """What is known of a target. `first` are its counts `since` it has served no client, and `fault` is how
    it seems to fail. An ejection ends at `until` at the latest. A `pause` is doubled for the next one."""

    first: Counts
    since: float
    stage: Stage = Stage.CLEAR
    fault: Reason | None = None
    probed_at: float = -math.inf
    until: float = math.inf
    pause: float = 0.0
    trusted_until: float = -math.inf


class Judge:
    """`stuck` are the targets that fail and cannot be ejected, with the reason and when that was last seen.
    `sees_all_answers` is False if an answer can pass another node. `draw` takes a random sample."""

    def __init__(self, draw: Callable[[list[Any], int], list[Any]]) -> None:
        self._draw = draw
        self.members = Members()
        self.sees_all_answers = True
        self.stuck: dict[Target, tuple[Reason, float]] = {}
        self._cases: dict[Target, Case] = {}
        self._open: dict[Target, set[Target]] = {}  # all that are not CLEAR, with the peers yet to accept
        self._answers: dict[bytes, Answer] = {}
        self._doubted_at: dict[ServiceState, float] = {}
        self._waiting: Mapping[Target, float] = {}

    def configure(self, turn: Round, members: Members, *, resumes: bool = True) -> None:
        """Continue with these servers. The caller has ended all probes. If it `resumes`, a failed probe still
        counts, but a peer has to accept anew: the new file may have caused a fault of this node."""
        self.members, hosts = members, members.hosts() if self._answers else ()
        self._cases = {target: case for target, case in self._cases.items() if members.of(target)}
        self.stuck = {target: each for target, each in self.stuck.items() if target in self._cases}
        self._answers = {host: each for host, each in self._answers.items() if host in hosts}
        self._doubted_at = {each: at for each, at in self._doubted_at.items() if turn.now - at < PAUSE}
        self._open = {}
        for target, case in self._cases.items():
            case.probed_at = -math.inf
            if case.stage is Stage.PAUSED:  # the new file may mend the cause
                case.until = min(case.until, turn.now + PAUSE)
            if case.stage in (Stage.FAILED, Stage.PAUSED):
                self._open[target] = set()
            elif resumes and case.stage in (Stage.WITNESS, Stage.CONFIRM):
                self._ask_peers(turn, target, case)
            else:
                case.stage, case.fault = Stage.CLEAR, None
        judged = {server for target in self._open for _, server in members.of(target)}
        for service in members.services:
            for server in service.servers if service.ejected else ():
                if server not in judged:
                    turn.report(service, ejection.readmit(service, server, turn.now, Reason.RELOAD))

    def on_poll(self, turn: Round, waiting: Mapping[Target, float]) -> None:
        """`waiting` are the targets that owe an answer, with the age of their last SYN."""
        before, self._waiting = self._waiting, waiting
        examined = self._follow_open_cases(turn)
        suspects = [
            target
            for target, age in waiting.items()
            if target in before and target not in self._open and examined[target.host] < SYNS
            if target not in self._cases or turn.now - max(age, REST) > self._cases[target].probed_at
        ]
        for target in self._sample(suspects)[: max(0, MAX_EXAMINATIONS - examined.total())]:
            if self.members.of(target) and self._look(turn, target).idle > REST / 2:
                self._suspect(turn, target, math.inf)

    def on_result(self, turn: Round, target: Target, verdict: Verdict, took: float) -> None:
        """Handle the result of a probe. An answer can follow its timeout."""
        self._note_answer(turn.now, target, verdict, took)
        if target in self._open and self._cases[target].stage is not Stage.PAUSED and self.members.of(target):
            case = self._cases[target]
            if not self._is_ejected(target):
                self._look(turn, target)
            if isinstance(verdict, Failed):
                self._on_failure(turn, target, case, verdict.reason)
            elif isinstance(verdict, Passed) and case.stage is Stage.SUSPECT:
                self._judge_by_clients(turn, target, case)
            elif case.stage is not Stage.FAILED:
                self._acquit(turn, target)
            elif isinstance(verdict, Passed):
                self._acquit(turn, target)
                turn.recovered += (server for _, server in self.members.of(target))
        for suspect, peers in self._open.items() if isinstance(verdict, Passed) else ():
            if target in peers and self.members.of(suspect) and self.members.of(target):
                self._on_witness(turn, suspect, target, took)

    def review_stuck(self, turn: Round) -> None:
        """Forget those that serve again, or have no more clients."""
        for target, (_, seen_at) in list(self.stuck.items()):
            self._look(turn, target)
            if turn.now - seen_at > 2 * PAUSE:
                self.stuck.pop(target, None)

    def _follow_open_cases(self, turn: Round) -> Counter[bytes]:
        """Act on the time that has passed, and return the number of examinations at each host."""
        examined, trials = Counter[bytes](), dict[object, list[Target]]()
        for target in list(self._open):
            case = self._cases[target]
            if case.stage not in (Stage.FAILED, Stage.PAUSED):
                examined[target.host] += 1
                if case.stage is Stage.WITNESS and self.members.of(target):
                    self._await_witness(turn, target, case)
            elif turn.now >= case.until or not self._is_of_interest(target, case, turn.now):
                self._acquit(turn, target)
            elif turn.now - case.probed_at >= min(max(REST, (turn.now - case.since) / BACK_OFF), PAUSE):
                case.probed_at = turn.now
                self._eject(turn, target, case)
                if case.stage is Stage.FAILED:
                    is_heard = self._is_heard(target, case.since)
                    trials.setdefault(target if is_heard else target.host, []).append(target)
        chosen = [self._draw(ports, 1)[0] for ports in trials.values()]
        turn.probes += (self._probe(each) for each in self._sample(chosen, MAX_EXAMINATIONS))
        return examined

    # ------------------------------------------------------------ examination

    def _look(self, turn: Round, target: Target) -> Counts:
        """Read its counts. A served client acquits it, unless that is a latecomer after the ejection."""
        counts = turn.counts(target)
        case = self._cases.setdefault(target, Case(counts, turn.now))
        if counts.completed != case.first.completed and not self._is_ejected(target):
            if case.fault is Reason.REFUSED and case.stage in (Stage.CLEAR, Stage.SUSPECT):
                case.trusted_until = case.since + MEMORY  # it bars only some clients
            case.pause = 0.0
            self._acquit(turn, target)
        return counts

    def _suspect(self, turn: Round, target: Target, until: float) -> None:
        self._open[target], self._cases[target].until = set(), until
        self._examine(turn, target, Stage.SUSPECT, self._round_trip(target))

    def _examine(self, turn: Round, target: Target, stage: Stage, grace: float) -> None:
        self._cases[target].stage, self._cases[target].probed_at = stage, turn.now
        turn.probes.append(self._probe(target, SYNS, grace))

    def _on_failure(self, turn: Round, target: Target, case: Case, fault: Reason) -> None:
        if case.stage is Stage.SUSPECT:
            case.fault, case.since = fault, case.probed_at
            self._ask_peers(turn, target, case)
        elif case.stage is Stage.CONFIRM:
            doubted_at = self._doubted_at.get(self._member(target)[0], -math.inf)
            if fault is Reason.REFUSED or turn.now - doubted_at > PAUSE:
                self._convict(turn, target, case, fault)
            else:  # after a fault of this node the servers return one by one, as ARP finds them
                self._acquit(turn, target)
        elif case.stage is Stage.FAILED and fault is not Reason.TIMEOUT:
            case.fault = fault

    def _ask_peers(self, turn: Round, target: Target, case: Case) -> None:
        case.stage, case.probed_at = Stage.WITNESS, turn.now
        peers = self._sample_peers(target)
        ports = self._sample(self.members.beside(target)) if case.fault is Reason.TIMEOUT else []
        self._open[target] = set(peers)
        for group in (peers, ports):
            turn.probes += (self._probe(each, 1 + SYNS // len(group)) for each in group)

    def _on_witness(self, turn: Round, target: Target, peer: Target, took: float) -> None:
        case = self._cases[target]
        if (
            case.stage is Stage.WITNESS and turn.now < case.probed_at + took
        ):  # it was asked before the failure
            turn.probes.append(self._probe(peer, SYNS))
            return
        self._open[target].remove(peer)
        if case.stage is Stage.WITNESS:
            grace = 2 * max(self._round_trip(target), self._answers[peer.host].round_trip or 0)
            self._examine(turn, target, Stage.CONFIRM, grace)

    def _await_witness(self, turn: Round, target: Target, case: Case) -> None:
        peers, fault = self._open[target], case.fault
        times = (self._answers.get(each.host, Answer()).round_trip or 0 for each in peers)
        if turn.now - case.probed_at < SILENCE + 2 * min(times, default=-math.inf):
            return
        if peers and not any(self._is_heard(each, case.since) for each in peers):
            self._doubted_at[self._member(target)[0]] = turn.now
        case.first = case.first._replace(known=self._look(turn, target).known)
        if case.stage is Stage.WITNESS:
            self._judge_by_clients(turn, target, case)  # all servers may bar this node
            if target not in self._open:
                case.fault = None
                if fault is not None and fault is not Reason.TIMEOUT:
                    self.stuck[target] = fault, turn.now

    def _judge_by_clients(self, turn: Round, target: Target, case: Case) -> None:
        """End an examination in which our probe has shown no fault."""
        counts, vs, lasted = turn.counts(target), self._member(target)[0].vs, turn.now - case.since
        has_passed, case.stage = case.stage is Stage.SUSPECT, Stage.CLEAR
        del self._open[target]
        is_spread = self.sees_all_answers and vs.scheduler in SPREADING and not vs.persistence_timeout
        if refuses := counts.refused > case.first.refused:
            case.fault = Reason.REFUSED
            if lasted < SILENCE or turn.now < case.trusted_until:
                return
        elif not is_spread or counts.known - case.first.known < SYNS or lasted < SILENCE:
            return
        has_witness = any(
            turn.counts(each).idle < min(lasted / 2, LASTING)
            or (
                refuses and has_passed and each not in self._waiting
            )  # all clients may be bound to the suspect
            for each in self._sample_peers(target)
            if not self._is_ejected(each)
        )
        if has_witness and case.fault is not None:
            case.pause = min(2 * case.pause, MAX_PAUSE) or PAUSE
            case.stage, case.until, self._open[target] = Stage.PAUSED, turn.now + case.pause, set()
            self._eject(turn, target, case)
        elif refuses:
            self.stuck[target] = Reason.REFUSED, turn.now
        else:  # a fault of this node may just have ended, so it has to ignore as many again
            case.fault = Reason.TIMEOUT if has_witness else None
            case.first = case.first._replace(known=counts.known)

    # ------------------------------------------------------------ verdicts

    def _convict(self, turn: Round, target: Target, case: Case, fault: Reason) -> None:
        """Eject it, and the other ports of a silent host; and examine the peers that have not accepted. No
        client has shown their fault, and they may only bar our probes, so their ejection has an end."""
        peers, ends = self._open[target], {target: case.until}
        if fault is Reason.TIMEOUT and not self._is_heard(target, case.since):
            ends |= dict.fromkeys(self.members.beside(target), turn.now + MEMORY)
        for port, until in ends.items():
            if port == target or self._is_idle(turn, port, case.since):
                own = self._cases[port]
                own.stage, own.fault, own.since, own.until = Stage.FAILED, fault, case.since, until
                own.probed_at, self._open[port] = turn.now, set()
                self._eject(turn, port, own)
                if not all(server.is_usable for _, server in self.members.of(port)):  # also by its check
                    turn.moves[port] = turn.now - case.since
        if fault is not Reason.TIMEOUT:  # these answer at once, and need not wait for their turn
            peers |= {each for each in self._waiting if each.host == target.host}
        for peer in sorted(peers - self._open.keys(), key=lambda each: each.key):
            if self._is_idle(turn, peer, case.since) and not self._member(peer)[1].rs.is_backup:
                self._suspect(turn, peer, math.inf if peer in self._waiting else turn.now + MEMORY)

    def _eject(self, turn: Round, target: Target, case: Case) -> None:
        """Take it out of each service that allows that by now."""
        assert case.fault is not None
        now, by_clients = turn.now, case.stage is Stage.PAUSED
        is_brief = now - case.since < LASTING
        self.stuck.pop(target, None)
        for service, server in self.members.of(target):
            if not is_brief:
                turn.report(service, ejection.confirm(service, server, now))
            if not server.is_usable:
                continue
            if not by_clients and not ejection.may_eject(service, server):
                self._end_pauses(turn, service)
            if not ejection.may_eject(service, server, by_clients=by_clients):
                self.stuck[target] = case.fault, now
            elif not (is_brief and case.fault is Reason.TIMEOUT and ejection.must_wait(service, server)):
                failed = max(0, turn.counts(target).begun - case.first.begun) + 1
                verdict = Ejection(case.fault, failed, now, case.until if by_clients else now, is_brief)
                turn.report(service, ejection.eject(service, server, verdict))
                turn.moves[target] = now - case.since

    def _end_pauses(self, turn: Round, service: ServiceState) -> None:
        """A server that accepts our probe is better than one that does not."""
        for target in self._open if service.ejected else ():
            case = self._cases[target]
            if case.stage is Stage.PAUSED and service in dict(self.members.of(target)):
                case.until = turn.now

    def _acquit(self, turn: Round, target: Target) -> None:
        case, counts = self._cases[target], turn.counts(target)
        for service, server in self.members.of(target) if case.stage in (Stage.FAILED, Stage.PAUSED) else ():
            turn.report(service, ejection.readmit(service, server, turn.now, Reason.TRIAL))
        case.stage, case.fault, case.first, case.since = Stage.CLEAR, None, counts, turn.now
        self._open.pop(target, None)
        self.stuck.pop(target, None)

    # ------------------------------------------------------------ facts

    def _member(self, target: Target) -> tuple[ServiceState, ServerState]:
        """Return its place in the largest pool."""
        return max(self.members.of(target), key=lambda member: member[0].usable + member[0].ejected)

    def _sample(self, targets: list[Target], count: int = SAMPLE) -> list[Target]:
        """The order of the file must not matter: it follows the racks."""
        return self._draw(sorted(targets, key=lambda each: each.key), min(count, len(targets)))

    def _sample_peers(self, target: Target) -> list[Target]:
        service, server = self._member(target)
        virtual = service.vs.endpoint.address if service.vs.endpoint else None
        able = [each for each in service.servers if each is not server and (each.is_usable or each.ejection)]
        chosen = self._draw(able, SAMPLE) if len(able) > SAMPLE else able
        peers = (target.at(each.rs, virtual) for each in chosen)
        return self._sample([each for each in peers if each and each != target and self.members.of(each)])

    def _probe(self, target: Target, attempts: int = 1, grace: float | None = None) -> Probe:
        seconds = (SILENCE if target.way.sees_answers else DIRECT_SILENCE) / 2
        return Probe(target, self._member(target)[1].rs, attempts, seconds, grace)

    def _note_answer(self, now: float, target: Target, verdict: Verdict, took: float) -> None:
        if isinstance(verdict, Passed) and took < MAX_ROUND_TRIP:
            self._answers[target.host] = Answer(now, took)
        elif isinstance(verdict, Passed) or verdict.reason is Reason.REFUSED:
            self._answers[target.host] = self._answers.get(target.host, Answer())._replace(at=now)

    def _round_trip(self, target: Target) -> float:
        """A slow server is examined before it has served its first client."""
        answer = self._answers.get(target.host, Answer())
        if answer.round_trip is not None:
            return answer.round_trip
        bound = 0.0 if self._cases[target].first.completed else _fastest_check(self._member(target)[1])
        self._answers[target.host] = answer._replace(round_trip=bound)
        return bound

    def _is_heard(self, target: Target, since: float) -> bool:
        return self._answers.get(target.host, Answer()).at > since

    def _is_ejected(self, target: Target) -> bool:
        return target in self._open and any(server.ejection for _, server in self.members.of(target))

    def _is_of_interest(self, target: Target, case: Case, now: float) -> bool:
        """One that its check has taken out is probed for a while, unless the check brings it back."""
        is_recent = case.stage is Stage.FAILED and now - case.since < MEMORY
        return any(
            each.since <= case.since
            if each.is_usable
            else each.ejection or target in self._waiting or (each.failed and is_recent)
            for _, each in self.members.of(target)
        )

    def _is_idle(self, turn: Round, target: Target, since: float) -> bool:
        """Return whether it may get clients, and has served none since then."""
        is_usable = any(server.is_usable for _, server in self.members.of(target))
        return is_usable and self._look(turn, target).idle >= turn.now - since


def _fastest_check(server: ServerState) -> float:
    """Return a bound of the round trip time, from the checks that reach the server itself."""
    times = [MAX_ROUND_TRIP]
    for checker in server.checkers:
        check, runs = checker.config, checker.history.runs() if checker.history else ()
        if isinstance(check, NetworkCheckConfig) and check.target.address == server.rs.endpoint.address:
            times += (run.took for run in runs if run.passed and run.took is not None)
    return min(times)
