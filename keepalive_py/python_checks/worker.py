"""The process that runs the Python checks of one user.

It starts as the daemon's user, loads our own functions and their keys, and becomes the user of the checks.
Only then does it import their code.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import faulthandler
import mmap
import os
import pwd
import resource
import signal
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from functools import partial
from typing import Any, Final

import structlog

from keepalive_py.checkers.called.common import Function, RunsAs
from keepalive_py.health.verdict import Failed, Reason, Unknown, Verdict
from keepalive_py.probing.tls import client_context
from keepalive_py.python_checks.calling import call, describe, secrets_of, timed_out
from keepalive_py.python_checks.importing import (
    CheckFunction,
    Importer,
    SafeFilesOnly,
    describe_import_error,
    require_safe,
)
from keepalive_py.python_checks.loop import CURRENT, MAX_THREADS, MIN_STALL, Running, WorkerLoop
from keepalive_py.python_checks.messages import MARKS, Request, Setup, dumps, encode_verdict
from keepalive_py.system.atomic_write import write_setting
from keepalive_py.system.worker import IGNORED_SIGNALS, Channel, run_worker

PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
MAX_DATA_BYTES: Final = 3 << 30  # ends an allocation without end; the loop notices smaller leaks
THREAD_STACK_BYTES: Final = 1 << 20
MAX_BLOCKING: Final = 0.5  # s of one callback
MIN_STALLED_PART: Final = 0.25  # of a run, from which its failure may be due to the stall


class Worker:
    def __init__(self, channel: Channel, setup: Setup, loop: WorkerLoop) -> None:
        self._channel = channel
        self._setup = setup
        self._loop = loop
        self._importer = Importer(setup.sources)
        self._functions: dict[Function, CheckFunction] = {}
        self._secrets: set[str] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        setup = self._setup
        self._loop.marks = memoryview(mmap.mmap(setup.marks, MARKS.size)).cast("q")
        os.close(setup.marks)
        self._loop.set_exception_handler(self._on_stray_exception)
        self._loop.set_default_executor(ThreadPoolExecutor(2 * MAX_THREADS))
        _prepare_process(setup)
        self._import(is_ours=True)
        try:
            _become(setup.runs_as)
        except OSError as error:
            for index in range(len(setup.functions)):
                self._channel.send(
                    ["unusable", index, f"cannot become user {setup.runs_as}: {error.strerror}"]
                )
        else:
            if setup.runs_as.is_strict:
                sys.meta_path.insert(0, SafeFilesOnly)
            self._import(is_ours=False)
        # A change of the user clears this setting. A function that blocks would outlive a killed daemon.
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        self._loop.watch_resources(lambda key, text: self._channel.send(["exhausted", key, text]))
        self._channel.send(["ready", self._importer.sources])

    def _import(self, *, is_ours: bool) -> None:
        for index, function in enumerate(self._setup.functions):
            if function is not None and function.is_ours is is_ours:
                self._channel.send(["importing", index])
                try:
                    self._functions[function] = self._load(function)
                except BaseException as error:
                    self._channel.send(["unusable", index, describe_import_error(error)])

    def _load(self, function: Function) -> CheckFunction:
        if function.file and function.file not in self._setup.sources and self._setup.runs_as.is_strict:
            require_safe(function.file)
        loaded = self._importer.load(function)
        if (tls := function.tls) is None:
            return loaded
        client_context.cache_clear()  # a client may change its context
        context: ssl.SSLContext = client_context(self._setup.ssl_files, tls.verify, tls.ca_file)
        return partial(loaded, context=context, server_name=tls.server_name)

    def begin(self, request: Request) -> None:
        self._loop.marks[1] = request.number
        self._secrets.update(secrets_of(request.run.options))
        running, context = Running(request), Context()
        context.run(CURRENT.set, running)
        task = self._loop.create_task(self._run(running), context=context)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(self, running: Running) -> None:
        run, clock = running.request.run, self._loop.clock
        began, stalled = time.monotonic(), clock.stalled()
        verdict: Verdict = await call(self._functions[run.function], run)
        seconds, stalled = time.monotonic() - began, clock.stalled() - stalled - running.busy
        if running.busy > run.timeout:
            verdict = Failed(Reason.TIMEOUT, f"the function blocked its worker for {running.busy:.1f} s")
        elif seconds > run.timeout + MIN_STALL:
            verdict = timed_out(run)
        if running.local_error is not None:
            verdict = Unknown(running.local_error.reason, running.local_error.detail)
        elif isinstance(verdict, Failed) and running.busy <= run.timeout and _is_excused(stalled, seconds):
            verdict = Unknown(Reason.LOCAL_ERROR, "the worker was blocked or overloaded during the check")
        has_blocked = running.longest > MAX_BLOCKING
        self._channel.send(["verdict", running.request.number, encode_verdict(verdict), has_blocked])

    def _on_stray_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Report an exception of a task that no function awaits."""
        if (error := context.get("exception")) is not None:
            self._channel.send(["warning", f"in the background: {describe(error, self._secrets)}"])


def _is_excused(stalled: float, seconds: float) -> bool:
    return stalled >= max(MIN_STALL, MIN_STALLED_PART * seconds)


def _prepare_process(setup: Setup) -> None:
    """Give the functions what a script has: the environment, signals that work in children, no output."""
    os.environ.pop("LC_ALL", None)
    os.environ.pop("PYTHONPATH", None)
    os.environ.update(setup.environment)
    sys.path += setup.search_path
    sys.dont_write_bytecode = True  # it would hide a change of equal size within one second
    structlog.reset_defaults()
    for number in IGNORED_SIGNALS:
        signal.signal(number, lambda *_: None)
    if setup.shows_output:
        sys.stdout = sys.stderr
        faulthandler.enable()
    else:
        os.dup2(1, 2)
    threading.stack_size(THREAD_STACK_BYTES)
    with contextlib.suppress(OSError):  # the daemon's unit protects it from the OOM killer
        write_setting("/proc/self/oom_score_adj", "1000")
    with contextlib.suppress(ValueError):  # the limit is lower already
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_DATA_BYTES, MAX_DATA_BYTES))


def _become(user: RunsAs) -> None:
    """Raises OSError."""
    if (user.uid, user.gid) != (os.geteuid(), os.getegid()):
        os.setgroups(user.groups)
        os.setgid(user.gid)
        os.setuid(user.uid)
        with contextlib.suppress(KeyError):  # libraries look for their files there
            entry = pwd.getpwuid(user.uid)
            os.environ.update(HOME=entry.pw_dir, USER=entry.pw_name, LOGNAME=entry.pw_name)


async def serve(channel: Channel, messages: asyncio.Queue[Any]) -> None:
    channel.dumps = dumps
    loop = asyncio.get_running_loop()
    assert isinstance(loop, WorkerLoop)
    try:
        if (setup := await messages.get()) is not None:
            worker = Worker(channel, setup, loop)
            worker.start()
            while (request := await messages.get()) is not None:
                worker.begin(request)
    except Exception as error:
        channel.send(["warning", f"internal error: {describe(error, ())}"])
    os._exit(0)  # an orderly end would wait for the tasks and threads that functions have left


if __name__ == "__main__":
    run_worker(serve, WorkerLoop)
