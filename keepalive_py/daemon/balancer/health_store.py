"""Health kept over a restart: written to the state directory when it changes, read at the start.

One second after a change (`mark_dirty`) the changed virtual servers are encoded, and the whole file is
written in a thread. While changes go on, the interval grows with the duration of a write. Without changes the
file is written every minute, so that its age tells how long ago its daemon was alive.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from keepalive_py.daemon.balancer.statistics import DaemonStatistics
from keepalive_py.health.saved_state import Due, SavedState, encode_service
from keepalive_py.health.service_state import ServiceState
from keepalive_py.kernel.address_ownership import boot_id
from keepalive_py.system import clocks, log
from keepalive_py.system.pacing import FOLLOW_UP, Pace
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json
from keepalive_py.system.switch_interval import TimeSlice
from keepalive_py.system.tasks import start_task

__all__ = ["HealthStore"]

FILE: Final = Format("health.json", 1, marker="version")
ENCODER: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False)
MAX_AGE: Final = 900.0  # seconds; older health says little about the servers now
WRITE_DELAY: Final = 1.0  # seconds from a change to the write
MAX_DUTY_CYCLE: Final = 0.1  # of the time that writing may take
# Seconds by which `mark_confirmed` delays a write, for each virtual server of the node.
CONFIRMATION_DELAY: Final = 0.01
MAX_WRITE_INTERVAL: Final = 60.0  # seconds


class HealthFile(NamedTuple):
    """The parsed content of FILE."""

    age: float  # seconds
    health: SavedState
    statistics: Mapping[str, Any]


class HealthStore:
    """Saves the health of `services`, and the statistics. Without a state directory it does nothing.

    `clock` is the clock of the checks, and `next_run` returns when a check is due on it. Call `load`, then
    `start`, and finally `close`. Between the last two, either `_timer` waits for a write or `_task` makes it.
    """

    def __init__(
        self,
        directory: StateDirectory,
        services: Callable[[], Sequence[ServiceState]],
        clock: Callable[[], float],
        next_run: Due,
        statistics: DaemonStatistics,
    ) -> None:
        self.directory = directory
        self.writes = 0  # the successful ones: `directory.write` returns a bool
        self.has_booted = False  # whether the host has booted since the last save; `load` sets it
        self._services = services
        self._clock = clock
        self._next_run = next_run
        self._statistics = statistics
        self._dirty: set[ServiceState] = set()
        self._encoded: dict[ServiceState, bytes] = {}  # the cached JSON of each service
        self._running = False
        # Its `pause` is WRITE_DELAY, or longer if writing would exceed MAX_DUTY_CYCLE or FOLLOW_UP, the
        # budget of processor time that several jobs share.
        self._pace = Pace(FOLLOW_UP, share=MAX_DUTY_CYCLE, interval=WRITE_DELAY)
        self._delay = MAX_WRITE_INTERVAL  # the shortest delay that `mark_dirty` got since the last write
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def load(self) -> SavedState:
        """Return the health that the last daemon saved, if it is recent, and add its statistics to ours."""
        now = self._clock()
        wall = clocks.now()
        nothing = SavedState((), now, wall)
        content = self.directory.load(FILE, lambda document: _parse(document, now, wall))
        if content is None:
            return nothing
        age, saved, statistics = content
        self._statistics.add(statistics)
        self.has_booted = saved.has_booted
        if age < 0:
            log.info(f"Health not restored: the age of {FILE.name} is unknown, since the clock was set back")
            return nothing
        if age > MAX_AGE:
            log.info(f"Health not restored: {FILE.name} is {age:.0f} s old, more than {MAX_AGE:.0f} s")
            return nothing
        return saved

    def start(self) -> None:
        if self.directory:  # false if it has no path
            self._running = True
            self.mark_dirty(self._services())

    def mark_dirty(self, services: Iterable[ServiceState], delay: float = 0.0) -> None:
        """Save these services after `delay` seconds, or after the pause between writes if that is longer."""
        if self._running:
            self._dirty.update(services)
            self._delay = min(self._delay, delay)
            self._schedule(max(self._pace.pause, self._delay))

    def mark_confirmed(self, services: Iterable[ServiceState]) -> None:
        """Save services in which a check that began as up has passed for the first time.

        Such a result changes no pool, so it can wait: 10 s on a node with 1,000 services. Without the delay,
        the first round of checks on a large node would encode each pool again for each of its servers.
        """
        self.mark_dirty(services, CONFIRMATION_DELAY * len(self._services()))

    def forget_removed(self) -> None:
        """Let go of the services that a reload has removed. On a busy node the next write is far away."""
        present = set(self._services())
        self._dirty &= present
        if self._task is None or self._task.done():  # a write that has begun must stay complete
            self._keep_encoded(present)

    def _keep_encoded(self, present: set[ServiceState]) -> None:
        self._encoded = {service: text for service, text in self._encoded.items() if service in present}

    def _schedule(self, delay: float) -> None:
        """Write after `delay` seconds, unless a write is due earlier or in progress."""
        loop = asyncio.get_running_loop()
        if self._task is not None and not self._task.done():
            return
        if self._timer is not None:
            if self._timer.when() <= loop.time() + delay:
                return
            self._timer.cancel()
        self._timer = loop.call_later(delay, self._start_write)

    def _start_write(self) -> None:
        self._timer = None
        self._task = start_task(self._write_and_measure(), "health store")
        self._task.add_done_callback(self._on_written)

    async def _write_and_measure(self) -> None:
        began = time.monotonic()
        with log.guard("the health store"):
            await self.write()
        self._pace.after(time.monotonic() - began)

    def _on_written(self, _task: asyncio.Task[None]) -> None:
        if self._running:
            self.forget_removed()  # a reload may have come during the write
            self._schedule(max(self._pace.pause, self._delay) if self._dirty else MAX_WRITE_INTERVAL)

    async def write(self) -> None:
        await self._encode_dirty()
        header = {
            "written": round(clocks.now(), 3),
            "boot_id": boot_id(),
            "written_monotonic": clocks.monotonic(),
            "statistics": self._statistics.as_json(),
        }
        # The services are encoded already, so they are spliced in before the header's closing brace.
        start = f'{FILE.encode(header)[:-1]}, "services": [\n'.encode()
        parts = list(self._encoded.values()) or [b""]
        parts[0] = start + parts[0]
        parts[-1] += b"\n]}\n"
        # The content can have 20 MB. The brackets were added to the first and last part, so that this join is
        # the only full copy.
        content = b",\n".join(parts)
        self.writes += await asyncio.to_thread(self.directory.write, FILE.name, content)

    async def _encode_dirty(self) -> None:
        """Encode the changed services, and forget those that were removed."""
        dirty = self._dirty
        self._dirty = set()
        self._delay = MAX_WRITE_INTERVAL
        services = self._services()
        time_slice = TimeSlice()
        now = self._clock()
        wall = clocks.now()
        changed = [service for service in services if service in dirty]
        for service in changed:
            self._encoded[service] = ENCODER.encode(
                encode_service(service, now, wall, self._next_run)
            ).encode()
            # If other tasks have run in between, the times are stale.
            if await time_slice.checkpoint():
                now = self._clock()
                wall = clocks.now()
        # A removed service leaves a stale entry in the cache.
        if len(self._encoded) != len(services):
            self._keep_encoded(set(services))

    async def close(self) -> None:
        """Save everything once more, for the next process."""
        if not self._running:
            return
        self._running = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._task is not None:
            await self._task
        self._dirty.update(self._services())
        await self.write()


def _parse(document: Json, now: float, wall: float) -> HealthFile:
    """Parse the file. `now` is on the clock of the checks, and `wall` is Unix time. Raises ValueError."""
    written = document.get("written")
    services = document.get("services")
    statistics = document.get("statistics")
    if not isinstance(written, int | float) or not isinstance(services, list):
        raise ValueError("incomplete")
    age = wall - written
    monotonic = document.get("written_monotonic")
    if isinstance(monotonic, float) and boot_id() and document.get("boot_id") == boot_id():
        age = clocks.monotonic() - monotonic  # the time of day may have stepped since then
    saved_boot = document.get("boot_id")
    has_booted = bool(saved_boot and boot_id()) and saved_boot != boot_id()
    # `written + age` is the present time on the clock that the last daemon used, so its saved times stay
    # valid.
    saved = SavedState(services, now, written + age, has_booted=has_booted)
    return HealthFile(age, saved, statistics if isinstance(statistics, dict) else {})
