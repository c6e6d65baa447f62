"""The child process in which health checks written in Python run, so that they cannot harm the daemon.

A worker has one check function, or several that share their globals. A `Function` names one; `is_ours` tells
this package's clients, such as that of LDAP_CHECK, from the user's code. `serve` is the entry point:

1. The daemon sends a `Setup`, which lists the functions.
2. Still as the daemon's user, the worker loads our own functions and their TLS keys.
3. The worker becomes the user of the checks, imports the user's code, and answers "ready".
4. The daemon sends a `Request` for each run of a check, and finally None.

Normally all runs share the worker's event loop (`ConcurrentRuns`). After a function has stalled or killed a
worker, each run gets a process of its own (`ForkedRuns`). `messages` lists the worker's answers.
"""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import faulthandler
import os
import pwd
import resource
import signal
import ssl
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import structlog

from keepalive_py.checkers.called.common import Function, RunsAs
from keepalive_py.config.arguments import MIN_HIDDEN
from keepalive_py.probing.tls import client_context
from keepalive_py.python_checks.calling import describe, secrets_of
from keepalive_py.python_checks.concurrent_runs import MAX_THREADS, ConcurrentRuns
from keepalive_py.python_checks.forked_runs import ForkedRuns, end_with_parent
from keepalive_py.python_checks.importing import (
    CheckFunction,
    Importer,
    SafeFilesOnly,
    changed_at,
    describe_import_error,
)
from keepalive_py.python_checks.loop import WorkerLoop
from keepalive_py.python_checks.messages import HEARTBEAT, Request, Setup, dumps
from keepalive_py.system.atomic_write import write_setting
from keepalive_py.system.worker import IGNORED_SIGNALS, Channel, run_worker

MAX_DATA_BYTES: Final = 3 << 30  # stops a runaway allocation; smaller leaks are noticed after a run
THREAD_STACK_BYTES: Final = 1 << 20


class Worker:
    """The worker's side: it imports the functions, and then runs them as the daemon requests."""

    def __init__(self, channel: Channel, setup: Setup, loop: WorkerLoop) -> None:
        self._channel = channel
        self._setup = setup
        self._loop = loop
        # `sources` has texts by path, which are executed in place of those files.
        self._importer = Importer(setup.sources)
        self._functions: dict[Function, CheckFunction] = {}
        self._secrets: set[str] = set()  # of all runs so far, to hide them in warnings
        self._heartbeat: asyncio.TimerHandle | None = None
        # Records the paths of all imports in `seen`. If strict, it allows two kinds of files: those that only
        # root can change, and those that still have the ctime with which the last reload `accepted` them.
        self._import_guard = SafeFilesOnly(setup.accepted or {}, is_strict=setup.runs_as.is_strict)
        self.runs: ConcurrentRuns | ForkedRuns  # set by `start`

    def start(self) -> None:
        setup = self._setup
        self._loop.set_exception_handler(self._on_stray_exception)
        self._loop.set_default_executor(ThreadPoolExecutor(2 * MAX_THREADS))
        _prepare_process(setup)
        self._import(is_ours=True)
        try:
            _switch_user(setup.runs_as)
        except OSError as error:
            self._report_failed_switch(error)
        else:
            sys.meta_path.insert(0, self._import_guard)
            self._import(is_ours=False)
        # Without this, a blocked worker would outlive a killed daemon. It has to come after `_switch_user`,
        # because a change of the user clears the setting.
        end_with_parent()
        if setup.forks:
            self._discard_import_state()
            self.runs = ForkedRuns(self._load_again, self._channel.send)
        else:
            self.runs = ConcurrentRuns(self._loop, self._functions, self._channel.send)
        self._loop.on_progress = self._on_progress
        ctime_by_path = {path: changed_at(path) for path in self._import_guard.seen.copy()}
        self._channel.send(["ready", self._importer.sources, ctime_by_path])

    def _report_failed_switch(self, error: OSError) -> None:
        """Tell the daemon that no function can be used, because the worker cannot change its user."""
        needs = "the daemon needs CAP_SETUID and CAP_SETGID"
        reason = f"cannot become user {self._setup.runs_as}: {error.strerror}; {needs}"
        for index in range(len(self._setup.functions)):
            self._channel.send(["unusable", index, reason])

    def _discard_import_state(self) -> None:
        """Drop the tasks and modules of the user's imports, which each forked run makes anew."""
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        for function in self._functions:
            if not function.is_ours:
                self._importer.forget(function)

    def _import(self, *, is_ours: bool) -> None:
        for index, function in enumerate(self._setup.functions):
            # None keeps the place of a function that the daemon knows to be unusable.
            if function is not None and function.is_ours is is_ours:
                self._channel.send(["importing", index])
                try:
                    self._functions[function] = self._load(function)
                except BaseException as error:
                    self._channel.send(["unusable", index, describe_import_error(error)])

    def _load(self, function: Function) -> CheckFunction:
        if function.file and function.file not in self._setup.sources:
            self._import_guard.require_safe(function.file)
        loaded = self._importer.load(function)
        tls = function.tls
        if tls is None:
            return loaded
        context: ssl.SSLContext = client_context(self._setup.ssl_files, tls.verify, tls.ca_file)
        return partial(loaded, context=context, server_name=tls.server_name)

    def _load_again(self, function: Function) -> CheckFunction:
        """Return a function in the forked process of a run. A user's file is executed anew there."""
        return self._functions[function] if function.is_ours else self._importer.load(function)

    def begin(self, request: Request) -> None:
        self._secrets.update(secrets_of(request.run.options))
        self._secrets.update(
            option.value
            for option in request.run.options
            if isinstance(option.value, str) and len(option.value) >= MIN_HIDDEN
        )
        self.runs.begin(request)
        if self._heartbeat is None:
            self._stay_awake()

    def _stay_awake(self) -> None:
        """Keep a timer running while there are runs.

        The loop calls `on_progress` only after a callback. Without this timer the worker would send no
        heartbeat while all runs wait for their servers.
        """
        self._heartbeat = self._loop.call_later(HEARTBEAT, self._stay_awake) if self.runs.is_busy else None

    def _on_progress(self) -> None:
        self.runs.check_resources()
        self._channel.send(["alive"])

    def _on_stray_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Report an exception of a task that no function awaits."""
        if (error := context.get("exception")) is not None:
            self._channel.send(["warning", f"in the background: {describe(error, self._secrets)}"])


def _prepare_process(setup: Setup) -> None:
    """Give the functions what a script has: the environment, signals that work in children, no output."""
    # The daemon sets these two for its own child processes. They are not meant for the user's code.
    os.environ.pop("LC_ALL", None)
    os.environ.pop("PYTHONPATH", None)
    os.environ.update(setup.environment)
    if any(function and function.is_ours for function in setup.functions):
        # asyncpg would take settings from libpq's variables, such as PGHOST.
        for name in [name for name in os.environ if name.startswith("PG")]:
            del os.environ[name]
    sys.path += setup.search_path
    # Cached bytecode would hide an edit that keeps the size of a file, if made within the same second.
    sys.dont_write_bytecode = True
    # Sockets import this codec at its first use. By then we may be a user who cannot read our Python.
    codecs.lookup("idna")
    structlog.reset_defaults()
    # An empty handler instead of SIG_IGN, which the children of a function would inherit.
    for number in IGNORED_SIGNALS:
        signal.signal(number, lambda *_: None)
    if setup.shows_output:
        sys.stdout = sys.stderr
        faulthandler.enable()
    else:
        os.dup2(1, 2)  # standard output is /dev/null already
    threading.stack_size(THREAD_STACK_BYTES)
    # The worker has inherited the daemon's protection from the OOM killer, but should be killed first.
    with contextlib.suppress(OSError):
        write_setting("/proc/self/oom_score_adj", "1000")
    with contextlib.suppress(ValueError):  # the limit is lower already
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_DATA_BYTES, MAX_DATA_BYTES))


def _switch_user(user: RunsAs) -> None:
    """Become this user for good. Raises OSError."""
    if (user.uid, user.gid) != (os.geteuid(), os.getegid()):
        os.setgroups(user.groups)
        os.setgid(user.gid)
        os.setuid(user.uid)
        with contextlib.suppress(KeyError):  # libraries look for their files in HOME
            entry = pwd.getpwuid(user.uid)
            os.environ.update(HOME=entry.pw_dir, USER=entry.pw_name, LOGNAME=entry.pw_name)


async def serve(channel: Channel, messages: asyncio.Queue[Any]) -> None:
    channel.dumps = dumps  # answer in JSON: the daemon does not trust a process that runs the user's code
    loop = asyncio.get_running_loop()
    assert isinstance(loop, WorkerLoop)
    try:
        setup = await messages.get()
        if setup is not None:
            worker = Worker(channel, setup, loop)
            worker.start()
            while (request := await messages.get()) is not None:
                worker.begin(request)
            await worker.runs.close()
    except Exception as error:
        channel.send(["warning", f"internal error: {describe(error, ())}"])
    os._exit(0)  # an orderly end would wait for the tasks and threads that functions have left


if __name__ == "__main__":
    run_worker(serve, WorkerLoop)
