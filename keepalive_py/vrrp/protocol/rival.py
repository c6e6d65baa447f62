"""The signs of a second master. An election ends with the first of them, so only a series counts. Pure."""

from __future__ import annotations

from typing import Final

from keepalive_py.vrrp.protocol.states import NEVER

MIN_DURATION: Final = 3.0  # s from the first sign to the last, and at least two advert intervals


class Rival:
    """`is_heard`: its adverts arrive. Otherwise only its gratuitous ARP does."""

    def __init__(self) -> None:
        self.is_heard = False
        self._evidence = ""
        self._since, self._until = NEVER, -NEVER

    def note(self, evidence: str, now: float, interval: float, lasts: float, *, is_heard: bool) -> None:
        """Take a sign. `lasts`: the time within which a rival would give the next one."""
        is_in_series = now < self._until
        if is_in_series and self.is_heard and not is_heard:
            return  # adverts tell sooner when it is over
        if not is_in_series or is_heard != self.is_heard:
            self._since = now
        self._until, self.is_heard = now + lasts, is_heard
        self._evidence = evidence if now - self._since >= max(MIN_DURATION, 2 * interval) else ""

    def evidence(self, now: float) -> str:
        """Return what shows that there is a second master, or ""."""
        return self._evidence if now < self._until else ""
