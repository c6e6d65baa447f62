"""Hand over the state of a child process (VRRP, BFD) that keeps running during an upgrade.

When the old program executes the new one, it leaves a socket to each such child open (`Predecessor.leave`).
The new program gets the child with `find`, and sends requests with `ask`:

- LOOK returns the child's state, at any time.
- TAKE returns the state too, and the child then ends without undoing anything. The new program sends it when
  it is ready to continue the work.

The child uses `next_request` and `answer`. If the socket closes before a TAKE, no program continues, and the
child cleans up. No file is needed.

The two ends run different versions, so the state is treated as stored data: JSON with the version of its
format.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import struct
import threading
from collections.abc import Sequence
from typing import Final, NamedTuple

from keepalive_py.system.stored import Format, Json, Unreadable

__all__ = ["LOOK", "TAKE", "Predecessor", "answer", "ask", "find", "find_blocker", "next_request"]

STATE: Final = Format("state of an upgrade", 1)
LOOK = b"?"
TAKE = b"!"
VARIABLE: Final = "KEEPALIVE_PY_PREDECESSOR_{}"
HEADER: Final = struct.Struct("!II")  # bytes of JSON, number of sockets
MAX_SOCKETS: Final = 250  # of one message; SCM_MAX_FD is 253 (unix(7))
TIMEOUT: Final = 5.0  # s


class Predecessor(NamedTuple):
    """A child of the previous program that is still running. `end` is our end of the socket to it."""

    pid: int
    end: socket.socket

    def leave(self, name: str) -> None:
        """Pass the child on to the program that this process executes next, in an environment variable."""
        self.end.set_inheritable(True)
        os.environ[VARIABLE.format(name)] = f"{os.getpid()} {self.pid} {self.end.detach()}"

    def dismiss(self, *, cleans_up: bool) -> None:
        """End the child, and reap it in the background.

        If it `cleans_up`, its socket is closed, so that it undoes its changes. Otherwise it is killed.
        """
        with contextlib.suppress(ChildProcessError):
            reaped_pid, _ = os.waitpid(self.pid, os.WNOHANG)
            if reaped_pid == 0:  # it is still running, so no other process has its pid
                if not cleans_up:
                    os.kill(self.pid, signal.SIGKILL)
                threading.Thread(target=self._reap, name="predecessor", daemon=True).start()
        self.end.close()

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)


def find_blocker() -> str:
    """Return why the program on the disk could not continue the work of a child, or ""."""
    # The upgrade has replaced the installed files. If this module's file is gone, the installed version is
    # one that has no handover.
    if os.path.exists(__file__):
        return ""
    return "the installed version cannot continue VRRP and BFD without a gap: restart the daemon instead"


def is_waiting(name: str) -> bool:
    """Tell whether `find` may have something under this name."""
    return VARIABLE.format(name) in os.environ


def find(name: str) -> Predecessor | None:
    """Return what the previous program has left under this name. The second call returns None."""
    try:
        parent, pid, descriptor = map(int, os.environ.pop(VARIABLE.format(name), "").split())
        if parent != os.getpid():  # the variable was inherited, and was meant for another process
            return None
        os.set_inheritable(descriptor, False)
        return Predecessor(pid, socket.socket(fileno=descriptor))
    except (ValueError, OSError):
        return None


def ask(
    end: socket.socket, request: bytes, timeout: float | None = TIMEOUT
) -> tuple[Json, list[socket.socket]]:
    """Return the state of the other end, and its sockets. Blocks. Raises OSError."""
    end.settimeout(timeout)
    end.sendall(request)
    length, count = HEADER.unpack(_read(end, HEADER.size))
    content = _read(end, length)
    sockets: list[socket.socket] = []
    while len(sockets) < count:
        _, descriptors, _, _ = socket.recv_fds(end, 1, MAX_SOCKETS)
        if not descriptors:
            raise ConnectionError("its sockets did not arrive")
        sockets += (socket.socket(fileno=descriptor) for descriptor in descriptors)
    for received in sockets:
        received.set_inheritable(False)
        received.setblocking(False)
    try:
        return STATE.decode(content, dict), sockets
    except Unreadable as error:
        raise ConnectionError(f"its state is {error}") from None


def _read(end: socket.socket, length: int) -> bytes:
    content = b""
    while len(content) < length:
        part = end.recv(length - len(content))
        if not part:
            raise ConnectionError("it has ended")
        content += part
    return content


async def next_request(end: socket.socket) -> bytes:
    """Return LOOK or TAKE, or b"" if the other end has closed."""
    end.setblocking(False)
    try:
        return await asyncio.get_running_loop().sock_recv(end, 1)
    except OSError:
        return b""


def answer(end: socket.socket, state: Json, sockets: Sequence[socket.socket] = ()) -> bool:
    """Answer a request, and return whether that worked. Blocks while the other end reads."""
    content = STATE.encode(state).encode()
    try:
        end.settimeout(TIMEOUT)
        end.sendall(HEADER.pack(len(content), len(sockets)) + content)
        for start in range(0, len(sockets), MAX_SOCKETS):
            # Descriptors can only be sent together with data, hence the one byte.
            socket.send_fds(end, [b"."], [sent.fileno() for sent in sockets[start : start + MAX_SOCKETS]])
    except OSError:
        return False
    return True
