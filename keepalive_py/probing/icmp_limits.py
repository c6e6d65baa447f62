"""Whether a host could have reported a closed UDP port, and turns for the probes of one that could not.

Linux sends each peer six ICMP errors at once, and then one a second (icmp_ratelimit in icmp(7)). When our own
probes have used them up, a closed port is as silent as an open one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from keepalive_py.net import Address, Endpoint
from keepalive_py.probing.reactor import NOT_SCHEDULED, Reactor

__all__ = ["IcmpLimits"]

REFILL_TIME: Final = 1.05  # s after an error, until the host can send the next
MIN_ERRORS, WINDOW = 4, 7.0  # a host at its limit sends more errors within so many seconds
MAX_ERRORS: Final = 1024  # remembered for a host
PACED_TIME: Final = 60.0  # s after a silence in doubt
TURN_TIME: Final = 0.02  # s for the error of one probe to arrive before the next is sent
MAX_PAUSE: Final = 3.0  # s; other kinds of checks may use each new error up


class Turn:
    """A probe that waits to send."""

    def __init__(self, queue: dict[Turn, None], send: Callable[[], None]) -> None:
        self.send = send
        self._queue = queue
        queue[self] = None

    def cancel(self) -> None:
        self._queue.pop(self, None)


class Host:
    """`errors` has the times at which the probes were sent that got one."""

    def __init__(self, reactor: Reactor) -> None:
        self.errors: deque[float] = deque(maxlen=MAX_ERRORS)
        self.closed_ports: set[int] = set()
        self.paced_until = 0.0
        self.slot = NOT_SCHEDULED
        self._reactor = reactor
        self._queues: tuple[dict[Turn, None], ...] = ({}, {})  # ports that were closed go last
        self._paused_at = 0.0

    def is_exhausted(self, moment: float) -> bool:
        recent = [each for each in self.errors if moment - WINDOW < each <= moment]
        return len(recent) >= MIN_ERRORS and moment - max(recent) < REFILL_TIME

    def queue(self, port: int, send: Callable[[], None]) -> Turn | None:
        if self.slot == NOT_SCHEDULED:
            if (now := self._reactor.clock()) >= self.paced_until:
                return None
            self._paused_at = now
            self._reactor.wheel.put(self, now)
        return Turn(self._queues[port in self.closed_ports], send)

    def expire(self, now: float) -> None:
        if not any(self._queues):
            return
        self._reactor.wheel.put(self, now + TURN_TIME)
        if not self.is_exhausted(now):
            self._paused_at = now
        elif now - self._paused_at < MAX_PAUSE:
            return
        turn = next(iter(self._queues[0] or self._queues[1]))
        turn.cancel()
        turn.send()


class IcmpLimits:
    """Knows only the hosts that have lately sent an error."""

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._hosts: dict[Address, Host] = {}  # in the order of their last errors

    def note_error(self, target: Endpoint, sent_at: float) -> None:
        if target.address.is_loopback:  # it has no limit
            return
        known = self._hosts.pop(target.address, None)
        host = self._hosts[target.address] = known or Host(self._reactor)
        host.errors.append(sent_at)
        host.closed_ports.add(target.port)
        oldest = next(iter(self._hosts))
        if sent_at - self._hosts[oldest].errors[-1] > PACED_TIME:
            del self._hosts[oldest]

    def note_silence(self, target: Endpoint, sent_at: float) -> bool:
        """Return whether it shows an open port. If not, the probes of this host take turns from now on."""
        if (host := self._hosts.get(target.address)) is None:
            return True
        if host.is_exhausted(sent_at):
            host.paced_until = self._reactor.clock() + PACED_TIME
            return False
        host.closed_ports.discard(target.port)
        return True

    def queue(self, target: Endpoint, send: Callable[[], None]) -> Turn | None:
        """Call `send` when the host can report an error again. Return None instead if there is no need."""
        host = self._hosts.get(target.address)
        return None if host is None else host.queue(target.port, send)
