"""The daemon's side of the spawners, the small processes that start scripts (`system.spawner`).

To change its user, the daemon would have to fork, which takes 6 ms at 150 MB. A spawner is that user already.
It begins with the first script of its user, and has the daemon's directory, umask, limits and processors.
"""

from __future__ import annotations

import contextlib
import errno
import inspect
import itertools
import marshal
import os
import select
import socket
import subprocess
import sys
import time
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final, Protocol

from keepalive_py.config.schema.value_types import Script
from keepalive_py.probing.reactor import Reactor
from keepalive_py.system import disk, spawner
from keepalive_py.system.subprocesses import REAL_PYTHON, Process, script_environment, start

__all__ = ["Credentials", "Spawner", "Spawners"]

# Read now, because another release may be installed before a spawner is needed.
SOURCE: Final = inspect.getsource(spawner).encode()
LOADER: Final = f"import os, sys; exec(os.read(int(sys.argv[1]), {spawner.MAX_MESSAGE}))"
MARSHAL_VERSION: Final = 4  # the installed Python may be newer than the running one
REAP_TIMEOUT: Final = 0.1  # s
STARTS_AT_ONCE: Final = 4096


@dataclass(frozen=True, slots=True)
class Credentials:
    """The user and groups of a child. `groups`: the supplementary ones."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()


class Request(Protocol):
    """What a spawner tells about a script. Only `conclude` may call back into the daemon."""

    def on_started(self, pid: int, delay: float) -> None: ...
    def on_ended(self, has_run: bool, value: int) -> None: ...
    def conclude(self) -> None: ...
    def on_spawner_lost(self) -> None: ...


class Spawners:
    """One spawner for each user. `output` is the descriptor for what the scripts print."""

    def __init__(self, reactor: Reactor) -> None:
        self.output = subprocess.DEVNULL
        self._reactor = reactor
        self._environment = script_environment()
        if spawner.LIBRARY_PATH in os.environ:
            self._environment[spawner.LIBRARY_PATH] = os.environ[spawner.LIBRARY_PATH]
        self._current: dict[Credentials | None, Spawner] = {}
        self._retired: list[Spawner] = []
        self._settings: Hashable = None

    def of(self, credentials: Credentials | None) -> Spawner:
        """Return the spawner of a user; None is the daemon's own. Raises OSError."""
        found = self._current.get(credentials)
        if found is None or not found.is_usable():
            found = Spawner(self._reactor, credentials, self._environment, self.output)
            self._current[credentials] = found
        return found

    def follow(self, settings: Hashable) -> None:
        """Give new scripts new spawners if these settings of the daemon's process have changed."""
        if settings != self._settings:
            self._settings = settings
            self._retired = [each for each in (*self._retired, *self._current.values()) if not each.is_closed]
            self._current.clear()
            for each in self._retired:
                each.retire()

    def close(self) -> None:
        for each in (*self._retired, *self._current.values()):
            each.close()


class Spawner:
    """One spawner, and its requests that have not ended. The constructor raises OSError."""

    def __init__(
        self, reactor: Reactor, credentials: Credentials | None, environment: dict[str, str], output: int
    ) -> None:
        self.is_closed = False
        self.failure = ""  # why the process could not be started
        self._reactor = reactor
        self._requests: dict[int, Request] = {}
        self._ended: list[Request] = []
        self._numbers = itertools.count()
        self._is_retired = False
        self._process: Process | None = None
        with contextlib.ExitStack() as ours, contextlib.ExitStack() as theirs:
            self._channel, channel = socket.socketpair(type=socket.SOCK_SEQPACKET)
            ours.enter_context(self._channel)
            theirs.enter_context(channel)
            self._starts, starts = os.pipe()
            ours.callback(os.close, self._starts)
            theirs.callback(os.close, starts)
            os.set_blocking(self._starts, False)
            self._channel.setblocking(False)
            self._channel.send(SOURCE)
            reactor.add(self._channel.fileno(), self)
            self._descriptors, passed = ours.pop_all(), theirs.pop_all()
        account = (credentials.uid, credentials.gid, *credentials.groups) if credentials else ()
        descriptors = (channel.fileno(), starts)
        encoding = f"-Xutf8={sys.flags.utf8_mode}"  # so that it encodes arguments as this process does
        options = ("-IS", encoding, "-c", LOADER, *map(str, (*descriptors, *account)))

        def start_process() -> None:
            with passed:  # after a failure, that ends the socket
                python = sys.executable if os.path.exists(sys.executable) else REAL_PYTHON
                try:
                    disk.touch(python)
                    argv = (python, *options)
                    self._process = start(argv, environment, output=output, pass_fds=descriptors)
                except OSError as error:
                    self.failure = f"{python}: {error.strerror}"
            if self.is_closed:
                self._end_process()

        disk.start(sys.executable, start_process)  # the requests wait in the socket meanwhile

    def is_usable(self) -> bool:
        """Close a spawner that has ended or was stopped, which any script of its user can cause."""
        if self._process is not None and not self.is_closed:
            with contextlib.suppress(ChildProcessError):
                changes = os.WEXITED | os.WSTOPPED | os.WNOHANG | os.WNOWAIT
                if os.waitid(os.P_PID, self._process.pid, changes) is None:
                    return True
            self.receive()
            self.close()
        return not self.is_closed

    def request(self, script: Script, request: Request) -> int:
        """Ask for the start of a script, and return the number of the request.

        Raises OSError, which is BlockingIOError while the socket is full of earlier requests.
        """
        number = next(self._numbers)
        fields = (number, script.argv, script.link, dict(script.environment), time.monotonic())
        message = marshal.dumps(fields, MARSHAL_VERSION)
        if len(message) > spawner.MAX_MESSAGE:
            raise OSError(errno.E2BIG, os.strerror(errno.E2BIG))
        with contextlib.suppress(ConnectionError):  # the next read finds the end, and tells the request
            self._channel.send(message)
        self._requests[number] = request
        return number

    def withdraw(self, number: int) -> None:
        """Keep a script from starting, if that is still possible. Its request gets an answer either way."""
        with contextlib.suppress(OSError):
            self._channel.send(marshal.dumps((number,), MARSHAL_VERSION))

    def retire(self) -> None:
        """Close when the last script has ended."""
        self._is_retired = True
        if not self._requests:
            self.close()

    def on_ready(self, events: int) -> None:
        self._read()
        self._conclude()

    def receive(self, timeout: float = 0.0) -> None:
        """Wait for news, and pass it on. The requests that have ended are concluded in the next round."""
        if timeout > 0 and not self.is_closed:
            poller = select.poll()
            for descriptor in (self._starts, self._channel.fileno()):
                poller.register(descriptor, select.POLLIN)
            poller.poll(1000 * timeout)
        self._read()
        if self._ended:
            self._reactor.backlog.append(self._conclude)
            self._reactor.set_timer(at_once=True)

    def _read(self) -> None:
        if self.is_closed:
            return
        ends = []
        is_open = True
        try:
            while end := self._channel.recv(spawner.END.size):
                ends.append(spawner.END.unpack(end))
            is_open = False
        except OSError as error:
            is_open = error.errno == errno.EAGAIN
        # The pipe is read second, so that it has the start of each script that has ended.
        with contextlib.suppress(BlockingIOError):
            starts = os.read(self._starts, STARTS_AT_ONCE * spawner.START.size)
            for number, pid, delay in spawner.START.iter_unpack(starts):
                self._requests[number].on_started(pid, delay)
        for number, has_run, value in ends:
            self._ended.append(self._requests.pop(number))
            self._ended[-1].on_ended(has_run, value)
        if not is_open or (self._is_retired and not self._requests):
            self.close()

    def _conclude(self) -> None:
        while self._ended:
            self._ended.pop(0).conclude()

    def close(self) -> None:
        """End the process. Its scripts go on, and their exit statuses are lost."""
        if self.is_closed:
            return
        self.is_closed = True
        self._reactor.remove(self._channel.fileno())
        self._descriptors.close()
        self._end_process()
        for request in self._requests.values():
            request.on_spawner_lost()
        self._requests.clear()

    def _end_process(self) -> None:
        if self._process is not None:
            with contextlib.suppress(OSError, subprocess.TimeoutExpired):
                self._process.kill()
                self._process.wait(REAP_TIMEOUT)
