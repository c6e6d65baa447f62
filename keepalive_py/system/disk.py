"""The one way in which a running daemon touches files outside /proc, /sys and /dev.

A disk can stop answering without an error, and a system call on it cannot be cancelled. So work on a file or
directory is a `Job`, which runs in a thread of that path, after the earlier jobs of that path. The caller
waits for a limited time and goes on. A job that takes STALL_TIME is the problem `disk_stalled` until it ends.

    content = await disk.run(path, read)          # raises DiskStalled
    content = disk.call(path, read)               # the same, for code that cannot await
    disk.start(path, write, key="status").wait()  # goes on after the wait; the newest waiting write wins

    caller                  thread of the path           watchdog
    start: queues a job --> takes it, and runs its work  adds STEP to its age, every STEP
    wait: gives up          (the disk hangs)             at STALL_TIME: reports disk_stalled
    result: DiskStalled     the work ends                clears the problem

A path has a thread only while it has jobs, or for LINGER_TIME afterwards. Waiting times and the age of jobs
are counted in short steps instead of being read from a clock. A pause of the whole host is then a single
step, and is not mistaken for a stalled disk.

A configuration test uses this module too, so asyncio and the log are imported only where they are needed.
"""

from __future__ import annotations

import contextlib
import contextvars
import errno
import math
import os
import stat
import sys
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, cast

from keepalive_py.problem import Problem
from keepalive_py.system.threads import start_thread

if TYPE_CHECKING:
    from keepalive_py.system.conditions import Condition

__all__ = [
    "DiskStalled",
    "Job",
    "call",
    "flush",
    "is_in_event_loop",
    "is_inline",
    "run",
    "run_reader",
    "start",
    "touch",
    "using",
]

T = TypeVar("T")

STALL_TIME: Final = 3.0  # s after which a job is a problem, and no caller waits for it any longer
BRIEF_WAIT: Final = 0.5  # s of waiting in the event loop, or before an action that affects traffic
MOMENT: Final = 0.02  # s of waiting for a status file, and in the event loop while any path is slow
STEP: Final = 0.1  # s that the watchdog adds to the age of each running job at a time
# A job begins with this age, because the watchdog's next step may come at once and must not count.
INITIAL_AGE: Final = -STEP
# On a busy host, starting a thread makes the caller wait for the scheduler. So the threads that are needed
# most often *linger*: they wait for these seconds for another job. Other threads end at once, because a
# thread keeps the namespaces that it was started in, and would pass outdated ones on to a child process.
LINGER_TIME: Final = 5.0
NO_FILE: Final = ""  # the path of a job while it only computes
MAX_WAITERS: Final = 64  # coroutines in `run`; each has a thread for up to STALL_TIME

# The test kit sets this in virtual time, where the order of events must not depend on the speed of threads.
is_inline: Final = contextvars.ContextVar("is_inline", default=False)


class DiskStalled(OSError):
    """A file or directory has not answered in time. That says nothing about its content."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.ETIMEDOUT, "the disk does not answer", path)


def start(
    path: str, work: Callable[[], T], *, key: Hashable = None, queue: Hashable = None, lingers: bool = False
) -> Job[T]:
    """Queue `work` behind the earlier jobs of `path`, however long they take, and return its job.

    - `key`: if a job with this key is still waiting, `work` replaces its work, and both callers get the new
      result. That bounds the queue while the disk stalls. A caller without a key has to withdraw its job or
      wait for it.
    - `queue`: a label for a further queue of the same path, with a thread of its own. For example, a job with
      `queue="listing"` does not wait for the jobs that were started without a label.
    - `lingers`: keep the thread for LINGER_TIME. This is for a path that gets many jobs, such as a log.
    """
    queue_name = (path, queue)
    callers_queue = _current_queue()
    # A job that starts another job on its own queue would deadlock, so the inner job runs at once.
    if callers_queue is not None and callers_queue.name == queue_name:
        job = Job(callers_queue, key, path, work)
        job.execute()
        return job
    with _lock:
        needs_thread = queue_name not in _queues
        if needs_thread:
            _queues[queue_name] = _Queue(queue_name)
        path_queue = _queues[queue_name]
        if key in path_queue.waiting:
            job = path_queue.waiting.pop(key)  # the job moves to the end of the queue
            job.work = work
        else:
            job = Job(path_queue, object() if key is None else key, path, work)
        path_queue.waiting[job.key] = job
        path_queue.has_jobs.notify()
    if needs_thread and is_inline.get():
        path_queue.serve()
        return job
    if needs_thread and not _start_thread(lambda: path_queue.serve(lingers=lingers), "disk"):
        path_queue.serve()  # no thread can be created: block instead, since the disk most likely answers
    _watchdog.wake()
    return job


def call(path: str, work: Callable[[], T], *, wait: float | None = None, queue: Hashable = None) -> T:
    """Run `work` and return its result. Raises its exception, or DiskStalled after the time of `Job.wait`.

    Work that has begun by then still ends when the disk returns."""
    job = start(path, work, queue=queue)
    if not job.wait(wait):
        job.withdraw()
        raise _fail_current_job(job.blocker)
    return job.result()


async def run(path: str, work: Callable[[], T]) -> T:
    """Like `call`, while the event loop goes on."""
    job = start(path, work)
    try:
        await job.wait_async()
    finally:
        job.withdraw()
    return job.result()


async def run_reader(work: Callable[[], T]) -> T:
    """Run a long computation that reads many files, each within `using`.

    The computation has no time limit, but each file has. Raises DiskStalled for the first file that does not
    answer, even if `work` catches that error.

        def work():
            with disk.using(path):  # may take STALL_TIME
                text = Path(path).read_text()
            return parse(text)  # may take any time
    """
    reader = _Reader()
    job = start(NO_FILE, work, key=reader, queue=reader)
    await job.wait_async(math.inf)
    return job.result()


@contextlib.contextmanager
def using(path: str) -> Iterator[None]:
    """Name the file that the body of a job touches. Outside of a job, as in a command, this does nothing.

    In `run_reader` it raises DiskStalled at once if another job is already stalled on this file. Otherwise
    each retry would leave one more blocked thread behind.
    """
    job = _current_job()
    if job is None:
        yield
        return
    if isinstance(job.key, _Reader) and path in _stalled_jobs():
        raise _fail_current_job(path)
    outer_path = job.path
    job.path = path
    job.age = INITIAL_AGE
    try:
        yield
    finally:
        job.path = outer_path
        job.age = INITIAL_AGE


def touch(*paths: str | None) -> None:
    """Read one byte of each file that a library or the kernel is about to read. Call this in a job.

    If a file stalls, it then does so here, where the problem can name it. Errors are ignored, because the
    real reader will meet them too.
    """
    for path in filter(None, paths):
        with using(path), contextlib.suppress(OSError, ValueError):
            if stat.S_ISREG(os.stat(path).st_mode):  # opening a device can have effects
                with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb", 0) as file:
                    file.read(1)


def flush() -> None:
    """Before the process ends or is replaced, wait for the jobs on all disks that answer."""
    with _lock:
        # A queue runs in order, so it is enough to wait for its last job.
        last_jobs = [next(reversed(queue.waiting.values()), queue.running) for queue in _queues.values()]
    for job in last_jobs:
        if job is not None and job.path != NO_FILE:
            job.wait(STALL_TIME)


def is_in_event_loop() -> bool:
    if "asyncio" not in sys.modules:
        return False
    import asyncio

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


class Job(Generic[T]):
    """A function that runs in the thread of a path, and its result.

    `path` is the file that the job is touching now; the job itself changes it with `using`. A job with the
    path NO_FILE is only computing, so it does not age and cannot stall.
    """

    def __init__(self, queue: _Queue, key: Hashable, path: str, work: Callable[[], T]) -> None:
        self.key = key
        self.path = path
        self.work = work
        self.context = contextvars.copy_context()
        self.age = INITIAL_AGE  # s for which it has been running on `path`, at least
        self.error: BaseException | None = None
        self._queue = queue
        self._value: T | None = None
        self._done = threading.Event()

    @property
    def is_done(self) -> bool:
        return self._done.is_set()

    @property
    def is_stalled(self) -> bool:
        """Whether this job, or an earlier one that holds it up, has run for STALL_TIME."""
        return not self.is_done and self._queue.age >= STALL_TIME

    @property
    def blocker(self) -> str:
        """The path that this job waits for, in its own work or in that of an earlier job."""
        running = self._queue.running
        return self.path if running is None else running.path

    def result(self) -> T:
        """Return what the work has returned, or raise what it has raised. Raises DiskStalled until then."""
        if not self.is_done:
            raise DiskStalled(self.blocker)
        if self.error is not None:
            raise self.error
        return cast("T", self._value)

    def wait(self, seconds: float | None = None) -> bool:
        """Block until the job is done, and return whether it is.

        The limit is `seconds`. Its default is BRIEF_WAIT or MOMENT in an event loop, and STALL_TIME in other
        threads.

        The wait also ends when the age of the queue's running job reaches the limit, or STALL_TIME. With a
        limit of 0.5 s, a caller behind a job that has hung for 0.3 s waits about 0.2 s. Later callers return
        at once.
        """
        limit = _default_wait() if seconds is None else seconds
        waited = 0.0
        while waited < limit and self._queue.age < min(limit, STALL_TIME):
            step = min(STEP, limit - waited)
            if self._done.wait(step):
                return True
            waited += step
        if not self.is_done:
            self._queue.is_slow = True
        return self.is_done

    async def wait_async(self, seconds: float = STALL_TIME) -> bool:
        """Like `wait`, while the event loop goes on."""
        import asyncio  # see the module's docstring

        return self.is_done or await asyncio.get_running_loop().run_in_executor(_waiters, self.wait, seconds)

    async def result_whenever(self) -> T:
        """Return the result however late it comes. This is for a background task."""
        import asyncio

        while not self.is_done:  # noqa: ASYNC110 (a thread sets it, which knows no event loop)
            await asyncio.sleep(STEP)
        return self.result()

    def withdraw(self) -> bool:
        """Drop the job unless it has begun, and return whether it was dropped."""
        with _lock:
            is_waiting = self._queue.waiting.get(self.key) is self
            if is_waiting:
                del self._queue.waiting[self.key]
        return is_waiting

    def execute(self) -> None:
        try:
            self._value = self.context.run(self.work)
        except BaseException as error:  # the caller gets it from `result`
            self.error = self.error or error  # an error from `_fail_current_job` takes precedence
        self._done.set()


class _Reader:
    """A unique object for each job of `run_reader`.

    It gives the job a queue of its own, and as the job's key it tells `using` what kind of job this is.
    """


class _Queue:
    """The jobs of one path, which one thread runs in their order."""

    def __init__(self, name: Hashable) -> None:
        self.name = name
        self.waiting: dict[Hashable, Job[Any]] = {}
        self.running: Job[Any] | None = None
        self.is_slow = False  # a caller has given up waiting
        self.has_jobs = threading.Condition(_lock)

    @property
    def age(self) -> float:
        """The age of the running job, which holds up all waiting ones."""
        job = self.running
        return 0.0 if job is None else job.age

    def serve(self, *, lingers: bool = False) -> None:
        """Run the jobs until none is left. `start` calls this directly if it cannot create a thread."""
        outer = _current_queue()
        _thread.queue = self
        while job := self._take_next(lingers=lingers):
            job.execute()
        _thread.queue = outer

    def _take_next(self, *, lingers: bool) -> Job[Any] | None:
        with _lock:
            self.running = None
            if lingers and not self.waiting:
                self.is_slow = False
                self.has_jobs.wait(LINGER_TIME)
            if self.waiting:
                self.running = self.waiting.pop(next(iter(self.waiting)))
            else:
                del _queues[self.name]
            return self.running


class _Watchdog:
    """A thread that counts the age of the running jobs, and reports the stalled ones as problems.

    It runs only while there are jobs or problems, and takes no action on traffic.
    """

    def __init__(self) -> None:
        self._is_running = False
        self._conditions: dict[str, Condition] = {}  # each holds the problem of one stalled path
        self._has_jobs = threading.Condition(_lock)

    def wake(self) -> None:
        with _lock:
            self._has_jobs.notify()
            was_running = self._is_running
            self._is_running = True
        if not was_running and not _start_thread(self._watch, "disk watchdog"):
            self._is_running = False

    def _watch(self) -> None:
        try:
            while self._has_work():
                time.sleep(STEP)
                self._tick()
        except BaseException:  # such as MemoryError; the next job starts another thread
            self._is_running = False
            raise

    def _has_work(self) -> bool:
        with _lock:
            self._is_running = self._has_jobs.wait_for(self._is_needed, LINGER_TIME)
            return self._is_running

    def _is_needed(self) -> bool:
        return bool(self._conditions) or any(queue.running or queue.waiting for queue in _queues.values())

    def _tick(self) -> None:
        """Age the running jobs by one step, and begin or end the problems of stalled paths."""
        for job in _running_jobs():
            if job.path != NO_FILE:
                job.age += STEP
        stalled = _stalled_jobs()
        for path in stalled.keys() - self._conditions.keys():
            # The job's context selects the problem registry: the test kit has several daemons in a process.
            stalled[path].context.copy().run(self._report, path)
        for path in self._conditions.keys() - stalled.keys():
            self._conditions[path].clear()
            del self._conditions[path]

    def _report(self, path: str) -> None:
        from keepalive_py.system.conditions import Condition

        what = "the disk does not answer, so this path is not read or written"
        remedy = "fix the disk or its mount; balancing goes on, and waiting writes follow"
        self._conditions[path] = Condition()
        self._conditions[path].report(Problem("disk_stalled", what, path, remedy=remedy))


_lock = threading.RLock()
_queues: dict[Hashable, _Queue] = {}  # by path and label; only those that a thread serves now
_thread = threading.local()  # its attribute `queue` is the queue that this thread serves
_watchdog = _Watchdog()
_waiters = ThreadPoolExecutor(MAX_WAITERS, "disk waiter")


def _default_wait() -> float:
    """Return the seconds for which the calling thread may block on a job."""
    if not is_in_event_loop():
        return STALL_TIME
    # The paths of one disk stall together. Once one is slow, wait only a MOMENT for any other, so that the
    # waits do not add up in the event loop. `is_slow` alone proves little: a caller may have given up after a
    # MOMENT, or on an earlier job. So the running job must be old too.
    with _lock:
        is_any_slow = any(queue.is_slow and queue.age >= BRIEF_WAIT / 2 for queue in _queues.values())
    return MOMENT if is_any_slow else BRIEF_WAIT


def _current_queue() -> _Queue | None:
    return getattr(_thread, "queue", None)


def _current_job() -> Job[Any] | None:
    queue = _current_queue()
    return None if queue is None else queue.running


def _fail_current_job(path: str) -> DiskStalled:
    """Return DiskStalled for a path. If the caller is itself the work of a job, fail that job with it too.

    The job's work may catch the error like any OSError, and go on without the file. Its result would be
    incomplete, and must not be delivered.
    """
    error = DiskStalled(path)
    job = _current_job()
    if job is not None:
        job.error = error
    return error


def _running_jobs() -> list[Job[Any]]:
    with _lock:
        return [queue.running for queue in _queues.values() if queue.running is not None]


def _stalled_jobs() -> dict[str, Job[Any]]:
    return {job.path: job for job in _running_jobs() if job.age >= STALL_TIME}


def _start_thread(target: Callable[[], None], name: str) -> bool:
    try:
        start_thread(target, name)
    except (OSError, MemoryError):
        return False
    return True


def _forget_threads() -> None:
    """Begin anew in a forked child, which has none of the threads."""
    global _lock, _watchdog, _waiters
    _lock = threading.RLock()
    _queues.clear()
    _watchdog = _Watchdog()
    _waiters = ThreadPoolExecutor(MAX_WAITERS, "disk waiter")


os.register_at_fork(after_in_child=_forget_threads)
