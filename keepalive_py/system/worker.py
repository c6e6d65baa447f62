"""Parts of the daemon in processes of their own, for work that must not wait for the main event loop.

The main process starts a `WorkerProcess` with the name of a module. That module calls `run_worker` with a
function that gets the `Channel` to the main process. Both sides exchange messages: frozen dataclasses and
other plain values. A worker that ends or hangs is replaced; `on_start` then sends the new one what
it needs. When the main process ends, the channel closes, and the worker has to end by itself.

A worker sends its log lines through the main process, so that the log has one order and one destination. It
sends its problems (see `conditions`) there too; they are removed from the status when the worker ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import enum
import io
import os
import pickle
import signal
import socket
import struct
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from logging import DEBUG
from typing import Any, Final, cast

import structlog
from structlog.typing import EventDict

from keepalive_py.problem import Problem
from keepalive_py.system import disk, forked, identity, log, registry
from keepalive_py.system.conditions import Condition, evidence_of, next_pause
from keepalive_py.system.identity import SENDER
from keepalive_py.system.signals import JSON_SIGNALS
from keepalive_py.system.subprocesses import Process, start_python
from keepalive_py.system.tasks import start_loop, start_task

__all__ = ["Channel", "WorkerProcess", "run_worker"]

LENGTH: Final = struct.Struct("!I")
MAX_MESSAGE: Final = 1 << 28  # bytes
STOP_TIMEOUT: Final = 5.0  # s for an ordered end after the channel was closed
STABLE_TIME: Final = 10.0  # s after which a worker counts as started well
TICK: Final = 1.0  # s between two looks at a worker's silence
HUNG_TIME: Final = 6.0  # s of silence after which a worker is replaced
START_TIME: Final = 60.0  # s; the same for a worker that has never answered
REPORT_TIME: Final = 600.0  # s for which the replacement of a worker is a problem
# What `_Unpickler` accepts besides dataclasses, named tuples and enumerations.
VALUE_MODULES: Final = frozenset({"ipaddress"})
BUILTIN_VALUES: Final = frozenset({"set", "frozenset", "complex", "bytearray", "range", "slice", "getattr"})

OnMessage = Callable[[Any], None]


@dataclass(frozen=True, slots=True)
class LogRecord:
    """A log line of a worker."""

    level: str
    text: str
    fields: Mapping[str, object]


@dataclass(frozen=True, slots=True)
class HeldProblems:
    """All present problems of a worker."""

    problems: tuple[Problem, ...]


class _Unpickler(pickle.Unpickler):
    """An unpickler that accepts only plain values.

    A worker may parse packets from other hosts. Even if it is compromised, it must not be able to make the
    main process call an arbitrary function.
    """

    def find_class(self, module: str, name: str) -> Any:
        # An import runs code, so only our own modules of the daemon may be imported here.
        is_ours = module.startswith("keepalive_py.") and "__main__" not in module
        if not (is_ours or module in VALUE_MODULES or module in sys.modules):
            raise pickle.UnpicklingError(f"{module}.{name} is not a value")
        loaded = super().find_class(module, name)
        if module == "builtins" and name in BUILTIN_VALUES:
            return _get_member if name == "getattr" else loaded
        if isinstance(loaded, type) and (
            module in VALUE_MODULES
            or dataclasses.is_dataclass(loaded)
            or issubclass(loaded, enum.Enum)
            or (is_ours and issubclass(loaded, tuple))
        ):
            return loaded
        raise pickle.UnpicklingError(f"{module}.{name} is not a value")


def _get_member(kind: type[enum.Enum], name: str) -> enum.Enum:
    """Replace `getattr`, by which Python 3.11 pickles members of an enumeration."""
    return kind[name]


def _dumps(message: object) -> bytes:
    return pickle.dumps(message, protocol=5)


def _loads(content: bytes) -> Any:
    return _Unpickler(io.BytesIO(content)).load()


def encode(message: object, dumps: Callable[[object], bytes] = _dumps) -> bytes:
    content = dumps(message)
    return LENGTH.pack(len(content)) + content


class Channel(asyncio.Protocol):
    """One end of the connection between the main process and a worker.

    Each message is preceded by its length. The owner may replace `dumps` and `loads`, which serialise the
    messages; the default is pickle.
    """

    def __init__(self, on_message: OnMessage, on_close: Callable[[], None]) -> None:
        self.dumps: Callable[[object], bytes] = _dumps
        self.loads: Callable[[bytes], Any] = _loads
        self.on_message = on_message
        self.on_close = on_close
        self._received = bytearray()
        self._transport: asyncio.Transport | None = None
        self._closed = asyncio.Event()

    async def open(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        await asyncio.get_running_loop().create_connection(lambda: self, sock=connection)

    def send(self, message: object) -> None:
        """Queue a message. It is dropped if the channel is closed."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(encode(message, self.dumps))

    def close(self) -> None:
        """Close after all queued messages are sent."""
        if self._transport is not None:
            self._transport.close()

    async def detach(self) -> socket.socket | None:
        """Close the channel, but keep its socket open and return it. Return None if it is closed already."""
        if self._transport is None or self._transport.is_closing():
            return None
        connection: socket.socket = self._transport.get_extra_info("socket").dup()
        self.close()
        await self.wait_closed()
        return connection

    async def wait_closed(self) -> None:
        await self._closed.wait()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports are no subclasses

    def data_received(self, data: bytes) -> None:
        self._received += data
        while len(self._received) >= LENGTH.size:
            (length,) = LENGTH.unpack_from(self._received)
            end = LENGTH.size + length
            if length > MAX_MESSAGE:
                log.internal_error("a worker's channel", ValueError(f"message of {length} bytes"))
                self.close()
                return
            if len(self._received) < end:
                return
            content = bytes(self._received[LENGTH.size : end])
            del self._received[:end]
            with log.guard("a message between processes"):
                self.on_message(self.loads(content))

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._closed.set()
        self.on_close()


class WorkerProcess:
    """A worker, as the main process sees it. `title` names it in the log.

    The owner calls `start`, and in the end `stop` or `detach`. In between, a worker that ends is restarted
    with a back-off, and `on_start` is called for each new process.

        start -> running -> the channel closes -> `_start_again` reaps it -> `_start_later` waits -> start
          `-> it cannot be spawned ----------------------------------------^

    The first restart is immediate, and so is one after a process that has lasted for STABLE_TIME.

    After `watch`, a worker that stays silent for `max_silence` is killed, and so replaced. Each tick calls
    `on_tick`, which sends the owner's heartbeat, and returns whether a message is due. If none is, the ticks
    end until the next `watch`. Silence is counted in ticks, so that a pause of the whole host is only one.
    """

    def __init__(self, title: str, module: str, on_message: OnMessage, on_start: Callable[[], None]) -> None:
        self.title = title
        self.module = module
        self.on_message = on_message
        self.on_start = on_start
        self.on_tick: Callable[[], bool] = lambda: False
        self.tick = TICK
        self.silence = 0.0  # s since the last message
        self.max_silence = START_TIME  # until the owner calls `note_started`
        self.hang_kind = "process_failing"  # of the problem after a hang
        self.restarts = 0
        self.is_stopping = False
        self.descriptors: tuple[int, ...] = ()  # that the process inherits
        self.words: Sequence[str] = ()  # a command line that the process shows as its own
        self.loads: Callable[[bytes], Any] = _loads  # reads its messages
        self._channel: Channel | None = None
        self._process: Process | forked.Forked | None = None
        self._started_at = 0.0
        self._delay = 0.0  # s before the next restart
        self._registry = registry.current()  # has the problems that the daemon's status shows
        self._condition = Condition()  # the problem that this worker does not start, or keeps ending
        self._replacement = Condition()  # the problem that it has ended or hung, and was replaced
        self._is_killed = False  # by us, so the reason has been reported
        self._timer: asyncio.TimerHandle | None = None
        self._restart: asyncio.Task[None] | None = None
        self._closed = asyncio.Event()

    async def start(self) -> None:
        """Start the process and call `on_start`. If that fails, report it and try again later."""
        try:
            await self._spawn()
        except Exception as error:  # also MemoryError
            if not isinstance(error, OSError):
                log.traceback_of(self.title, error)
            reason = getattr(error, "strerror", None) or evidence_of(error)
            self._report(
                "the process cannot be started", reason, f"Cannot start {self.title}: {reason}; retrying"
            )
            if self._channel is None:
                self._restart = start_task(self._start_later(), self.title)
            else:  # `on_start` has failed, so the process has no settings; killing it causes a restart
                self.kill()
        else:
            # The problem of earlier failures ends only when this process has lasted for STABLE_TIME.
            for problem in self._condition.problems:
                self._condition.report(problem, lasts=STABLE_TIME)

    def _report(self, what: str, evidence: str, text: str) -> None:
        remedy = "the daemon starts it again by itself; the log may name the cause"
        problem = Problem("process_failing", what, self.title, evidence, remedy)
        self._condition.report(problem, text, kind="worker", is_error=True)

    def _create(self) -> tuple[Process | forked.Forked, socket.socket]:
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                return start_python(self.module, theirs.fileno(), *self.descriptors, words=self.words), ours
            except BaseException:
                ours.close()
                raise

    async def _spawn(self) -> None:
        # Prefer a process that was forked for this module at the start, because it shares memory with ours.
        self._process, ours = forked.take(self.module, self.descriptors) or self._create()
        self._started_at = time.monotonic()
        self._is_killed = False
        self.silence = 0.0
        self.max_silence = START_TIME
        self._closed.clear()
        channel = Channel(self._receive, self._on_close)
        channel.loads = self.loads
        try:
            await channel.open(ours)
        except Exception:
            ours.close()
            self.kill()
            raise
        self._channel = channel
        self.on_start()

    @property
    def pid(self) -> int | None:
        return None if self._process is None else self._process.pid

    def send(self, message: object) -> None:
        """Send a message. It is lost if the worker is being restarted: `on_start` has to send the state."""
        if self._channel is not None:
            self._channel.send(message)

    @property
    def is_connected(self) -> bool:
        return self._channel is not None

    def kill(self) -> None:
        """End the worker. It is started again."""
        if self._process is not None:
            self._is_killed = True
            self._process.kill()

    def note_started(self) -> None:
        """Expect prompt answers from now on."""
        self.max_silence = HUNG_TIME

    @property
    def is_watched(self) -> bool:
        return self._timer is not None

    def watch(self) -> None:
        """Count the worker's silence for as long as `on_tick` returns true."""
        if self._timer is None and not self.is_stopping:
            self._timer = asyncio.get_running_loop().call_later(self.tick, self._tick)

    def _tick(self) -> None:
        self._timer = None
        if self.is_stopping or not self.on_tick():
            return
        self.watch()
        self.silence += self.tick
        if self.silence >= self.max_silence and self.is_connected and not self._is_killed:
            self.on_hang()

    def on_hang(self) -> None:
        text = f"The process of {self.title} has not answered for {self.max_silence:g} s: replacing it"
        self._report_replacement(self.hang_kind, "the process hung and was replaced", "", text)
        self.kill()

    def _report_replacement(self, kind: str, what: str, evidence: str, text: str) -> None:
        problem = Problem(kind, what, self.title, evidence, "look for the cause in the log")
        self._replacement.forget()  # so that each replacement is logged
        self._replacement.report(problem, text, lasts=REPORT_TIME, kind="worker", is_error=True)

    async def wait_for(self, event: asyncio.Event) -> bool:
        """Wait for what an answer sets, but give up if the worker hangs or ends. Return whether it is set."""
        for _ in range(round(self.max_silence / self.tick)):
            if event.is_set() or not self.is_connected:
                break
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(event.wait(), self.tick)
        return event.is_set()

    async def detach(self) -> socket.socket | None:
        """Leave the worker running, and return the connection to it."""
        self.is_stopping = True
        return None if self._channel is None else await self._channel.detach()

    async def stop(self) -> None:
        """Wait until the worker has ended. The owner first asks it to stop by a message of its own."""
        self.is_stopping = True
        if self._restart is not None:
            self._restart.cancel()
        self._condition.forget()
        self._replacement.forget()
        if self._process is None:
            return
        try:
            async with asyncio.timeout(STOP_TIMEOUT):
                await self._closed.wait()
        except TimeoutError:
            log.event(f"{self.title} did not stop within {STOP_TIMEOUT:g} s: killing it")
            self._process.kill()
        if self._channel is not None:
            self._channel.close()
        await asyncio.to_thread(self._process.wait)

    def _receive(self, message: object) -> None:
        if isinstance(message, LogRecord):
            # `words` is set only while we imitate keepalived, whose syslog tags name the sending process.
            fields = {**message.fields, SENDER: (self.title, self.pid)} if self.words else message.fields
            getattr(log.logger, message.level, log.logger.info)(message.text, **fields)
            if fields.get("problem") == "internal_error":
                self._registry.note_error(self.title, evidence="")  # shown as a problem for a while
        elif isinstance(message, HeldProblems):
            self._registry.hold(self, message.problems)  # replaces this worker's earlier problems
        else:
            self.silence = 0.0
            self.on_message(message)

    def _on_close(self) -> None:
        self._channel = None
        self._registry.hold(self, ())
        self._closed.set()
        if not self.is_stopping:
            self._restart = start_loop(self._start_again, self.title)  # repeated only if it raises

    async def _start_again(self) -> None:
        assert self._process is not None
        if time.monotonic() - self._started_at > STABLE_TIME:
            self._delay = 0.0
        self._process.kill()  # the channel is closed: it cannot do its work any more
        status = await asyncio.to_thread(self._process.wait)
        reason = signal.strsignal(-status) if status < 0 else f"exit status {status}"
        again = f"in {self._delay:g} s" if self._delay else "now"
        text = f"{self.title} ended ({reason}): starting it again {again}"
        if self._delay:
            self._report("the process ends again and again", str(reason), text)
        elif self._is_killed:
            log.event(text, kind="worker", is_error=True)
        else:
            self._report_replacement(
                "process_failing", "the process ended and was replaced", str(reason), text
            )
        await self._start_later()

    async def _start_later(self) -> None:
        await asyncio.sleep(self._delay)
        self._delay = next_pause(self._delay)
        self.restarts += 1
        await self.start()


IGNORED_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
# SIGRTMAX - 1 dumps as SIGUSR2 does, and then clears VRRP's counters.
DUMP_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2, *JSON_SIGNALS, signal.SIGRTMAX - 1)
Serve = Callable[[Channel, asyncio.Queue[Any]], Awaitable[None]]


def run_worker(serve: Serve, loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None) -> int:
    """Run the worker's side: the last argument of the command line is the descriptor of the channel.

    `serve` gets the channel and the queue of received messages; None is the last, when the main process
    closes the channel or has ended.

    Signals are ignored. A terminal and systemd send SIGINT and SIGTERM to all processes, but the main process
    decides the order in which they end. The other signals are requests to the main process, which a script
    may send to a worker by mistake.

    Further arguments are the command line to show while we imitate keepalived. The signals for dumps are then
    forwarded to the main process.
    """
    for number in (*IGNORED_SIGNALS, *range(signal.SIGRTMIN, signal.SIGRTMAX + 1)):
        signal.signal(number, signal.SIG_IGN)
    if words := sys.argv[1:-1]:
        with contextlib.suppress(OSError):
            identity.set_command_line(words)
        parent = os.getppid()

        def forward_to_parent(number: int, _frame: object) -> None:
            if os.getppid() == parent:
                os.kill(parent, number)

        for number in DUMP_SIGNALS:  # tools may send these to a child, since keepalived's children react
            signal.signal(number, forward_to_parent)
    connection = socket.socket(fileno=int(sys.argv[-1]))
    connection.set_inheritable(False)
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(_serve(serve, connection))
    disk.flush()
    return 0


class _ChannelLogger:
    """The logger behind structlog in a worker. The main process filters and renders the lines."""

    def __init__(self, channel: Channel, loop: asyncio.AbstractEventLoop) -> None:
        self._channel = channel
        self._loop = loop

    def _send(self, record: LogRecord) -> None:
        if disk.is_in_event_loop():
            self._channel.send(record)
        elif not self._loop.is_closed():  # only the thread of the loop may use its transports
            self._loop.call_soon_threadsafe(self._channel.send, record)

    debug = info = warning = error = _send


def _as_record(_logger: object, level: str, fields: EventDict) -> tuple[tuple[LogRecord], dict[str, object]]:
    """Return the positional and keyword arguments with which structlog calls `_ChannelLogger`."""
    return (LogRecord(level, str(fields.pop("event")), fields),), {}


def _pass_on_problems(channel: Channel) -> None:
    """Send the worker's problems to the main process: one message for all changes of a loop iteration."""
    loop = asyncio.get_running_loop()
    problems = registry.current()
    is_scheduled = False

    def send() -> None:
        nonlocal is_scheduled
        is_scheduled = False
        channel.send(HeldProblems(tuple(problems.held())))

    def on_change() -> None:
        nonlocal is_scheduled
        if not is_scheduled and not loop.is_closed():
            is_scheduled = True
            loop.call_soon_threadsafe(send)

    problems.forget_all()  # a forked worker has those of the main process
    problems.on_change = on_change


async def _serve(serve: Serve, connection: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(log.on_loop_exception)
    messages: asyncio.Queue[Any] = asyncio.Queue()
    channel = Channel(messages.put_nowait, lambda: messages.put_nowait(None))
    await channel.open(connection)
    structlog.configure(
        processors=[structlog.contextvars.merge_contextvars, _as_record],
        wrapper_class=structlog.make_filtering_bound_logger(DEBUG),
        logger_factory=lambda *_: _ChannelLogger(channel, loop),
    )
    _pass_on_problems(channel)
    try:
        await serve(channel, messages)
    except Exception as error:
        log.internal_error("a worker", error)
    channel.close()
    await channel.wait_closed()
