"""Many keepalive-py from one interpreter.

Importing the daemon costs seconds in a user-mode kernel, forking it milliseconds. The preloader imports it
once and forks it on request. The child runs the entry point of the console script, in the given namespace
and with the given log.

As a program (`python -m lab.preload`) this is the preloader: it reads requests from the
socket on its standard input. It stays single threaded, so that forking is safe.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

from keepalive_py.cli.start_check import MODULES

CLONE_NEWNET = 0x40000000
MAX_REQUEST_SIZE = 65536


class Forked:
    """A daemon that the preloader started. It writes its exit status to a pipe.

    After an upgrade it cannot, and each end looks like SIGKILL."""

    def __init__(self, pid: int, status: int) -> None:
        self.pid = pid
        self._status = status
        self._result: int | None = None

    def poll(self) -> int | None:
        if self._result is None and is_readable(self._status):
            status = os.read(self._status, 64)
            if not status and os.path.exists(f"/proc/{self.pid}"):
                return None  # an upgrade has executed a new program, which closed the pipe
            os.close(self._status)
            self._result = int(status) if status else -signal.SIGKILL  # killed before it could write
        return self._result


def is_readable(descriptor: int) -> bool:
    """Not select(2), which knows only 1,024 descriptors."""
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


class Preload:
    """The preloader, as a child of the tests. `start` may be called from any thread."""

    def __init__(self, python: str = sys.executable) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._lock = threading.Lock()
        environment = {**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parents[1])}
        with theirs:
            self._child = subprocess.Popen(
                [python, "-P", "-m", "lab.preload"], stdin=theirs.fileno(), env=environment
            )

    def start(self, argv: list[str], *, network: int, log: int) -> Forked:
        """Run `argv` (its first word is only a name) in the namespace of that descriptor."""
        mine, theirs = os.pipe()
        try:
            with self._lock:
                socket.send_fds(self._socket, [json.dumps(argv).encode()], [network, log, theirs])
                pid = int(self._socket.recv(64) or b"0")
        finally:
            os.close(theirs)
        if not pid:
            raise AssertionError("the preloader has ended; see its messages on standard error")
        return Forked(pid, mine)

    def close(self) -> None:
        self._socket.close()
        self._child.wait(30)


@functools.cache
def shared_preload() -> Preload:
    """Return the preloader of this process. It ends with it."""
    return Preload()


def serve(requests: socket.socket) -> None:
    while True:
        request, descriptors, _, _ = socket.recv_fds(requests, MAX_REQUEST_SIZE, 3)
        if not request:
            return
        pid = os.fork()
        if pid == 0:
            requests.close()
            argv = json.loads(request)
            sys.orig_argv = [sys.executable, *argv]  # what an upgrade executes
            run_daemon(argv, *descriptors)
        for descriptor in descriptors:
            os.close(descriptor)
        requests.send(str(pid).encode())


def run_daemon(argv: list[str], network: int, log: int, status: int) -> None:
    """Run the daemon in the forked child. Never returns."""
    from keepalive_py.cli.daemon import main

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if ctypes.CDLL(None).setns(network, CLONE_NEWNET) != 0:
        os._exit(71)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.set_inheritable(status, False)
    sys.argv = argv
    code = 70
    try:
        answer = main(is_whole_program=True)
        code = 0 if answer is None else int(answer)
    except SystemExit as leave:
        code = leave.code if isinstance(leave.code, int) else int(leave.code is not None)
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os.write(status, str(code).encode())
        os._exit(code)


if __name__ == "__main__":
    for module in MODULES:  # the costly part, once
        importlib.import_module(module)

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps
    gc.freeze()
    serve(socket.socket(fileno=0))
