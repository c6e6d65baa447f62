"""`Port` connects the pure state machine of one virtual router with the event loop.

It has the router's timer, its reader and writer of adverts, and what the status shows about them. (It is not
a TCP or UDP port.)

The router has two times. At `deadline` a master sends its next advert, and a backup takes over. `wake_at` is
the same, or earlier if a master has gratuitous ARP to send before.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.system import clocks, log
from keepalive_py.vrrp.adverts.sockets import Endpoint, Sender
from keepalive_py.vrrp.adverts.transport import AdvertWriter
from keepalive_py.vrrp.event_loop import MovableTimer, VrrpLoop
from keepalive_py.vrrp.protocol.checks import AdvertReader
from keepalive_py.vrrp.protocol.router import Host, VirtualRouter
from keepalive_py.vrrp.protocol.settings import RouterSettings
from keepalive_py.vrrp.protocol.states import RouterState

__all__ = ["Port"]

RETRY_INTERVAL: Final = 1.0  # s after an exception
# What `Port.master_timeout` adds to the advert intervals that a backup waits for its master.
EXTRA_INTERVALS: Final = 2  # one covers the backup's skew time, and one is a margin
EXTRA_SECONDS: Final = 1  # a further margin, which does not shrink with the interval


class Port:
    """One virtual router at run time.

    `read_adverts` is called before a timer is handled, with the state and the seconds by which the timer is
    late, so that the router does not overlook an advert that waits in the socket.
    `reset_timers` calls `reset_timer` of all ports.

    Most attributes are written by other classes. The comments in `__init__` say by which, and when.
    """

    def __init__(
        self,
        settings: RouterSettings,
        instance: VrrpInstance,
        host: Host,
        read_adverts: Callable[[RouterState, float], None],
        reset_timers: Callable[[], None],
    ) -> None:
        self.router = VirtualRouter(settings, host)
        self.instance = instance
        self.reader = AdvertReader(settings)  # `configure` replaces it when the settings change

        # `AdvertExchange` sets these when it opens the sockets. The first three are None while the interface
        # or the source address is missing.
        self.writer: AdvertWriter | None = None
        self.endpoint: Endpoint | None = None
        self.sender: Sender | None = None
        self.socket_problem = ""  # why the sockets cannot be opened

        # `AdvertExchange` sets these when it sends an advert.
        self.sequence = 0  # of the last sent advert
        self.send_errors: list[str] = []  # of the last sent advert

        # `AdvertExchange` sets these when it receives an advert.
        self.last_advert: object = None  # the last accepted one, to recognise its repetitions by identity
        self.heard_until = -math.inf  # in FAULT or INIT: until when the last advert proves a master
        self.has_heard_master = False  # it has ever done so in FAULT or INIT, where adverts are not counted
        self.foreign_advert: dict[str, Any] = {}  # the last advert with our VRID but none of our addresses
        self.refused: dict[str, Any] = {}  # the last advert that was refused
        self.refused_monotonic = 0.0  # when that advert came
        self.last_error = ""  # the kind of that refusal

        # `RouterHost` sets these at each change of state. After a restart, `saved` restores them and
        # `sequence`.
        self.changed_at = clocks.now()
        self.changed_monotonic = clocks.monotonic()
        self.reason = ""

        # `Speaker` sets these whenever it evaluates the router's trackers and faults.
        self.failed_trackers: Mapping[str, str] = {}
        # Since when the router has been able to receive adverts in its present state. Only silence after this
        # time shows that no other node is master. `Speaker` sets infinity while the router cannot receive,
        # and replaces that with the current time once it can. See also `restart_listening`.
        self.listens_since = math.inf

        self._attempts: dict[str, log.attempt] = {}  # by step; see `attempt`
        self._read_adverts = read_adverts
        self._reset_timers = reset_timers
        self._timer: asyncio.TimerHandle | MovableTimer | None = None
        self._loop = asyncio.get_running_loop()

    def configure(self, settings: RouterSettings, instance: VrrpInstance) -> None:
        self.instance = instance
        if self.router.settings != settings:
            before = self.reader
            self.reader = AdvertReader(settings)
            # Keep the last received sequence numbers, which protect against replays.
            self.reader.sequence = before.sequence
            self.reader.sequences = before.sequences
            self.writer = None  # `AdvertExchange` creates one with the new settings
        self.router.configure(settings, self._loop.time())
        self.schedule()

    @property
    def is_started(self) -> bool:
        return self.router.state is not RouterState.INIT

    def master_timeout(self, interval: float = 0.0) -> float:
        """Return a generous time within which another node, if there is one, would advertise or take over.

        `interval` is the advert interval of that node, if it is known. With the defaults, 3 missed adverts at
        intervals of 1 s, the result is (3 + 2) * 1 s + 1 s.
        """
        intervals = self.router.settings.down_timer_adverts + EXTRA_INTERVALS
        # `offer_step` is at least this router's own advert interval, and at least any skew time.
        longest_interval = max(interval, self.router.offer_step)
        return intervals * longest_interval + EXTRA_SECONDS

    def depends_on(self, interface: str) -> bool:
        """Tell whether a change of this interface can matter to the router.

        For a router with a configured source address or a virtual link, every interface counts.
        """
        settings = self.router.settings
        instance = self.instance
        return (
            interface == (settings.interface or instance.vrf)
            or (settings.source or instance.virtual_mac or instance.ipvlan) is not None
            or any(tracked.name == interface for tracked in settings.trackers if tracked.kind == "interface")
        )

    def schedule(self) -> None:
        """Make sure that the timer fires no later than the router needs.

        A timer that is set to an earlier time stays. A backup's deadline moves with every advert, and an
        occasional early firing is cheaper than a new timer each time.
        """
        wake_at = self.router.wake_at
        timer = self._timer
        if timer is not None and timer.when() <= wake_at and not timer.cancelled():
            return
        self.reset_timer()

    def reset_timer(self) -> None:
        """Set the timer to the exact time."""
        wake_at = self.router.wake_at
        if self._timer is not None:
            self._timer.cancel()
        if wake_at == math.inf:
            self._timer = None
        elif self.router.state is RouterState.BACKUP and isinstance(self._loop, VrrpLoop):
            # Only a backup's deadline moves with every advert, so only a backup gains from a timer that is
            # cheap to move. Such a timer is kept by the selector of `VrrpLoop`, which other loops lack.
            self._timer = MovableTimer(self._loop, wake_at, self._on_timer)
        else:
            self._timer = self._loop.call_at(wake_at, self._on_timer)

    def postpone_timer(self) -> None:
        """Move a backup's timer to its new deadline, if it is a `MovableTimer`. Others fire early."""
        if type(self._timer) is MovableTimer:
            self._timer.move(self.router.deadline)

    def stop(self) -> None:
        self.router.stop()
        for attempt in self._attempts.values():
            attempt.end()
        if self._timer is not None:
            self._timer.cancel()

    def _on_timer(self) -> None:
        self._timer = None
        now = self._loop.time()
        if now < self.router.wake_at:
            # The timer is early, because adverts have moved the deadline. The same is true of the other
            # backups, so all timers are reset now. Otherwise each of them would wake the process.
            self._reset_timers()
            return
        with self.attempt("timer"):
            self._read_adverts(self.router.state, now - self.router.wake_at)
            self.router.on_timer(now)
            self.schedule()
            return
        # Reached only if `attempt` has caught an exception.
        self._timer = self._timer or self._loop.call_later(RETRY_INTERVAL, self._on_timer)

    def restart_listening(self) -> None:
        """Forget the master that was heard. Set `listens_since` to now, unless the router cannot receive."""
        # `max` keeps infinity, which means "cannot receive". Only `Speaker` replaces that value.
        self.listens_since = max(self.listens_since, self._loop.time())
        self.heard_until = -math.inf

    def attempt(self, step: str) -> log.attempt:
        """Return a context manager that catches the exception of a step, so that the next steps still run.

        The exception is reported as a problem until the same step succeeds, or the router ends.
        """
        if step not in self._attempts:
            self._attempts[step] = log.attempt(f"the {step} of vrrp_instance {self.instance.name}", self)
        return self._attempts[step]
