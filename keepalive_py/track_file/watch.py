"""Watch all track_files of a configuration on an asyncio loop.

A track_file holds a number that another program writes, to steer a health check or a VRRP instance.

inotify watches the directory of the file, and that of each symbolic link on the way, so that a replaced file
or link is noticed too. For example, if /var/run links to /run, then /var/run/state depends on two *entries*:
("/var", "run") and ("/run", "state"). After an event for one of them, `read_and_watch` resolves the path
again, adds missing watches, and returns a `Reading` of the file. A file without events is polled.

`read_and_watch` runs in a thread, as a `disk.Job`, for which the loop waits only briefly. If the disk takes
longer, the file keeps its last value until `_apply_when_done` finds the job finished.

With `init_file`, a reading first creates the file. `Creation` says how: CREATE if it is missing, OVERWRITE in
any case, RETRY after a failed attempt, or DONE if there is nothing to do.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, Protocol

from keepalive_py.checkers.file import value_of
from keepalive_py.config.blocks.track_file import TrackFile
from keepalive_py.problem import Problem
from keepalive_py.sources.path_entries import DirectoryEntry
from keepalive_py.system import disk
from keepalive_py.system.conditions import Condition
from keepalive_py.track_file.inotify import GONE, OVERFLOW, Inotify, InotifyEvent
from keepalive_py.track_file.reading import Creation, Reading, read_and_watch

__all__ = ["Loop", "Report", "OnError", "Watch"]

POLL_INTERVAL: Final = 1.0  # seconds, for files without events
JOB_POLL_INTERVAL: Final = 0.05  # seconds between polls of a job that the disk holds up
MOUNTS: Final = "/proc/self/mountinfo"

Report = Callable[[str, int], None]
OnError = Callable[[str, str], None]


class Loop(Protocol):
    """The part of an asyncio loop that the watch needs."""

    def add_reader(self, fd: Any, callback: Callable[..., Any], /) -> Any: ...
    def remove_reader(self, fd: Any, /) -> Any: ...
    def call_later(self, delay: float, callback: Callable[..., Any], /) -> Any: ...


class WatchedFile:
    """A track_file. `value` is None until it was read; `entries` are the directory entries that its path
    depends on."""

    __slots__ = ("entries", "file", "is_outdated", "job", "mount_entries", "next_creation", "value")

    def __init__(self, file: TrackFile) -> None:
        self.file = file
        self.next_creation = Creation.DONE  # what the next reading has to do for `init_file`
        self.value: int | None = None
        self.entries: frozenset[DirectoryEntry] = frozenset()
        # If the file is a mount point, its directory gets no events for it. This set then has an entry for
        # the file itself, so that it gets a watch of its own. It is None until the first reading.
        self.mount_entries: frozenset[DirectoryEntry] | None = None
        self.job: disk.Job[Reading] | None = None  # a reading that the disk has delayed
        self.is_outdated = False  # something has changed since that job began


class Watch:
    """The watcher of all tracked files.

    Calls `report(name, value)` with the first number in each file and every change, and `on_error(name,
    text)` with events for the log. A file that gives no number is a problem.
    """

    def __init__(self, report: Report, on_error: OnError, *, mounts: str = MOUNTS) -> None:
        self._report = report
        self._on_error = on_error
        self._mounts = mounts
        self._files: dict[str, WatchedFile] = {}
        self._directory_watches: dict[str, int] = {}  # inotify's watch descriptors, by path
        self._inotify: Inotify | None = None
        self._loop: Loop | None = None
        self._polled: set[str] = set()
        self._timer: Any = None
        self._condition = Condition()  # shows the files without a number in the status

    def attach(self, loop: Loop) -> None:
        """Run in `loop` from now on; call it before `apply`."""
        self._loop = loop

    def apply(self, files: Mapping[str, TrackFile], *, overwrites: bool = True) -> None:
        """Watch these files and no others. Create new ones if their configuration says so, and read them.

        `init_file ... overwrite` is applied only to a path that was not tracked before, under any name: the
        content of a tracked file is live state. If `overwrites` is false, no existing file is overwritten.
        """
        tracked = {watched.file.path for watched in self._files.values()}
        for name in [name for name in self._files if name not in files]:
            del self._files[name]
            self._polled.discard(name)
        for name, file in files.items():
            watched = self._files.get(name)
            if watched is not None and watched.file == file:
                continue
            if watched is None or watched.file.path != file.path:
                watched = self._files[name] = WatchedFile(file)
                self._polled.discard(name)
            must_overwrite = overwrites and file.init_overwrite and file.path not in tracked
            watched.file = file
            watched.next_creation = Creation.OVERWRITE if must_overwrite else Creation.CREATE
            self._update(name, watched)
        # Drop the problems of files that are no longer tracked.
        self._condition.retain(f"track_file {name}" for name in files)
        self._unwatch_directories()

    def value(self, name: str) -> int | None:
        """Return the number in a file, or None if the file is not watched or has not been read yet."""
        watched = self._files.get(name)
        return None if watched is None else watched.value

    def close(self) -> None:
        self.apply({})
        if self._timer is not None:
            self._timer.cancel()
        if self._inotify is not None:
            if self._loop is not None:
                self._loop.remove_reader(self._inotify)
            self._inotify.close()
        self._inotify = self._loop = self._timer = None

    # Files.

    def _update(self, name: str, watched: WatchedFile) -> None:
        """Resolve the path, watch its directories, and read the file."""
        if watched.job is not None:
            watched.is_outdated = True
            return
        creation = watched.next_creation
        watched.next_creation = Creation.DONE
        read = partial(
            read_and_watch,
            watched.file,
            creation,
            watched.mount_entries,
            self._mounts,
            self._inotify_or_error(),
            set(self._directory_watches),
        )
        job = disk.start(watched.file.path, read)
        if job.wait():  # it has finished within the brief wait
            self._apply_reading(name, watched, creation, job.result())
        else:
            watched.job = job
            self._apply_when_done(name, watched, creation)

    def _apply_when_done(self, name: str, watched: WatchedFile, creation: Creation) -> None:
        """Apply the result of a delayed reading, or look for it again later."""
        job = watched.job
        if job is None or self._loop is None or self._files.get(name) is not watched:
            return
        if not job.is_done:
            self._loop.call_later(JOB_POLL_INTERVAL, partial(self._apply_when_done, name, watched, creation))
            return
        watched.job = None
        reading = job.result()
        self._apply_reading(name, watched, creation, reading)
        # Read again if the job may have missed a change: an update was requested while it ran, or it has
        # added watches, whose events were ignored until now.
        if watched.is_outdated or reading.watches:
            watched.is_outdated = False
            self._update(name, watched)

    def _apply_reading(self, name: str, watched: WatchedFile, creation: Creation, reading: Reading) -> None:
        """Apply a reading: record its watches, report its problem, and report a changed value."""
        path = watched.file.path
        watched.entries = reading.entries
        watched.mount_entries = reading.mount_entries
        self._directory_watches.update(reading.watches)
        if reading.creation_error:
            if creation is not Creation.RETRY:  # only the first failure is logged
                self._on_error(name, f"{path} {reading.creation_error}")
            if watched.next_creation is Creation.DONE:  # otherwise `apply` has made a new request meanwhile
                watched.next_creation = Creation.RETRY
        if reading.poll_reason:
            self._start_polling(name, reading.poll_reason)
        if reading.content is None:  # unknown, so the last value stays; a missing file gives b""
            return
        value = value_of(reading.content)
        where = f"track_file {name}"
        why = reading.content_error
        if why:
            what = f"{path} {why}: it counts as {value}"
            remedy = "write a number to the file"
            self._condition.report(
                Problem("track_file_unusable", what, where, "", remedy), f"{where}: {what}"
            )
        else:
            self._condition.clear(where)
        if value != watched.value:
            watched.value = value
            self._report(name, value)

    # Directories.

    def _inotify_or_error(self) -> Inotify | OSError:
        """Return the inotify descriptor, or else the error, which becomes the reading's `poll_reason`."""
        try:
            return self._open_inotify()
        except OSError as error:
            return error

    def _unwatch_directories(self) -> None:
        """Remove the watches of directories that no file needs."""
        needed = {directory for watched in self._files.values() for directory, _ in watched.entries}
        unused = [directory for directory in self._directory_watches if directory not in needed]
        # Two paths to the same directory share one watch, which has to stay if either is needed.
        needed_watches = {
            watch for directory, watch in self._directory_watches.items() if directory in needed
        }
        for directory in unused:
            watch = self._directory_watches.pop(directory)
            if watch not in needed_watches and self._inotify is not None:
                self._inotify.remove(watch)

    def _open_inotify(self) -> Inotify:
        if self._inotify is None:
            self._inotify = Inotify()
            if self._loop is not None:
                self._loop.add_reader(self._inotify, self.on_events)
        return self._inotify

    def on_events(self) -> None:
        """Read the files that the events of the kernel concern."""
        if self._inotify is None:
            return
        affected: dict[str, WatchedFile] = {}
        for event in self._inotify.read():
            affected |= self._affected(event)
        for name, watched in affected.items():
            if self._files.get(name) is watched:
                self._update(name, watched)
        if affected:
            self._unwatch_directories()

    def _affected(self, event: InotifyEvent) -> dict[str, WatchedFile]:
        """Return the files to read again after an event. If its directory is gone, also drop the watch."""
        if event.mask & OVERFLOW:  # events were lost, so any file may have changed
            return dict(self._files)
        directories = {path for path, watch in self._directory_watches.items() if watch == event.watch}
        gone = bool(event.mask & GONE)
        affected = {
            name: watched
            for name, watched in self._files.items()
            if _concerns(watched, directories, None if gone else event.name)
        }
        if gone:
            self._on_directory_gone(directories, event.watch, affected.values())
        return affected

    def _on_directory_gone(self, directories: set[str], watch: int, affected: Iterable[WatchedFile]) -> None:
        """Forget a directory that was deleted or moved, so that the paths are resolved again."""
        for directory in directories:
            del self._directory_watches[directory]
        for watched in affected:
            watched.entries = frozenset()
        assert self._inotify is not None
        self._inotify.remove(watch)

    # Files without events.

    def _start_polling(self, name: str, reason: str) -> None:
        if name in self._polled:
            return
        self._polled.add(name)
        self._on_error(name, f"{reason}; reading it every second")
        if self._timer is None and self._loop is not None:
            self._timer = self._loop.call_later(POLL_INTERVAL, self._read_polled)

    def _read_polled(self) -> None:
        self._timer = None
        for name in sorted(self._polled):
            self._update(name, self._files[name])
        if self._polled and self._loop is not None:
            self._timer = self._loop.call_later(POLL_INTERVAL, self._read_polled)


def _concerns(watched: WatchedFile, directories: set[str], name: str | None) -> bool:
    """Tell whether the file's path depends on the entry `name` (None: any) of one of these directories."""
    return any(
        directory in directories and (name is None or name == entry) for directory, entry in watched.entries
    )
