"""The event loop of the VRRP process: cheap when nothing changes, and watched without messages.

After a second of sleep, one turn of asyncio costs twice as much as the advert that ended the sleep. So an
advert that only repeats the last one is handled inside the wait, and moves the timer of its backup there.

Before it sleeps, the loop moves a timer of the kernel behind the end of the sleep (timerfd_create(2)). The
main process waits for that timer, and so wakes only if this process hangs.
"""

from __future__ import annotations

import asyncio
import ctypes
import math
import os
import select
import selectors
import struct
import time
from collections.abc import Callable
from typing import Final

from keepalive_py.system import log

__all__ = ["MovableTimer", "VrrpLoop", "open_alarm"]

MAX_SLEEP: Final = 4.0  # s
MIN_GRACE, MAX_GRACE = 0.5, 3.0  # s from the end of a sleep to the alarm; a long sleep has twice its length
TIMES: Final = struct.Struct("4l")  # struct itimerspec: the interval, then the first expiry
TFD_TIMER_ABSTIME: Final = 1
LIBC: Final = ctypes.CDLL(None, use_errno=True)

Shortcut = Callable[[], bool]  # reads from a descriptor; True: the loop has nothing to do because of it


def open_alarm() -> int:
    """Return the descriptor of a timer that does not run yet. Raises OSError."""
    descriptor: int = LIBC.timerfd_create(time.CLOCK_MONOTONIC, os.O_CLOEXEC | os.O_NONBLOCK)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class _Selector(selectors.EpollSelector):
    def __init__(self) -> None:
        super().__init__()
        self.shortcuts: dict[int, Shortcut] = {}
        self.deadlines: dict[MovableTimer, float] = {}
        self.alarm: int | None = None
        self._alarm_at = 0.0
        self._epoll = select.epoll.fromfd(os.dup(self.fileno()))

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        now = time.monotonic()
        end = math.inf if timeout is None else now + timeout
        events = None
        while now < (wake_at := min(end, *self.deadlines.values(), now + MAX_SLEEP)):
            if wake_at + MIN_GRACE > self._alarm_at:
                self._set_alarm(wake_at + max(MAX_GRACE, 2 * (wake_at - now)))
            events = self._epoll.poll(wake_at - now, 2)
            try:
                if events and (len(events) > 1 or not self.shortcuts.get(events[0][0], bool)()):
                    break
            except Exception as error:  # the boundary: asyncio guards only its own callbacks
                log.internal_error("the event loop", error)
                break
            now = time.monotonic()
        if self.deadlines and min(self.deadlines.values()) <= now:
            for timer in [timer for timer, when in self.deadlines.items() if when <= now]:
                timer.become_due()
        return [] if events == [] else super().select(0)

    def _set_alarm(self, when: float) -> None:
        self._alarm_at = when
        if self.alarm is not None:
            times = TIMES.pack(int(MAX_GRACE), 0, int(when), int(when % 1 * 1e9))
            LIBC.timerfd_settime(self.alarm, TFD_TIMER_ABSTIME, times, None)

    def close(self) -> None:
        self._epoll.close()
        super().close()


class VrrpLoop(asyncio.SelectorEventLoop):
    """`shortcuts` are called in place of the readers of their descriptors while the loop is idle."""

    def __init__(self) -> None:
        self._waits = _Selector()
        self.shortcuts, self.deadlines = self._waits.shortcuts, self._waits.deadlines
        super().__init__(self._waits)

    def use_alarm(self, descriptor: int) -> None:
        """Keep the timer of `open_alarm` from expiring for as long as this loop runs."""
        os.set_inheritable(descriptor, False)
        self._waits.alarm = descriptor


class MovableTimer:
    """Like the result of `call_at`, but a shortcut can move it. asyncio gets it only when it is due."""

    def __init__(self, loop: VrrpLoop, when: float, callback: Callable[[], None]) -> None:
        self._loop, self._deadlines, self._callback = loop, loop.deadlines, callback
        self._handle: asyncio.TimerHandle | None = None
        self._deadlines[self] = when

    def move(self, when: float) -> None:
        if self in self._deadlines:
            self._deadlines[self] = when

    def become_due(self) -> None:
        self._handle = self._loop.call_at(self._deadlines.pop(self), self._callback)

    def when(self) -> float:
        return self._deadlines.get(self, math.inf) if self._handle is None else self._handle.when()

    def cancel(self) -> None:
        self._deadlines.pop(self, None)
        if self._handle is not None:
            self._handle.cancel()

    def cancelled(self) -> bool:
        return self not in self._deadlines if self._handle is None else self._handle.cancelled()
