"""Execute one run of a health check (a *probe*) by driving the checker's generator.

The generator yields operations such as Connect or Receive, which `handlers` starts:

    start -> _resume_generator -> handler -> a result: the generator goes on at once
                                          -> PENDING: the run waits for one of these events

    the socket is ready    on_progress -> _repeat_operation -> _resume_generator
    a task has ended       on_result -> _resume_generator
    the deadline passes    expire -> _resume_generator, which throws the timeout into the generator

When the generator returns its verdict, `_finish` releases the socket and reports it.

The `Reactor` delivers these events. Its timer wheel has at most one timer for a run: `wheel.put` sets it,
`wheel.take` cancels it, and `slot` is its position in the wheel.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, Final, Protocol

from keepalive_py.checkers.operations import (
    Call,
    Connect,
    InconclusiveTimeout,
    OpenDatagram,
    Probe,
    ProbeFailed,
)
from keepalive_py.config.model import SslFiles
from keepalive_py.health.verdict import Failed, Reason, Unknown, Verdict
from keepalive_py.net import Endpoint
from keepalive_py.probing.calculator import Calculator
from keepalive_py.probing.children import Launcher
from keepalive_py.probing.connection import PENDING, Connection, RingConnection
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.probing.handlers import CONNECTION, FIRST_DATAGRAM, HANDLERS, REPLY
from keepalive_py.probing.icmp_limits import IcmpLimits
from keepalive_py.probing.long_runs import FREE_TIME, SLICE_TIME, TURN_TIME, WAKEUP_COST
from keepalive_py.probing.own_drops import CONNTRACK_FULL, OWN_DROPS
from keepalive_py.probing.packets.half_open import HalfOpenCheck, HalfOpenSockets
from keepalive_py.probing.packets.pings import PendingEcho, Pings
from keepalive_py.probing.reactor import NO_DEADLINE, NOT_SCHEDULED, Reactor
from keepalive_py.probing.sockets import SockAddr
from keepalive_py.probing.tls import TlsConnection

__all__ = ["ProbeContext", "ProbeRun", "StartCall", "Task"]

CLOSE_NOTIFY_TIMEOUT: Final = 1.0  # seconds
NEIGHBOUR_TIMEOUT: Final = 5.0  # seconds; by default the kernel gives up after three requests in 3 s


class ProbeContext(Protocol):
    """What all probes share: the engine."""

    reactor: Reactor
    launcher: Launcher
    icmp_limits: IcmpLimits
    start_call: StartCall | None
    ssl_files: SslFiles | None

    @property
    def pings(self) -> Pings: ...
    @property
    def half_open(self) -> HalfOpenSockets: ...
    @property
    def calculator(self) -> Calculator: ...
    def report_bug(self, error: Exception) -> None: ...


class Task(Protocol):
    """An operation outside of the probe's connection. It calls `ProbeRun.on_result` once."""

    def cancel(self) -> None: ...


StartCall = Callable[[Call, Callable[[Verdict], None]], Task]


class ProbeRun:
    """The driver of a checker's generator. A job reuses it for all its runs; `on_finished` gets each verdict.

    An operation returns either its result or PENDING. After PENDING, `_operation` is repeated whenever the
    connection has made progress, or a `Task` reports the result.

    There are three times:

    - `deadline` is the timeout of the present operation.
    - `_run_deadline` limits the whole run.
    - `_timer_at` is when the timer wheel calls `expire`, which may be before the deadline.

    A server that keeps sending must not starve the other checks, so reading is limited:

    - A *turn* is one uninterrupted period of reading. After TURN_TIME the run goes into the reactor's
      *backlog*, a queue of callbacks that run after the other events.
    - Once its turns have taken FREE_TIME in all, the run is also *throttled* after each SLICE_TIME. The
      events of its socket are muted until the time that `long_runs` gives it.

    | state | entered by | socket events | left by |
    |---|---|---|---|
    | waiting | `wait_for` | repeat the operation | its result, or the deadline |
    | `_is_in_backlog` | `yield_if_turn_over` | ignored | `_leave_backlog` |
    | `_is_throttled` | `_take_measured_turn` | muted | `expire` |

    The server is not to blame for the time in the backlog, throttled or in the queue of calculations, so that
    time is added to `deadline` and `_run_deadline`. The time spent on reading is not added, so an endless
    reply still times out.
    """

    __slots__ = (
        "_generator",
        "_is_in_backlog",
        "_is_throttled",
        "_on_finished",
        "_operation",
        "_paused_at",
        "_run_deadline",
        "_time_used",
        "_timer_at",
        "_turn_began",
        "_verdict_before_shutdown",
        "_waiting_for",
        "address",
        "connection",
        "context",
        "datagram_target",
        "deadline",
        "family",
        "has_read",
        "opening",
        "prepared",
        "reactor",
        "sent_at",
        "slot",
        "target",
        "task",
    )

    def __init__(self, context: ProbeContext, on_finished: Callable[[Verdict], None]) -> None:
        self.context = context
        self.reactor = context.reactor
        self._on_finished = on_finished
        self.slot = NOT_SCHEDULED
        self._paused_at = 0.0  # when the run entered the backlog or was throttled
        # The following fields survive `_reset`, so that the next run can reuse the address and the packet.
        self.family = 0
        self.datagram_target: Endpoint | None = None  # the target, if the check uses UDP
        self.sent_at = 0.0  # when the last datagram was sent
        self.target: Endpoint | None = None  # the target for which `address` and `family` are cached
        self.opening: Connect | OpenDatagram | None = None  # the request that opened the last socket
        self.address: SockAddr | bytes = ()  # a tuple for connect(2), or an encoded sockaddr for io_uring
        self.prepared: HalfOpenCheck | PendingEcho | None = None  # the SYN or ping of the last run
        self._reset()

    def _reset(self) -> None:
        """Clear the state of one run."""
        self._generator: Generator[Any, Any, Verdict] | None = None
        self.connection: Connection | TlsConnection | None = None
        self.task: Task | None = None
        self._operation: Callable[[], Any] | None = None
        # What is awaited, for the text of a timeout. CONNECTION and FIRST_DATAGRAM also tell `expire` that
        # the deadline may be extended.
        self._waiting_for = ""
        # The final verdict, kept here while TLS is being shut down.
        self._verdict_before_shutdown: Verdict | None = None
        # `handlers` sets `has_read` at the run's first read. Only later reads can end a turn.
        self.has_read = self._is_in_backlog = self._is_throttled = False
        self._time_used = self._turn_began = 0.0
        self.deadline = self._run_deadline = self._timer_at = NO_DEADLINE

    def start(self, generator: Probe, max_duration: float) -> None:
        self._generator = generator
        if max_duration < NO_DEADLINE:
            self._run_deadline = self.deadline = self.reactor.clock() + max_duration
        self._resume_generator(generator.send, None)

    def take_over(
        self, generator: Probe, connection: RingConnection, started: float, max_duration: float
    ) -> None:
        """Continue an `ExchangeRun`, the fast path that has opened the socket and submitted the request to
        io_uring without a generator.

        The generator is advanced past these operations. The caller must then at once call either
        `connection.on_completion` or `expire`, because no timer is set here.
        """
        opening = next(generator)
        assert isinstance(opening, (Connect, OpenDatagram))
        self._generator = generator
        self.connection = connection
        self.target = opening.target
        self.opening = opening
        self._run_deadline = started + max_duration
        self.deadline = started + opening.timeout
        self._waiting_for = CONNECTION
        # Also for UDP: this only waits for the ring's completion, and raises its error.
        self._operation = connection.finish_connect
        if type(opening) is OpenDatagram:
            next(generator)  # skip the Send, which the ring has performed
            self._waiting_for = REPLY
            self.datagram_target = opening.target
            self.sent_at = started

    def abort(self) -> None:
        """End without a verdict."""
        generator = self._generator
        self._release()
        if generator is not None:
            self._close(generator)

    def endpoints(self) -> tuple[Endpoint | None, SockAddr]:
        """Return the target of the last connection and the local address, which is () without a socket."""
        return self.target, () if self.connection is None else self.connection.local_address()

    # The generator.

    def _resume_generator(self, resume: Callable[[Any], Any], value: Any) -> None:
        """Resume the generator with `value`, and perform its operations until one is pending."""
        generator = self._generator
        assert generator is not None
        while value is not PENDING:
            try:
                operation = resume(value)
                handler = HANDLERS[type(operation)]
            except StopIteration as stop:
                return self._finish(stop.value)
            except ProbeFailed as failure:
                failure.__traceback__ = None  # it refers to this frame, and would leave a cycle to collect
                return self._finish(Failed(failure.reason, failure.detail))
            except Exception as error:  # a bug in a checker must not take a server out of service
                self.context.report_bug(error)
                return self._finish(Unknown(Reason.BUG, f"{type(error).__name__}: {error}"))
            resume = generator.send
            try:
                value = handler(self, operation)
            except ProbeFailed as failure:
                resume = generator.throw
                value = failure
            except LocalProbeError as error:
                return self._fail_locally(error)
            except Exception as error:
                return self._fail_by_bug(error)
        return None

    def _fail_by_bug(self, error: Exception) -> None:
        """End the probe after any other exception, such as MemoryError, so that its check runs again."""
        self.context.report_bug(error)
        self._fail_locally(LocalProbeError(Reason.BUG, f"{type(error).__name__}: {error}"))

    def _fail_locally(self, error: LocalProbeError) -> None:
        """End the probe for an error of this host, which the generator cannot handle."""
        assert self._generator is not None
        self._close(self._generator)
        self._finish(Unknown(error.reason, error.detail))

    def _close(self, generator: Probe) -> None:
        try:
            generator.close()
        except Exception as error:
            self.context.report_bug(error)

    def _finish(self, verdict: Verdict) -> None:
        """Report the verdict.

        A TLS check with `clean_close` comes here twice:

        1. The first call stores the verdict, and makes the TLS shutdown the pending operation.
        2. The shutdown ends, fails or times out. As after any operation, the generator is resumed. It has
           ended already, so it raises at once, which leads to the second call. That call reports the stored
           verdict.
        """
        connection = self.connection
        if self._verdict_before_shutdown is not None:  # the outcome of the TLS shutdown does not matter
            verdict = self._verdict_before_shutdown
        elif type(connection) is TlsConnection and connection.clean_close:
            self._verdict_before_shutdown = verdict
            self._run_deadline = NO_DEADLINE
            self.wait_for("close_notify", CLOSE_NOTIFY_TIMEOUT, connection.shutdown)
            return self.on_progress()
        self._release()
        return self._on_finished(verdict)

    def _release(self) -> None:
        if self.connection is not None:
            self.connection.close()
        if self.task is not None:
            self.task.cancel()
        # Removing the timer now is cheaper than letting it fire later, when this object has left the CPU
        # cache.
        self.reactor.wheel.take(self)
        self._reset()

    # Events.

    def on_progress(self) -> None:
        """Repeat the pending operation, unless the run is in the backlog or throttled."""
        if self._operation is None or self._is_in_backlog or self._is_throttled:
            return
        self._turn_began = self.reactor.clock()
        if self._time_used >= SLICE_TIME:
            self._take_measured_turn()
            return
        # Most runs are short, so their turns are timed by the wall clock. Reading the CPU time would cost
        # system calls.
        self._repeat_operation()
        if self._operation is not None:
            elapsed = self.reactor.clock() - self._turn_began
            # The wall clock also counts time in which the process was preempted, so limit what one turn adds.
            self._time_used += min(elapsed, SLICE_TIME)

    def _repeat_operation(self) -> None:
        assert self._generator is not None
        assert self._operation is not None
        try:
            result = self._operation()
        except ProbeFailed as failure:
            self._operation = None
            # A failed operation on a UDP socket means that an ICMP error has arrived.
            if self.datagram_target is not None:
                self.context.icmp_limits.note_error(self.datagram_target, self.sent_at)
            self._resume_generator(self._generator.throw, failure)
        except LocalProbeError as error:
            self._fail_locally(error)
        except Exception as error:
            self._fail_by_bug(error)
        else:
            if result is not PENDING:
                self._operation = None
                self._resume_generator(self._generator.send, result)

    def on_result(self, result: Any) -> None:
        """Resume the generator with what a task returned or raised."""
        assert self._generator is not None
        self.task = None
        if isinstance(result, LocalProbeError):
            self._fail_locally(result)
        else:
            resume = self._generator.throw if isinstance(result, Exception) else self._generator.send
            self._resume_generator(resume, result)

    # Deadlines.

    def wait_for(self, awaited: str, timeout: float, operation: Callable[[], Any] | None = None) -> Any:
        """Wait for `operation`, or for the task if there is none, and return PENDING.

        A negative `timeout` (REMAINING) keeps the deadline of the previous operation.
        """
        self._waiting_for = awaited
        self._operation = operation
        if timeout >= 0.0:
            self.limit_time(timeout)
        if self.deadline == NO_DEADLINE:
            raise LocalProbeError(Reason.BUG, "an operation without a time limit")
        # An earlier timer is not moved: most probes end before it, and otherwise `expire` sets the next
        # timer.
        if self.deadline < self._timer_at:
            self._set_timer()
        return PENDING

    def limit_time(self, seconds: float) -> None:
        deadline = self.reactor.clock() + seconds
        self.deadline = deadline if deadline < self._run_deadline else self._run_deadline

    def postpone(self, seconds: float) -> None:
        """Extend the time limits by the `seconds` for which this node has made the run wait."""
        self.deadline += seconds
        self._run_deadline += seconds

    def _set_timer(self) -> None:
        self._timer_at = self.deadline
        self.reactor.wheel.put(self, self.deadline)

    def expire(self, now: float) -> None:
        """Handle the run's only timer, which ends either a throttled pause or the wait for an operation.

        The deadline may have been moved since the timer was set. The run then goes on with a new timer.
        """
        self._timer_at = NO_DEADLINE
        if self._is_throttled:
            self._set_throttled(False)
            self._end_pause()

        # Two kinds of wait can get more time at their deadline.
        failure_type = ProbeFailed
        if now >= self.deadline:
            if self._waiting_for is CONNECTION:
                self._extend_for_reply()
            elif self._waiting_for is FIRST_DATAGRAM:  # the reply to a datagram that may still await ARP
                self._extend_for_neighbour()
                assert self.datagram_target is not None
                # Silence proves nothing if the host may have held back its ICMP error, due to a rate limit.
                is_conclusive = self.context.icmp_limits.note_silence(self.datagram_target, self.sent_at)
                if not is_conclusive:
                    failure_type = InconclusiveTimeout

        if now < self.deadline:
            # `_end_pause` may have set a timer already, or throttled the run again.
            if self.deadline < self._timer_at and not self._is_throttled:
                self._set_timer()
            return
        if self._waiting_for is CONNECTION and self._may_be_dropped_locally():
            self._fail_locally(LocalProbeError(Reason.LOCAL_ERROR, CONNTRACK_FULL))
            return

        assert self._generator is not None
        self._operation = None
        if self.task is not None:
            self.task.cancel()
            self.task = None
        self._resume_generator(
            self._generator.throw, failure_type(Reason.TIMEOUT, f"no {self._waiting_for} in time")
        )

    def _may_be_dropped_locally(self) -> bool:
        """Return whether this host's conntrack may have dropped the SYN that has timed out."""
        # A half-open check is exempt: if its raw SYN is dropped, sendto(2) fails at once.
        if not isinstance(self.opening, Connect):
            return False
        _, local = self.endpoints()
        return OWN_DROPS.may_explain_timeout(self.opening, local)

    def _extend_for_reply(self) -> None:
        """At the timeout of the connect, extend the deadline if the connection is in fact open.

        io_uring reports nothing until the reply arrives, so the run may already be waiting for the reply. The
        reply gets a full timeout of its own, counted from the end of the connect. With a timeout of 5 s and a
        connect that took 2 s, the deadline moves from 5 s to 7 s, but never beyond `_run_deadline`.
        """
        connection = self.connection
        if not isinstance(connection, Connection):
            return
        seconds = connection.time_to_connect()
        if seconds is not None:
            self._waiting_for = REPLY
            self.deadline = min(self.deadline + seconds, self._run_deadline)

    def _extend_for_neighbour(self) -> None:
        """Wait longer if the datagram has not left this host, because ARP or neighbour discovery is
        pending."""
        self._waiting_for = REPLY
        if isinstance(self.connection, Connection) and self.connection.has_queued_bytes():
            self.limit_time(NEIGHBOUR_TIMEOUT)

    # Turns: the backlog and throttling.

    def _take_measured_turn(self) -> None:
        """Take a turn, add its CPU time to `_time_used`, and throttle a long run.

        With a FREE_TIME of 100 ms and a SLICE_TIME of 5 ms, the run pauses when it has used 105 ms. The count
        then returns to 100 ms, so the next pause comes after 5 ms more.
        """
        long_runs = self.reactor.long_runs
        began = long_runs.cpu_clock()
        self._repeat_operation()
        if self._operation is None:
            return
        # WAKEUP_COST estimates the event loop's own work for this turn.
        self._time_used += long_runs.cpu_clock() - began + WAKEUP_COST
        excess = self._time_used - FREE_TIME
        if excess >= SLICE_TIME:
            self._time_used = FREE_TIME
            self._set_throttled(True)
            self._paused_at = self.reactor.clock()
            self._timer_at = long_runs.next_turn(excess, self._paused_at)
            self.reactor.wheel.put(self, self._timer_at)

    def yield_if_turn_over(self) -> bool:
        """Return whether the turn is over.

        If so, the run is also put into the backlog, and the caller must return PENDING. The pending operation
        is repeated after the other events.
        """
        now = self.reactor.clock()
        if now - self._turn_began < TURN_TIME:
            return False
        self._is_in_backlog = True
        self._paused_at = now
        self.reactor.backlog.append(self._leave_backlog)
        return True

    def _leave_backlog(self) -> None:
        if self._is_in_backlog:
            self._is_in_backlog = False
            self._end_pause()

    def _end_pause(self) -> None:
        self.postpone(self.reactor.clock() - self._paused_at)
        self.on_progress()

    def _set_throttled(self, is_throttled: bool) -> None:
        assert self.connection is not None
        self._is_throttled = is_throttled
        self._is_in_backlog = False
        self.connection.set_muted(is_throttled)
