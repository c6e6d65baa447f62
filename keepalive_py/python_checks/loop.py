"""The event loop of a worker. It knows which check each callback belongs to.

The tasks and timers of a run inherit CURRENT. With it the loop names the check that blocks, crashes or leaks,
and gives the connections of any asyncio library the source of their check (`bindto`, `bind_if`, `fwmark`).
"""

from __future__ import annotations

import asyncio
import os
import resource
import selectors
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextvars import Context, ContextVar
from typing import Any, Final, TypeVarTuple

from keepalive_py.checkers.operations import ANYWHERE
from keepalive_py.dataclasses import dataclass
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.probing.sockets import set_source
from keepalive_py.python_checks.messages import MAX_RUNNING, Request

__all__ = ["CURRENT", "MIN_STALL", "Running", "WorkerLoop"]

MIN_STALL: Final = 0.25  # s without a look at the sockets
MAX_MEMORY: Final = 512  # MB more than after the imports
MAX_DESCRIPTORS: Final = 4 * MAX_RUNNING
MAX_THREADS: Final = MAX_RUNNING + 100

Ts = TypeVarTuple("Ts")


@dataclass(slots=True)
class Running:
    """A run. `busy`: the seconds of its callbacks; `longest`: those of the longest one."""

    request: Request
    busy: float = 0.0
    longest: float = 0.0
    local_error: LocalProbeError | None = None


CURRENT: Final[ContextVar[Running | None]] = ContextVar("run", default=None)


class Resource:
    """Charges each new peak of a resource to the check that has caused it, less `free` for each callback."""

    def __init__(self, text: str, measure: Callable[[], float], limit: float, free: int = 0) -> None:
        self.text = text
        self._measure = measure
        self._first = self._peak = measure()
        self._limit = limit
        self._free = free
        self._charges: Counter[int] = Counter()

    def is_exhausted_by(self, key: int) -> bool:
        if (now := self._measure()) <= self._peak:
            return False
        self._charges[key] += round(now - self._peak) - self._free
        self._peak = now
        return now - self._first > self._limit

    def find_culprit(self) -> int:
        """Return the key of the check that has taken most of it, or 0."""
        key, charge = self._charges.most_common(1)[0]
        return key if charge > self._limit / 2 else 0


def _peak_kilobytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def _first_free_descriptor() -> float:
    try:
        os.close(descriptor := os.dup(0))
    except OSError:
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return descriptor


class StallClock(selectors.EpollSelector):
    """Adds up the long times in which the loop could not look at its sockets."""

    _total = 0.0
    _woken_at = 0.0

    def stalled(self) -> float:
        busy = time.monotonic() - self._woken_at if self._woken_at else 0.0
        return self._total + (busy if busy >= MIN_STALL else 0.0)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._total, began = self.stalled(), time.monotonic()
        ready = super().select(timeout)
        # A process that was stopped wakes late.
        self._woken_at = time.monotonic() if timeout is None else min(time.monotonic(), began + timeout)
        return ready


class WorkerLoop(asyncio.SelectorEventLoop):
    """`marks` are those of `messages.MARKS`."""

    def __init__(self) -> None:
        self.clock = StallClock()
        self.marks: Any = [0, 0]
        self._resources: tuple[Resource, ...] = ()
        self._on_exhausted: Callable[[int, str], None] = lambda key, text: None
        super().__init__(self.clock)

    def watch_resources(self, on_exhausted: Callable[[int, str], None]) -> None:
        """Call `on_exhausted` once, with the key of the leaking check or 0, and with what has leaked."""
        descriptors = min(MAX_DESCRIPTORS, resource.getrlimit(resource.RLIMIT_NOFILE)[0] * 3 // 4)
        self._on_exhausted = on_exhausted
        self._resources = (
            Resource(f"{MAX_MEMORY} MB of memory", _peak_kilobytes, MAX_MEMORY << 10),
            Resource(f"{descriptors} descriptors", _first_free_descriptor, descriptors, free=1),
            Resource(f"{MAX_THREADS} threads", threading.active_count, MAX_THREADS),
        )

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        return super().call_soon(self._execute, callback, args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return super().call_at(when, self._execute, callback, args, context=context)

    def _execute(self, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        if (running := CURRENT.get()) is None:
            callback(*args)
            return
        self.marks[0], began = running.request.key, time.monotonic()
        try:
            callback(*args)
        except (SystemExit, KeyboardInterrupt):  # in a task of the function; the mark names it
            os._exit(1)
        finally:
            self.marks[0], seconds = 0, time.monotonic() - began
            running.busy += seconds
            running.longest = max(running.longest, seconds)
            self._charge(running.request.key)

    def _charge(self, key: int) -> None:
        for each in self._resources:
            if each.is_exhausted_by(key):
                self._resources = ()
                self._on_exhausted(each.find_culprit(), each.text)
                return

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        running = CURRENT.get()
        if running and (run := running.request.run).source != ANYWHERE and address[0] == run.address:
            try:
                set_source(sock, run.source)
            except LocalProbeError as error:
                running.local_error = error  # the function may catch it
                raise
        await super().sock_connect(sock, address)

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Resolve `sni_name` to the server: the client libraries have one argument for both."""
        running = CURRENT.get()
        if running and (tls := running.request.run.function.tls) and host == tls.server_name:
            return socket.getaddrinfo(running.request.run.address, port, **options)
        return await super().getaddrinfo(host, port, **options)
