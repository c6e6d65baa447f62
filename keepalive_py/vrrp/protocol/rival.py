"""Detect a second master that persists. Pure.

A sign of a second master is its advert or its gratuitous ARP. A single sign is normal in an election, which
ends with it, so only a series of signs counts.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.vrrp.protocol.states import NEVER

MIN_DURATION: Final = 3.0  # s from the first sign to the last, and at least two advert intervals


class Rival:
    """The series of signs of a second master. `is_heard`: its adverts arrive, and not only its gratuitous
    ARP.
    """

    def __init__(self) -> None:
        self.is_heard = False
        self._evidence = ""
        self._since = NEVER  # when the series began
        self._until = -NEVER  # when it ends without a further sign

    def note(self, evidence: str, now: float, interval: float, lasts: float, *, is_heard: bool) -> None:
        """Record a sign. `interval` is our advert interval, `lasts` the time within which the next sign is
        due.
        """
        is_in_series = now < self._until
        if is_in_series and self.is_heard and not is_heard:
            return  # adverts tell sooner when it is over
        if not is_in_series or is_heard != self.is_heard:
            self._since = now
        self._until = now + lasts
        self.is_heard = is_heard
        self._evidence = evidence if now - self._since >= max(MIN_DURATION, 2 * interval) else ""

    def evidence(self, now: float) -> str:
        """Return what shows that there is a second master, or ""."""
        return self._evidence if now < self._until else ""
