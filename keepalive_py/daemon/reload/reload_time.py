"""reload_time_file: a file that says when to reload. keepalived.conf(5).

The file has `HH:MM:SS`, `YY-MM-DD HH:MM:SS` or `YYYY-MM-DD HH:MM:SS`, with a `Z` for UTC. Without a date, the
next such time of day counts. After the reload the file is deleted, unless `reload_repeat` is set and there is
no date: then the time counts every day.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.problem import Problem
from keepalive_py.sources.files import content_of
from keepalive_py.system import disk, log
from keepalive_py.system.conditions import Condition

POLL_INTERVAL: Final = 5.0  # seconds
FORMAT: Final = re.compile(r"(?:(\d{2}|\d{4})-(\d{1,2})-(\d{1,2})\s+)?(\d{1,2}):(\d{2}):(\d{2})\s*(Z?)")
MAX_TIME_LENGTH: Final = 64  # bytes
MAX_FILE_BYTES: Final = 4096


@dataclass(frozen=True, slots=True)
class ReloadTime:
    """The time of a reload. `at` is Unix time, and `dated` says whether the file named a day."""

    at: float
    dated: bool


def parse(text: str, now: float) -> ReloadTime | None:
    """Return the time that `text` names; None if it names none, or one in the past."""
    match = FORMAT.fullmatch(text.strip())
    if match is None:
        return None
    year, month, day, hour, minute, second, utc = match.groups()
    try:
        today = datetime.fromtimestamp(now, UTC if utc else None)
        moment = today.replace(hour=int(hour), minute=int(minute), second=int(second), microsecond=0)
        if year is not None:
            full_year = int(year) + (2000 if len(year) == 2 else 0)
            moment = moment.replace(year=full_year, month=int(month), day=int(day))
        elif moment.timestamp() <= now:
            moment += timedelta(days=1)
    except (ValueError, OverflowError):
        return None
    at = moment.timestamp()
    return ReloadTime(at, year is not None) if at > now else None


class ReloadTimeFile(Component):
    """Polls the file, and calls `reload` when its time has come."""

    name: ClassVar[str] = "reload_time_file"

    def __init__(self, reload: Callable[[], None], clock: Callable[[], float] = time.time) -> None:
        self.due: ReloadTime | None = None
        self._reload = reload
        self._clock = clock
        self._path: str | None = None
        self._repeat = False
        self._error = ""  # why the file names no time
        self._read_version: tuple[int, int] | None = None  # inode and time of change of what was read
        self._polled_at: float | None = None
        self._condition = Condition()

    async def configure(self, config: Config) -> None:
        settings = config.global_defs
        self.set_file(settings.reload_time_file, repeat=settings.reload_repeat)
        if self._path is None:
            await self._condition.end()
        else:
            remedy = "write a future time to it, or remove it"
            failure = Problem("reload_time_unusable", "no reload is scheduled", self._path, remedy=remedy)
            # `keep` polls in a task until `end`, and shows the returned problems to the operator. Without
            # `waits`, the first poll runs in that task too.
            await self._condition.keep(
                lambda: self._poll_for_problems(failure), failure, every=POLL_INTERVAL, waits=False
            )

    def set_file(self, path: str | None, *, repeat: bool) -> None:
        if path != self._path:
            self._read_version = self.due = self._polled_at = None
        self._path = path
        self._repeat = repeat

    async def _poll_for_problems(self, failure: Problem) -> list[Problem]:
        """Poll once, and return `failure` with its evidence if the file names no usable time."""
        self.poll()
        return [replace(failure, evidence=self._error)] if self._error else []

    def poll(self) -> None:
        """Read the file if it changed, and reload if its time has come."""
        if self._path is None:
            return
        with contextlib.suppress(disk.DiskStalled):  # the time that was read last still counts
            self._read(self._path)
        self._polled_at = self._clock()
        if self.due is not None and self.due.at <= self._clock():
            dated = self.due.dated
            self.due = None
            if self._repeat and not dated:
                self._read_version = None  # read it again: the same time tomorrow
            else:
                disk.start(self._path, partial(os.unlink, self._path)).wait()  # an error is ignored
            self._reload()

    def _read(self, path: str) -> None:
        """Set `due` and `_error` from the file, if it has changed.

        `disk.call` waits for a thread that does the work, and raises DiskStalled, an OSError, if that hangs.
        """
        try:
            status = disk.call(path, partial(os.stat, path))
            version = (status.st_ino, status.st_mtime_ns)
            if self._read_version == version:
                return
            content = disk.call(path, partial(content_of, path, MAX_FILE_BYTES))
            text = content[:MAX_TIME_LENGTH].decode("ascii", "replace")
        except disk.DiskStalled:
            raise
        except OSError as error:
            self._read_version = self.due = None
            # A missing file only means that no reload is scheduled. A missing directory is reported as an
            # error.
            has_directory = partial(os.path.isdir, os.path.dirname(path) or ".")
            is_unused = isinstance(error, FileNotFoundError) and disk.call(path, has_directory)
            self._error = "" if is_unused else str(error.strerror)
            return
        self._read_version = version
        self._error = ""
        self.due = parse(text, self._reference_time(status.st_mtime))
        if self.due is None:
            self._error = f"Reload time {text.strip()} is not valid or has passed - ignoring"
        else:
            log.info(f"Reload scheduled for {time.ctime(self.due.at)}")

    def _reference_time(self, modified: float) -> float:
        """Return the moment after which the time in the file must lie.

        The file's time may have come between the write and this poll, and must still cause a reload. So the
        reference is the time of the write, but not earlier than the last poll. At the first poll it is the
        present, because the time in an old file may have passed long ago.
        """
        now = self._clock()
        return now if self._polled_at is None else min(now, max(modified, self._polled_at))

    async def release(self, *, keep_table: bool) -> None:
        await self._condition.end()
