"""Watch the files of the configuration for changes.

```
inotify event or poll -> quiet period -> compare with the baseline -> changed? -> call `changed`
                              ^                                          |
                              +---- a file is missing, or still open ----+
```

`file_signatures` describes signatures. The baseline is that at the last reading or reported change.

An event only triggers a comparison with the baseline, so other files in the same directory do not count.
Polling finds the changes that have no event here: a mount, a write to a bind-mounted file by its other name,
a write by another client of NFS.

`MissingFiles` and `OpenWriters` decide whether a change has to wait.

The event loop runs only the timers. A file system can hang, so all code that touches a file runs in a thread
of `system.disk`, one job after the other (`_queue_job`). Only these jobs use the recorded signatures, and
they return to the event loop by `_in_loop`.

The library watchdog reports a file that is moved out of its directory only after 0.5 s. With files in ten
directories it adds 13 threads and 0.7 MB (`bench/watchers.py`). That is acceptable for the configuration, but
not for `track_file`, which decides a failover and so uses plain inotify.

See inotify(7), glob(7).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from watchdog import events
from watchdog.events import FileSystemEvent, FileSystemEventHandler
from watchdog.observers import Observer
from watchdog.observers.api import BaseObserver, ObservedWatch

from keepalive_py.config.preprocess.includes import escaped
from keepalive_py.daemon.reload.file_signatures import (
    DELETED,
    DirectoryId,
    Signature,
    changed_since,
    directories_to_watch,
    matching_directories,
    read_directory_id,
    read_identity,
    read_signature,
)
from keepalive_py.daemon.reload.watch_delays import MissingFiles, OpenWriters
from keepalive_py.sources.paths import absolute_path
from keepalive_py.system import disk, log

SETTLE_TIME = 0.5  # seconds without an event before the files are looked at
MAX_SETTLE_TIME = 5.0  # seconds after which they are looked at although it is not quiet
POLL = 4.0  # seconds between comparisons without an event
# The events "opened" and "closed after reading" are left out: every program that starts causes them in /etc.
WATCHED_EVENTS: list[type[FileSystemEvent]] = [
    events.DirCreatedEvent,
    events.DirDeletedEvent,
    events.DirModifiedEvent,
    events.DirMovedEvent,
    events.FileClosedEvent,
    events.FileCreatedEvent,
    events.FileDeletedEvent,
    events.FileModifiedEvent,
    events.FileMovedEvent,
    events.FileAttribEvent,
    events.EventsLostEvent,
]


class _WatchedDirectory(NamedTuple):
    directory_id: DirectoryId
    watch: ObservedWatch | None  # None if it cannot be watched


class FileWatch:
    """A watch that calls `changed` in the event loop.

    For each reading of the configuration, call `mark` before it, `configure` after it, and `on_applied` if
    the configuration then runs. The first reading needs no `mark`.

    `trouble` gets a message when a reload is delayed, and when something cannot be watched and is only
    polled.
    """

    def __init__(
        self,
        changed: Callable[[], None],
        trouble: Callable[[str], None],
        *,
        quiet: float = SETTLE_TIME,
        poll: float = POLL,
    ) -> None:
        self._on_changed = changed
        self._warn = trouble
        self._quiet = quiet
        self._poll = poll

        # The files.
        self._patterns: tuple[str, ...] = ()
        self._baseline: Signature = {}
        self._marks: dict[str, Signature] = {}  # each pattern's files just before a reading, from `mark`

        # The watches of the directories.
        self._observer: BaseObserver | None = None  # None: the files are only polled
        self._wanted_directories: set[str] = set()  # the directories to watch, also missing ones
        self._watched: dict[str, _WatchedDirectory] = {}  # by path

        # The timing of the next comparison.
        self._loop = asyncio.get_running_loop()
        self._debounce_timer: asyncio.TimerHandle | None = None
        self._poll_timer = self._loop.call_later(poll, self._on_poll_timer)
        self._compare_deadline = 0.0  # the time by which the comparison must run, even if events continue

        # The events for the next comparison, by path: the time of a write, or None if the file was closed,
        # created, deleted or moved.
        self._write_events: dict[str, float | None] = {}
        self._comparison: disk.Job[None] | None = None
        self._is_closed = False

        self._missing = MissingFiles(self._loop.time, trouble)
        self._writers = OpenWriters(self._loop.time, trouble)
        self._start_observer()

    def _start_observer(self) -> None:
        try:
            self._observer = Observer()
            self._observer.start()
        except (OSError, RuntimeError) as error:  # no inotify instance is left, or no thread
            self._observer = None
            self._report_no_events(f"Files cannot be watched: {_error_text(error)}")

    def _report_no_events(self, why: str) -> None:
        self._warn(f"{why}; the configuration is looked at every {self._poll:g} s")

    # ------------------------------------------------------------ for the caller

    def mark(self) -> None:
        """Remember the files before they are read: changes from now on count after `configure`."""
        # Marks count only if they are taken before the caller reads the files; later ones could hide a
        # change. If the wait below gives up, `is_late` tells the unfinished job to discard its marks.
        is_late = False

        def remember() -> None:
            marked = {pattern: read_signature((pattern,)) for pattern in self._patterns}
            # Without marks, the times of the files decide.
            self._marks = {} if is_late else marked

        is_late = not self._queue_job("mark", remember).wait()

    def configure(self, patterns: Iterable[str], read: int = 0, files: Iterable[str] = ()) -> None:
        """Watch these files and glob(7) patterns. Only changes after the last `mark`, or from now on, count.

        `read` is the time when the reading began, in nanoseconds of Unix time. A file without a mark that has
        changed since then may have been read half-written. `files` are the files of that reading, so one that
        is missing now counts as a change. With `read` 0, the times of the files are not tested.
        """
        absolute = tuple(dict.fromkeys(absolute_path(pattern, quote=escaped) for pattern in patterns))
        self._queue_job("configure", partial(self._configure, absolute, read, tuple(files))).wait()

    def on_applied(self, files: Iterable[str]) -> None:
        """Note that a configuration with these files runs now. If one of them vanishes, the reload waits for
        its return. The same holds for all other watched files that existed at the reading, such as scripts.
        """
        running = set(map(absolute_path, files))

        def remember() -> None:
            present = {path for path, identity in self._baseline.items() if identity is not None}
            # A file that has vanished since the reading stays in the set, if the configuration has it.
            self._missing.running_files = present | (self._missing.running_files & running)

        self._queue_job("applied", remember)

    def close(self) -> None:
        self._is_closed = True
        if self._debounce_timer is not None:
            self._debounce_timer.cancel()
        self._poll_timer.cancel()
        if self._observer is not None:
            self._queue_job("close", partial(_stop, self._observer)).wait(disk.STALL_TIME)

    # ------------------------------------------------------------ between the threads

    def _queue_job(self, key: str, work: Callable[[], None]) -> disk.Job[None]:
        """Queue `work` as a job of `disk`. The jobs of this watch run one after the other.

        `work` replaces that of a waiting job with the same `key`. The job's `wait` blocks for a limited time,
        and returns whether the job is done.
        """

        def guarded() -> None:
            with log.guard("the watch of the configuration"):
                work()

        return disk.start("", guarded, key=key, queue=self)

    def _in_loop(self, callback: Callable[[], None]) -> None:
        def call() -> None:
            if not self._is_closed:
                callback()

        with contextlib.suppress(RuntimeError):  # the loop is closed at the end of the daemon
            self._loop.call_soon_threadsafe(call)

    def _on_watchdog_event(self, event: FileSystemEvent) -> None:
        """Schedule a comparison, from the thread of watchdog."""
        self._in_loop(partial(self._on_event, event))

    # ------------------------------------------------------------ in the event loop

    def _on_poll_timer(self) -> None:
        self._poll_timer = self._loop.call_later(self._poll, self._on_poll_timer)
        if self._debounce_timer is None:
            self._queue_job("poll", self._debounce_if_changed)

    def _on_event(self, event: FileSystemEvent) -> None:
        if not event.is_directory:
            path = os.fsdecode(event.src_path)
            if isinstance(event, events.FileModifiedEvent):
                self._record_write_event(path, self._loop.time())
            elif event.event_type in ("closed", "created", "deleted", "moved"):
                self._record_write_event(path, None)
                self._record_write_event(os.fsdecode(event.dest_path or path), None)
        self._debounce()

    def _record_write_event(self, path: str, written_at: float | None) -> None:
        # Move the path to the end of the dict. Two names may lead to one file, so the order of the events
        # counts.
        self._write_events.pop(path, None)
        self._write_events[path] = written_at

    def _debounce(self) -> None:
        """Compare after a quiet period, at most MAX_SETTLE_TIME after the first event."""
        now = self._loop.time()
        if self._debounce_timer is None:
            self._compare_deadline = now + MAX_SETTLE_TIME
        else:
            self._debounce_timer.cancel()
        self._debounce_timer = self._loop.call_at(
            min(now + self._quiet, self._compare_deadline), self._start_comparison
        )

    def _start_comparison(self) -> None:
        self._debounce_timer = None
        if self._comparison is None or self._comparison.is_done:
            write_events = self._write_events
            self._write_events = {}
            self._comparison = self._queue_job("compare", partial(self._compare, write_events))
        else:  # the previous comparison has not ended, so try again later
            self._debounce()

    # ------------------------------------------------------------ in the thread of the jobs

    def _configure(self, patterns: tuple[str, ...], read_began_at: int, files: Iterable[str]) -> None:
        self._patterns = patterns
        self._set_baseline(read_began_at, files)
        if self._marks or read_began_at:
            self._marks = {}
            self._in_loop(self._debounce)  # look for changes during the reading
        self._wanted_directories = directories_to_watch(self._patterns, self._baseline)
        self._watch_directories()

    def _set_baseline(self, read_began_at: int, files: Iterable[str]) -> None:
        """Set the baseline so that a file which has changed during the reading differs from it.

        | file | its entry |
        |---|---|
        | its pattern has a mark | the identity before the reading |
        | no mark, and unchanged since `read_began_at` | the present identity |
        | no mark, and changed since then | None, as if it had been missing |
        | it was read, and is gone | DELETED, which differs from "missing" |
        """
        self._baseline = read_signature(pattern for pattern in self._patterns if pattern not in self._marks)
        for pattern in self._patterns:
            if pattern in self._marks:
                self._baseline |= self._marks[pattern]
            elif read_began_at:
                self._baseline |= changed_since(pattern, read_began_at)
        self._baseline |= {absolute_path(path): DELETED for path in files if read_identity(path) is None}

    def _debounce_if_changed(self) -> None:
        if self._differs(read_signature(self._patterns)):
            self._in_loop(self._debounce)

    def _compare(self, write_events: dict[str, float | None]) -> None:
        """Compare the files with the baseline, and report a change unless a missing file or a writer delays
        it.

        `write_events` has the writes and closes since the last comparison.
        """
        self._writers.record(write_events)
        self._wanted_directories |= matching_directories(self._patterns)
        self._watch_directories()
        signature = read_signature(self._patterns)
        self._writers.forget_old_writes()
        if not self._differs(signature):
            self._missing.end_wait()
            return
        if self._missing.must_wait(signature):
            self._in_loop(self._debounce)
            return
        for path, identity in signature.items():
            if self._writers.is_open(path, self._baseline.get(path), identity):
                self._writers.warn_if_overdue(path)
                self._in_loop(self._debounce)
                return
        self._writers.end_wait()
        self._missing.end_wait()
        self._baseline = signature
        self._wanted_directories = directories_to_watch(self._patterns, signature)
        self._watch_directories()
        self._in_loop(self._on_changed)

    def _differs(self, signature: Signature) -> bool:
        if any(signature.get(path) != identity for path, identity in self._baseline.items()):
            return True
        return not signature.keys() <= self._baseline.keys()  # there is a new file

    def _watch_directories(self) -> None:
        """Watch the directories that exist. A directory that was replaced needs a new watch."""
        if self._observer is None:
            return
        existing = {}
        for path in self._wanted_directories:
            directory_id = read_directory_id(path)
            if directory_id is not None:
                existing[path] = directory_id
        for path, (watched_id, old_watch) in list(self._watched.items()):
            if existing.get(path) != watched_id:
                del self._watched[path]
                if old_watch is not None:
                    self._observer.unschedule(old_watch)
        for path in sorted(existing.keys() - self._watched.keys()):
            watch = None
            try:
                watch = self._observer.schedule(
                    _ChangeHandler(self._on_watchdog_event), path, event_filter=WATCHED_EVENTS
                )
                self._in_loop(self._debounce)  # for changes before the watch existed
            except (OSError, RuntimeError) as error:
                self._report_no_events(f"Unable to watch {path}: {_error_text(error)}")
            self._watched[path] = _WatchedDirectory(existing[path], watch)


class _ChangeHandler(FileSystemEventHandler):
    def __init__(self, callback: Callable[[FileSystemEvent], None]) -> None:
        self._callback = callback

    def on_any_event(self, event: FileSystemEvent) -> None:
        self._callback(event)


def _stop(observer: BaseObserver) -> None:
    observer.stop()
    observer.join(5)


def _error_text(error: OSError | RuntimeError) -> str:
    return getattr(error, "strerror", None) or str(error)
