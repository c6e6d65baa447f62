"""Start a worker by forking the main process, so that both share the memory of interpreter and modules.

The steps, all called in the main process:

- `prepare` forks, before the main process has threads, an event loop or a configuration. The child waits.
- `confirm` sends it the umask, limits and namespace. The child imports its module, and waits again.
- `take` sends it its descriptors, and it runs. `dismiss` ends it instead if it is not needed.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import importlib
import os
import resource
import signal
import socket
import struct
import sys
import traceback
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, NoReturn

from keepalive_py.system import identity, upgrade
from keepalive_py.system.atomic_write import open_null
from keepalive_py.system.gc_control import enable_collector
from keepalive_py.system.subprocesses import reset_signals, tool_environment

__all__ = ["Forked", "confirm", "dismiss", "prepare", "take"]

MAX_DESCRIPTORS: Final = 8
SETTINGS: Final = struct.Struct("II")  # umask, and the length of the namespace's name, which follows
LIMITS: Final = (resource.RLIMIT_NOFILE, resource.RLIMIT_CORE)
NUMBERS: Final = struct.Struct(f"{MAX_DESCRIPTORS}i")  # the numbers of the descriptors in the main process

_waiting: dict[str, WaitingChild] = {}  # by module


class Forked:
    """A child, with the methods of `subprocess.Popen` that the owner of a worker uses."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._status: int | None = None

    def kill(self) -> None:
        if self._status is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def wait(self) -> int:
        try:
            if self._status is None:
                self._status = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        except ChildProcessError:  # another thread was faster
            self._status = self._status or 0
        return self._status


class WaitingChild(NamedTuple):
    process: Forked
    connection: socket.socket


def prepare(module: str, name: str, enter: Callable[[str], None], *, has_stderr: bool) -> None:
    """Fork a process that will run `main` of `module`, in place of starting it with `python -m`.

    If the fork fails, `take` returns None later. `name` becomes the command line of the process, unless the
    program was started as keepalived. The process calls `enter` to move into a network namespace.
    """
    with contextlib.suppress(OSError):
        ours, theirs = socket.socketpair()
        gc.freeze()  # a garbage collection would write to every shared page, and so copy it
        with theirs:
            pid = os.fork()
            if pid == 0:
                _run_child(theirs, module, name, enter, has_stderr)
        _waiting[module] = WaitingChild(Forked(pid), ours)


def confirm(namespace: str) -> None:
    """Give the waiting processes the umask and the limits of this one, and `namespace` unless that is ""."""
    umask = os.umask(0o777)  # it can only be read by setting it
    os.umask(umask)
    name = os.fsencode(namespace)
    try:
        for process, connection in _waiting.values():
            for limit in LIMITS:
                resource.prlimit(process.pid, limit, resource.getrlimit(limit))
            connection.sendall(SETTINGS.pack(umask, len(name)) + name)
    except OSError:
        dismiss()


def dismiss() -> None:
    """End the processes that wait."""
    while _waiting:
        process, connection = _waiting.popitem()[1]
        connection.close()
        process.kill()
        process.wait()


def take(module: str, descriptors: Sequence[int]) -> tuple[Forked, socket.socket] | None:
    """Let the process that waits for this module run. Return it and the socket to it, or None.

    The process gets `descriptors` under the same numbers that they have here.
    """
    if module not in _waiting:
        return None
    process, connection = _waiting.pop(module)
    # The message has a fixed size, so unused entries are -1.
    numbers = [*descriptors, *[-1] * (MAX_DESCRIPTORS - len(descriptors))]
    try:
        socket.send_fds(connection, [NUMBERS.pack(*numbers)], descriptors)
    except OSError:
        connection.close()
        process.kill()
        process.wait()
        return None
    return process, connection


def _run_child(
    connection: socket.socket, module: str, name: str, enter: Callable[[str], None], has_stderr: bool
) -> NoReturn:
    """Run the child, in the state that `subprocesses.start_python` would give it. This never returns."""
    status = 1
    try:
        gc.disable()  # until the module is imported; one collection follows then
        os.setpgid(0, 0)
        os.chdir("/")
        environment = tool_environment()
        words = identity.command_line()  # empty unless the program was started as keepalived
        os.environ.clear()
        os.environ.update(environment)
        with contextlib.suppress(OSError):
            identity.set_command_line(words or [name])
        _drop_inherited_descriptors(connection, has_stderr)
        reset_signals(keep=upgrade.IGNORED_SIGNALS)  # SIGHUP and others stay ignored if they are now
        if not _apply_settings(connection, enter):
            os._exit(0)
        main = importlib.import_module(module).main
        channel = _receive_descriptors(connection)
        # As `worker.run_worker` expects it: the last argument is the descriptor of the channel.
        sys.argv = [name, *words, str(channel)]
        enable_collector()
        status = 0 if channel is None else main()
    except BaseException:  # the boundary of the process
        traceback.print_exc()
    finally:
        os._exit(status)


def _drop_inherited_descriptors(connection: socket.socket, has_stderr: bool) -> None:
    null = open_null()
    silenced = (0, 1) if has_stderr else (0, 1, 2)
    for number in silenced:
        os.dup2(null, number)
    for number in map(int, os.listdir("/proc/self/fd")):  # such as those of an upgrade
        if number > 2 and number != connection.fileno():
            with contextlib.suppress(OSError):
                os.close(number)


def _apply_settings(connection: socket.socket, enter: Callable[[str], None]) -> bool:
    """Receive and apply what `confirm` sends. Return False if the main process has ended."""
    content = connection.recv(SETTINGS.size, socket.MSG_WAITALL)
    if not content:
        return False
    umask, length = SETTINGS.unpack(content)
    os.umask(umask)
    if length:
        enter(os.fsdecode(connection.recv(length, socket.MSG_WAITALL)))
    return True


def _receive_descriptors(connection: socket.socket) -> int | None:
    """Receive the descriptors of `take`, and give them the numbers that they have in the main process.

    Return the new descriptor of `connection`, or None if the main process has closed it.
    """
    content, received, _, _ = socket.recv_fds(connection, NUMBERS.size, MAX_DESCRIPTORS)
    if not content:
        return None
    numbers = NUMBERS.unpack(content)
    moved: list[int] = []  # the connection, and then the received descriptors
    # First move all of them above the wanted numbers, so that `dup2` overwrites none.
    for descriptor in (connection.detach(), *received):
        moved.append(fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, max(numbers) + 1))
        os.close(descriptor)
    for descriptor, number in zip(moved[1:], numbers, strict=False):
        os.dup2(descriptor, number, inheritable=False)
        os.close(descriptor)
    return moved[0]
