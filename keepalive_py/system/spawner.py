"""The program of a spawner: a small process that starts the scripts of one user.

The daemon sends this file's text to a new Python, so it imports nothing of this package. All arguments are
numbers: a SOCK_SEQPACKET socket, a pipe, and optionally the uid, the gid and the further groups.

    from the daemon, by marshal                  to the daemon
    (number, argv, name, environment, time)      START on the pipe, unless it fails; later END on the socket
    (number,)                                    nothing; that script is not started if it still waits

The daemon reads the pipe only when it needs a pid, so that a short script wakes it once. Each start takes a
thread, so a file system that hangs delays no other script. One further thread waits for all running scripts,
because threads count towards the limit of tasks that the scripts need.

The spawner has no more rights than its scripts, and the daemon sends all signals itself. When the daemon
closes the socket, the spawner ends, and its scripts go on.

posix_spawn(3) would be a little cheaper than `subprocess`. But Python holds the interpreter's lock while it
waits for that call, and before glibc 2.24 the call does not report why a file cannot be executed.
"""

import contextlib
import errno
import marshal
import os
import signal
import stat
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

START = struct.Struct("qid")  # number, pid, seconds since the request
END = struct.Struct("q?i")  # number, whether it has run, and its `returncode` or else the errno
MAX_MESSAGE = 100_000  # bytes
MAX_IDLE_THREADS = 3
RECORD_TIMEOUT = 0.01  # seconds to wait for the record of a script that has ended at once
SHELL = "/bin/sh"
NAME = "keepalive-spawn"
LIBRARY_PATH = "LD_LIBRARY_PATH"  # a Python may need it to find libpython; scripts do not get it
# These are meant for the daemon, and arrive if they are sent to its control group or by a pattern.
DISREGARDED = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


def execute(argv: Sequence[str], name: str, **options: Any) -> subprocess.Popen[bytes]:
    """Start the file `argv[0]`, with the `options` of Popen. Raises OSError if it cannot be executed.

    It gets `name`, if there is one, as its own name. Programs such as pidof, busybox and the Python of a
    virtual environment are links, and act by that name.
    """
    try:
        return subprocess.Popen((name or argv[0], *argv[1:]), executable=argv[0], **options)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    # A file without a `#!` line is run by the shell, as by execvp(3) and keepalived.
    return subprocess.Popen((SHELL, *argv), **options)


class Server:
    """Answers the daemon's requests. With a `refusal`, each fails with that errno."""

    def __init__(self, channel: int, starts: int, refusal: int) -> None:
        self._channel = channel
        self._starts = starts
        self._refusal = refusal
        self._wanted: set[int] = set()  # the requests that have neither started nor been withdrawn
        self._lock = threading.Lock()
        self._idle = 1  # threads that read the next request
        self._running: dict[int, tuple[int, subprocess.Popen[bytes]]] = {}  # by pid, each with its number
        self._recorded = threading.Condition()  # guards `_running`
        self._has_reaper = False  # the thread that waits for the scripts

    def serve(self) -> None:
        """Take requests. One thread always remains to read the next, and a surplus one returns."""
        while message := os.read(self._channel, MAX_MESSAGE):
            number, *request = marshal.loads(message)
            if not request:
                self._wanted.discard(number)
                continue
            self._wanted.add(number)
            with self._lock:
                self._idle -= 1
                with contextlib.suppress(RuntimeError):  # at the limit of tasks, the requests wait
                    if not self._has_reaper:  # since Python 3.13, a `Thread` cannot try to start again
                        threading.Thread(target=_run_or_exit, args=(self._report_ends,)).start()
                        self._has_reaper = True
                    if not self._idle:
                        threading.Thread(target=_run_or_exit, args=(self.serve,)).start()
                        self._idle += 1
            if (failure := self._start_script(number, *request)) is not None:
                os.write(self._channel, END.pack(number, False, failure))
            with self._lock:
                if self._idle >= MAX_IDLE_THREADS and threading.current_thread() != threading.main_thread():
                    return
                self._idle += 1
        os._exit(0)

    def _start_script(
        self, number: int, argv: Sequence[str], name: str, variables: dict[str, str], requested_at: float
    ) -> int | None:
        """Return the errno if the script is not started."""
        _touch(argv[0])
        if self._refusal or number not in self._wanted:
            return self._refusal or errno.ECANCELED
        self._wanted.discard(number)
        if not self._has_reaper:
            return errno.EAGAIN
        environment = os.environ | variables if variables else None
        try:
            process = execute(argv, name, env=environment, process_group=0, close_fds=False)
        except OSError as error:
            return error.errno or 0
        except ValueError:  # an argument has a NUL
            return errno.EINVAL
        os.write(self._starts, START.pack(number, process.pid, time.monotonic() - requested_at))
        with self._recorded:
            self._running[process.pid] = number, process
            self._recorded.notify()
        return None

    def _report_ends(self) -> None:
        while True:
            with self._recorded:
                self._recorded.wait_for(lambda: self._running)
            # WNOWAIT leaves a child that has failed to execute its file to the thread that has started it.
            child = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
            assert child is not None
            with self._recorded:
                if child.si_pid not in self._running:
                    self._recorded.wait(RECORD_TIMEOUT)
                # A child that is no script must not hide the ends of the others.
                pids = [child.si_pid] if child.si_pid in self._running else list(self._running)
                ended = [self._running.pop(pid) for pid in pids if self._running[pid][1].poll() is not None]
            for number, process in ended:
                os.write(self._channel, END.pack(number, True, process.returncode))


def _run_or_exit(work: Callable[[], None]) -> None:
    try:
        work()
    except Exception:  # the daemon has gone, or replaces this process
        os._exit(1)


def _touch(path: str) -> None:
    """Wait here for a file system that hangs. Before Python 3.11.5, all threads would wait in vfork(2)."""
    with contextlib.suppress(OSError, ValueError):
        if stat.S_ISREG(os.stat(path).st_mode):
            descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            try:
                os.read(descriptor, 1)
            finally:
                os.close(descriptor)


def restore_locale_variable() -> None:
    """Take back the LC_CTYPE that Python sets for itself in the C locale (PEP 538).

    With it, grep and other programs in a script would read their input as UTF-8, and not as bytes.
    """
    with contextlib.suppress(OSError), open("/proc/self/environ", "rb") as file:
        inherited = dict(entry.partition(b"=")[::2] for entry in file.read().split(b"\0"))
        if b"LC_CTYPE" in inherited:
            os.environb[b"LC_CTYPE"] = inherited[b"LC_CTYPE"]
        else:
            os.environ.pop("LC_CTYPE", None)


def _become(uid: int, gid: int, *groups: int) -> int:
    """Return 0, or the errno of the kernel's refusal."""
    try:
        os.setgroups(groups)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)
    except OSError as error:
        return error.errno or errno.EPERM
    return 0


def main() -> None:
    channel, starts, *account = map(int, sys.argv[1:])
    for descriptor in (channel, starts):
        os.set_inheritable(descriptor, False)
    for number in DISREGARDED:
        signal.signal(number, lambda *_: None)  # a script would inherit SIG_IGN, but no handler
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    restore_locale_variable()
    os.environ.pop(LIBRARY_PATH, None)
    with contextlib.suppress(OSError), open("/proc/self/comm", "w") as file:
        file.write(NAME)
    _run_or_exit(Server(channel, starts, _become(*account) if account else 0).serve)


if __name__ == "__main__":
    main()
