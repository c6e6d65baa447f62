"""How a command waits. The test kit lets the commands that it runs wait in virtual time."""

from __future__ import annotations

import socket
import time
from contextvars import ContextVar
from typing import Final

__all__ = ["Waiter", "before_read", "monotonic", "sleep", "waiter"]


class Waiter:
    """Waits in real time."""

    def monotonic(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def before_read(self, channel: socket.socket) -> None:
        """Do nothing: the read itself waits, until the timeout of the socket."""


_REAL_TIME: Final = Waiter()
waiter: Final[ContextVar[Waiter]] = ContextVar("waiter", default=_REAL_TIME)


def monotonic() -> float:
    return waiter.get().monotonic()


def sleep(seconds: float) -> None:
    waiter.get().sleep(seconds)


def before_read(channel: socket.socket) -> None:
    waiter.get().before_read(channel)
