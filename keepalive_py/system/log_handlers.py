"""Log outputs: console, journal, file, syslog. None of them can block the daemon.

Handlers write without blocking. Lines that cannot be written at once wait in a bounded backlog until the
descriptor is writable. Lines beyond the bound are lost and counted, and the count is logged later. A
regular file cannot be written without blocking, so `disk` writes its backlog in a thread, as a *job*.

A handler formats a line, as "text" or as JSON according to its `form`, and its writer delivers the bytes:

| handler | writer |
|---|---|
| `Console` | `Stream`, or `FileWriter` if stderr is a regular file |
| `LogFile` | `FileWriter` |
| `Syslog` | `SyslogSocket` |
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import math
import os
import select
import socket
import stat
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from keepalive_py.system import disk, identity
from keepalive_py.system.atomic_write import PRIVATE_MODE, open_for_writing
from keepalive_py.system.conditions import Condition, unwritten
from keepalive_py.text import as_utf8

MAX_BACKLOG = 8192  # lines
LOG_MODE = 0o644  # less the umask
CLOSE_TIMEOUT = 1.0  # seconds for the backlog
RECONNECT_INTERVAL = 1.0  # seconds
RETRY_INTERVAL = 2.0  # seconds between attempts to write to a file that has failed
LOOP_WAIT = 0.05  # seconds of each second for which an event loop may wait for the lines of a file
SYSLOG_SOCKET = "/dev/log"
SEVERITIES = {"critical": 2, "error": 3, "warning": 4, "info": 6, "debug": 7}  # RFC 5424, table 2
FACILITIES = {"user": 1, "daemon": 3} | {f"local{n}": 16 + n for n in range(8)}  # RFC 5424, table 1


@dataclass(frozen=True, slots=True)
class LogLine:
    """A rendered line. `time` is in seconds since the epoch; `body` is the `text`, or JSON with fields."""

    time: float
    level: str
    text: str
    body: str
    sender: tuple[str, int] | None = None  # title and pid of the VRRP process, for its lines


class LogHandler(Protocol):
    def write(self, line: LogLine) -> None: ...

    def close(self) -> None: ...


class NonBlockingWriter:
    """The base class of writers to a descriptor that may be slow or closed.

    `waiting` is the backlog, `lost` counts the dropped lines until a notice about them is written, and
    `polled_descriptor` is the descriptor that the event loop watches for us, or -1. A subclass implements
    `send`, `fileno` and `lost_lines_notice`.
    """

    def __init__(self) -> None:
        self.waiting: collections.deque[bytes] = collections.deque()
        self.lost = 0
        self.polled_descriptor = -1

    def put(self, data: bytes) -> None:
        if len(self.waiting) >= MAX_BACKLOG:
            self.lost += 1
            return
        self.waiting.append(data)
        self.drain()

    def drain(self) -> None:
        """Send as much of the backlog as possible."""
        try:
            while self.waiting:
                rest = self.send(self.waiting[0])
                if rest:
                    self.waiting[0] = rest
                else:
                    self.waiting.popleft()
        except BlockingIOError:
            self.watch()
            return
        except OSError:
            self.lost += len(self.waiting)
            self.waiting.clear()
            self.unwatch()
            return
        self.unwatch()
        if self.lost:
            count = self.lost
            self.lost = 0
            self.put(self.lost_lines_notice(count))

    def close(self) -> None:
        """Wait up to CLOSE_TIMEOUT for the backlog."""
        self.unwatch()
        deadline = time.monotonic() + CLOSE_TIMEOUT
        while self.waiting:
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                break
            with contextlib.suppress(OSError):
                select.select([], [self.fileno()], [], remaining)
            self.drain()
        self.unwatch()

    def watch(self) -> None:
        """Have the event loop, if there is one, call `drain` when the descriptor is writable."""
        # RuntimeError: no loop runs. PermissionError: epoll does not support this kind of file.
        with contextlib.suppress(RuntimeError, PermissionError):
            loop = asyncio.get_running_loop()
            self.unwatch()
            self.polled_descriptor = self.fileno()
            loop.add_writer(self.polled_descriptor, self.drain)

    def unwatch(self) -> None:
        if self.polled_descriptor >= 0:
            with contextlib.suppress(RuntimeError):
                asyncio.get_running_loop().remove_writer(self.polled_descriptor)
            self.polled_descriptor = -1

    def send(self, data: bytes) -> bytes:
        """Send data and return the rest. Raises BlockingIOError if it must be repeated, another OSError if
        the data is lost."""
        raise NotImplementedError

    def fileno(self) -> int:
        raise NotImplementedError

    def lost_lines_notice(self, count: int) -> bytes:
        raise NotImplementedError


class FileWriter:
    """Appends lines to a regular file, in a thread of `disk`.

    While writes fail, lines are lost, and the status shows that as a problem. `open_file` is called before a
    write if `descriptor` is -1, and has to set it.
    """

    def __init__(self, path: str, descriptor: int = -1, open_file: Callable[[], None] = lambda: None) -> None:
        self._open_file = open_file
        self.path = path
        self.descriptor = descriptor
        self._backlog: list[bytes] = []
        self._lost = 0
        self._ends_in_partial_line = False
        self._is_closed = False
        self._retry: threading.Timer | None = None
        self._wait_budget = 0.0  # what is left of LOOP_WAIT in the present second
        self._budget_renewed_at = -math.inf
        self._lock = threading.RLock()
        self._condition = Condition()  # has `problems` from a failed write until the next successful one

    def put(self, data: bytes) -> None:
        with self._lock:
            if len(self._backlog) < MAX_BACKLOG:
                self._backlog.append(data)
            else:
                self._lost += 1
        # With `key`, at most one job waits for this writer. `lingers` keeps the thread for the next line.
        job = disk.start(self.path, self._write_backlog, key=self, lingers=True)
        if threading.current_thread() is not threading.main_thread():
            return
        if disk.is_in_event_loop():
            self._wait_in_loop(job)
        else:
            job.wait(disk.BRIEF_WAIT)  # before and after its loop, the process may fork or end at any time

    def _wait_in_loop(self, job: disk.Job[None]) -> None:
        """Wait briefly for the write, so that on a healthy disk the line is there before the daemon goes on.

        A script that sees the next effect then finds the line, and a crash does not lose it.
        """
        began = time.monotonic()
        if began - self._budget_renewed_at >= 1.0:
            self._budget_renewed_at = began
            self._wait_budget = LOOP_WAIT
        if self._wait_budget > 0:
            job.wait(self._wait_budget)
            self._wait_budget -= time.monotonic() - began

    def _write_backlog(self) -> None:
        with self._lock:
            lines = self._backlog
            self._backlog = []
            lost = self._lost
            self._lost = 0
        if not lines and not lost:
            return
        try:
            if self.descriptor < 0 and not self._is_closed:
                self._open_file()
            # The notice goes where the gap is. Lines lost to a failed write came before these lines, and
            # lines lost to a full backlog came after them.
            if lost and self._condition.problems:
                self._append([lost_lines_notice(lost)])
                lost = 0
            self._append(lines)
            if lost:
                self._append([lost_lines_notice(lost)])
        except OSError as error:
            with self._lock:
                self._lost += lost + len(lines)
            if not self._condition.problems:
                self._condition.report(unwritten(self.path, f"log lines are lost: {error.strerror}"))
            self._retry_later()
        else:
            self._condition.clear()

    def _retry_later(self) -> None:
        """Retry the notice about lost lines, so that the problem ends even if nothing more is logged."""
        if self._retry is None and not self._is_closed:
            self._retry = threading.Timer(RETRY_INTERVAL, self._on_retry)
            self._retry.daemon = True
            try:
                self._retry.start()
            except RuntimeError:  # no thread is left; the next line tries again
                self._retry = None

    def _on_retry(self) -> None:
        self._retry = None
        if not self._is_closed:
            disk.start(self.path, self._write_backlog, key=self)

    def _append(self, lines: list[bytes]) -> None:
        """Write the lines, and leave in the list those that are not written. Raises OSError."""
        content = b"".join(lines)
        written = 0
        try:
            if self._ends_in_partial_line:
                os.write(self.descriptor, b"\n")
            while written < len(content):
                written += os.write(self.descriptor, content[written:])
        finally:
            del lines[: content.count(b"\n", 0, written)]
            if written:
                self._ends_in_partial_line = not content.endswith(b"\n", 0, written)

    def close(self) -> None:
        self._is_closed = True
        disk.start(self.path, self._write_backlog, key=self).wait(CLOSE_TIMEOUT)
        self._condition.forget()


def lost_lines_notice(count: int) -> bytes:
    return f"{count} log lines were lost here\n".encode()


class Stream(NonBlockingWriter):
    """Writes to a terminal, pipe or stream socket. Lines end with a line feed."""

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        mode = os.fstat(descriptor).st_mode
        self.is_socket = stat.S_ISSOCK(mode)
        self.descriptor = descriptor if self.is_socket else reopen_nonblocking(descriptor, mode)

    def send(self, data: bytes) -> bytes:
        if not self.is_socket:
            return data[os.write(self.descriptor, data) :]
        with socket.socket(fileno=os.dup(self.descriptor)) as channel:
            return data[channel.send(data, socket.MSG_DONTWAIT) :]

    def fileno(self) -> int:
        return self.descriptor

    def lost_lines_notice(self, count: int) -> bytes:
        return lost_lines_notice(count)


def reopen_nonblocking(descriptor: int, mode: int) -> int:
    """Return a non-blocking descriptor for the same pipe or terminal, or `descriptor` if that fails.

    It is opened anew, because O_NONBLOCK on the given descriptor would affect all processes that share it,
    such as the shell.
    """
    if stat.S_ISREG(mode):
        return descriptor
    try:
        return open_for_writing(f"/proc/self/fd/{descriptor}", os.O_NONBLOCK)
    except OSError:
        return descriptor


class SyslogSocket(NonBlockingWriter):
    """Sends datagrams to the local syslog, and reconnects when it was restarted."""

    def __init__(self, address: str, prefix: bytes) -> None:
        super().__init__()
        self.address = address
        self.prefix = prefix
        self.channel: socket.socket | None = None
        self.next_attempt = 0.0

    def connect(self) -> socket.socket:
        if self.channel is None:
            if time.monotonic() < self.next_attempt:
                raise ConnectionError("syslog is not reachable")
            self.next_attempt = time.monotonic() + RECONNECT_INTERVAL
            channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
            channel.setblocking(False)
            try:
                channel.connect(self.address)
            except OSError:
                channel.close()
                raise
            self.channel = channel
        return self.channel

    def send(self, data: bytes) -> bytes:
        channel = self.connect()
        try:
            channel.send(data)
        except BlockingIOError:
            raise
        except OSError:
            self.disconnect()
            self.next_attempt = 0.0
            self.connect().send(data)  # syslog may have been restarted
        return b""

    def disconnect(self) -> None:
        self.unwatch()
        if self.channel is not None:
            self.channel.close()
            self.channel = None

    def fileno(self) -> int:
        return -1 if self.channel is None else self.channel.fileno()

    def lost_lines_notice(self, count: int) -> bytes:
        return self.prefix + f"{count} log lines were lost here".encode()


class Console:
    """Writes to stderr: with the time as keepalived does, or with a priority for the journal
    (sd-daemon(3))."""

    def __init__(self, descriptor: int, form: str, journal: bool) -> None:
        self.stream: Stream | FileWriter
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            self.stream = FileWriter(_path_of(descriptor), descriptor)
        else:
            self.stream = Stream(descriptor)
        self.form = form
        self.journal = journal

    def write(self, line: LogLine) -> None:
        text = line.body
        if self.journal:
            text = f"<{SEVERITIES[line.level]}>{text}"
        elif self.form == "text":
            text = f"{time.ctime(line.time)}: {text}"
        self.stream.put(encode(text) + b"\n")

    def close(self) -> None:
        self.stream.close()


class LogFile:
    """Appends to a file. A reload opens the file again, so that logrotate can move it.

    The file is first opened before the daemon knows its umask, so a new one is private until `apply_umask`.
    """

    def __init__(self, path: str, form: str) -> None:
        self.path = path
        self.form = form
        self._mode = PRIVATE_MODE
        self._is_created = False
        self._writer = FileWriter(path, open_file=self._open)
        with contextlib.suppress(disk.DiskStalled):  # it is opened before the first line is written
            disk.call(path, self._open)

    def reopen(self) -> None:
        """Raises OSError."""
        disk.call(self.path, self._open)

    def apply_umask(self, umask: int) -> None:
        """Set the mode of new files, and of the present one if it was created here."""
        self._mode = LOG_MODE & ~umask
        with contextlib.suppress(OSError):  # the file then stays private
            disk.call(self.path, self._change_mode)

    def _change_mode(self) -> None:
        if self._is_created:
            os.fchmod(self._writer.descriptor, self._mode)

    def _open(self) -> None:
        self._is_created = not os.path.lexists(self.path)
        fresh = open_for_writing(self.path, os.O_APPEND | os.O_CREAT, self._mode)
        self._close_descriptor()
        self._writer.descriptor = fresh

    def write(self, line: LogLine) -> None:
        text = line.body
        if self.form == "text":
            text = f"{time.ctime(line.time)}: {text}"
        self._writer.put(encode(text) + b"\n")

    def close(self) -> None:
        self._writer.close()
        disk.start(self.path, self._close_descriptor).wait(CLOSE_TIMEOUT)

    def _close_descriptor(self) -> None:
        descriptor = self._writer.descriptor
        self._writer.descriptor = -1
        if descriptor >= 0:
            with contextlib.suppress(OSError):  # the error of an earlier write, on a network file system
                os.close(descriptor)


class Syslog:
    """Writes to the local syslog (RFC 3164, as /dev/log expects it)."""

    def __init__(self, ident: str, facility: str, address: str = SYSLOG_SOCKET) -> None:
        self.ident = ident
        self.facility = FACILITIES[facility]
        self._vrrp_pid = 0
        self.writer = SyslogSocket(address, self.header(time.time(), "warning").encode())

    def header(self, when: float, level: str, tag: str = "") -> str:
        timestamp = time.strftime("%b %e %H:%M:%S", time.localtime(when))
        tag = tag or f"{self.ident}[{os.getpid()}]"
        return f"<{self.facility * 8 + SEVERITIES[level]}>{timestamp} {tag}: "

    def write(self, line: LogLine) -> None:
        started_as_keepalived = identity.command_line()  # empty under any other program name
        tag = self._tag_of_keepalived(line) if started_as_keepalived else ""
        self.writer.put(encode(self.header(line.time, line.level, tag) + line.body))

    def _tag_of_keepalived(self, line: LogLine) -> str:
        """Return the identifier and the pid of the process of keepalived that would write the line."""
        worker = ""
        # Only the lines of the VRRP process have a sender. Its pid is remembered for the lines about VRRP
        # that the main process writes.
        if line.sender is not None:
            worker, self._vrrp_pid = line.sender
        # keepalived's identifiers end in "_healthcheckers", in "_vrrp", or for its parent process in "".
        part = identity.syslog_part(line.text, worker)
        pid = self._vrrp_pid if part == "_vrrp" and self._vrrp_pid else os.getpid()
        return f"{self.ident.replace('_healthcheckers', part, 1)}[{pid}]"

    def close(self) -> None:
        self.writer.close()
        self.writer.disconnect()


def _path_of(descriptor: int) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    except OSError:
        return f"/dev/fd/{descriptor}"


def encode(text: str) -> bytes:
    return as_utf8(text)


def is_journal(descriptor: int, environment: Mapping[str, str]) -> bool:
    """Return whether systemd connected this descriptor to the journal (JOURNAL_STREAM in systemd.exec(5))."""
    device, _, inode = environment.get("JOURNAL_STREAM", "").partition(":")
    if not inode:
        return False
    status = os.fstat(descriptor)
    return (str(status.st_dev), str(status.st_ino)) == (device, inode)
