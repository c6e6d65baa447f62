"""Detect a second master that persists. Pure.

A *sign* of a second master is its advert or its gratuitous ARP. A single sign is normal during an election,
and the election resolves it. So only a series of signs that lasts for MIN_DURATION counts.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.vrrp.protocol.states import NEVER

MIN_DURATION: Final = 3.0  # s from the first sign to the last, and at least two advert intervals


class Rival:
    """The present series of signs of a second master.

    `is_heard` is true if the signs are adverts, and false if only its gratuitous ARP arrives.
    """

    def __init__(self) -> None:
        self.is_heard = False
        self._evidence = ""
        self._since = NEVER  # when the series began
        self._until = -NEVER  # when it ends without a further sign

    def note(self, evidence: str, now: float, interval: float, lasts: float, *, is_heard: bool) -> None:
        """Record a sign, which `evidence` describes.

        `interval` is our advert interval. The series ends unless another sign follows within `lasts` seconds.
        """
        is_in_series = now < self._until
        if is_in_series and self.is_heard and not is_heard:
            # Ignore ARP while adverts arrive: its longer `lasts` would delay noticing the end of the series.
            return
        if not is_in_series or is_heard != self.is_heard:
            self._since = now
        self._until = now + lasts
        self.is_heard = is_heard
        self._evidence = evidence if now - self._since >= max(MIN_DURATION, 2 * interval) else ""

    def evidence(self, now: float) -> str:
        """Return what shows that there is a second master, or ""."""
        return self._evidence if now < self._until else ""
