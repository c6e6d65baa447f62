"""Connects sockets through io_uring: one system call for all probes that start together.

A chain of entries connects a socket, sends the request and waits for the first byte of the reply. It reports
one completion, so that most HTTP checks get their reply with a single event. epoll has the rest of a
connection.

The sockets have ordinary descriptors. io_uring could also allocate its own (IOSQE_FIXED_FILE), which would
save 5 µs more. But before Linux 6.13 it does not close them while an older entry waits, such as the one for a
host that does not answer: real servers would keep finished connections open for seconds.

Standards: io_uring(7), io_uring_setup(2), io_uring_enter(2), linux/io_uring.h.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import select
import socket
from array import array
from collections.abc import Callable, Iterator
from socket import SocketType
from struct import Struct
from typing import Final, Protocol

__all__ = ["CompletionHandler", "Ring", "open_ring"]

SETUP, ENTER = 425, 426  # system calls, with the same numbers on all architectures but Alpha
SUBMIT_ALL, COOP_TASKRUN = 1 << 7, 1 << 8  # io_uring_setup(2)
CQ_OVERFLOW: Final = 1 << 1
GETEVENTS: Final = 1
NOP, POLL_ADD, ASYNC_CANCEL, CONNECT, SEND = 0, 6, 14, 16, 26
LINK, SKIP_SUCCESS = 1 << 2, 1 << 6
LINKED: Final = LINK | SKIP_SUCCESS
ENTRIES: Final = 1024
SQES_OFFSET: Final = 0x10000000
SQE: Final = Struct("=BBHiQQIIQ24x")  # opcode, flags, ioprio, fd, offset, address, length, options, user_data
CHAIN: Final = Struct("=" + 3 * SQE.format[1:])  # three entries with a single call of `pack_into`
CQE: Final = Struct("=QiI")  # user_data, result, flags
COUNTER: Final = (1 << 32) - 1  # heads and tails are unsigned 32-bit numbers that wrap around
# The queues need acquire and release barriers (io_uring(7)), which Python does not have. These processors
# keep the order of loads, and of stores, without them. Arm, POWER and RISC-V do not.
ORDERED_MACHINES: Final = frozenset({"x86_64", "i386", "i486", "i586", "i686", "s390x"})
NOT_PENDING: Final = (None, None, None, False)

_libc = ctypes.CDLL(None, use_errno=True)
_setup, _enter = _libc["syscall"], _libc["syscall"]
_setup.restype = _enter.restype = ctypes.c_long
_setup.argtypes = [ctypes.c_long, ctypes.c_uint, ctypes.c_void_p]
_enter.argtypes = [ctypes.c_long, *[ctypes.c_uint] * 4, ctypes.c_void_p, ctypes.c_size_t]


class CompletionHandler(Protocol):
    def on_completion(self, number: int) -> None:
        """Handle the end of a chain. `number` is an errno, or 0 for success."""


def open_ring(engine: str, warn: Callable[[str], None]) -> Ring | None:
    """Return the ring for the option --probe-engine, None for epoll. `auto`: io_uring if it is available."""
    if engine == "epoll":
        return None
    try:
        if (machine := os.uname().machine) not in ORDERED_MACHINES:
            raise OSError(errno.ENOTSUP, f"its queues need memory barriers on {machine}")
        return Ring()
    except OSError as error:
        # ENOSYS: not in this kernel; EINVAL: too old; EPERM: kernel.io_uring_disabled or a seccomp filter.
        if engine == "io_uring":
            warn(f"io_uring is not available, checks use epoll: {error.strerror}")
        return None


class Ring:
    """The queues of io_uring. Raises OSError if the kernel has none that suits, or forbids it."""

    def __init__(self) -> None:
        parameters = (ctypes.c_uint32 * 30)()  # struct io_uring_params
        parameters[2] = SUBMIT_ALL | COOP_TASKRUN
        self.fd: int = _setup(SETUP, ENTRIES, ctypes.addressof(parameters))
        if self.fd < 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        completions, sq, cq = parameters[1], parameters[10:20], parameters[20:30]
        self._queues = mmap.mmap(self.fd, max(sq[6] + 4 * ENTRIES, cq[5] + CQE.size * completions))
        self._entries = mmap.mmap(self.fd, SQE.size * ENTRIES, offset=SQES_OFFSET)
        self._words = memoryview(self._queues).cast("I")
        self._sq_tail, self._sq_flags = sq[1] // 4, sq[4] // 4
        self._cq_head, self._cq_tail = cq[0] // 4, cq[1] // 4
        self._completions, self._completions_mask = cq[5], completions - 1
        for place in range(ENTRIES):
            self._words[sq[6] // 4 + place] = place
        # Handlers put sockets here for `dispatch` to close. In a row that makes an HTTP check 5 % cheaper.
        self.finished: list[SocketType] = []
        self._tail = self._submitted = 0
        self._number = self._first_queued = 1
        # By user_data: who gets the completion, the memory that the kernel reads, the socket, and whether
        # the chain only connects.
        self._pending: dict[int, tuple[CompletionHandler | None, array[int], SocketType, bool]] = {}

    def close(self) -> None:
        """Cancel everything."""
        self._words.release()
        self._queues.close()
        self._entries.close()
        os.close(self.fd)
        for _handler, _memory, sock, _is_bare in self._pending.values():
            sock.close()
        self._pending.clear()
        self._close_finished()

    def connect(self, handler: CompletionHandler, sock: SocketType, address: bytes, request: bytes) -> int:
        """Connect, and with a `request` send it and wait for the reply. Returns a number for `cancel`."""
        place = self._reserve(3 if request else 1)
        fd, number, length = sock.fileno(), self._number, len(address)
        self._number = number + 1
        memory = array("B", address + request)
        start, _length = memory.buffer_info()
        self._pending[number] = (handler, memory, sock, not request)
        if request:
            CHAIN.pack_into(
                self._entries, place,
                CONNECT, LINKED, 0, fd, length, start, 0, 0, number,
                SEND, LINKED, 0, fd, 0, start + length, len(request), socket.MSG_WAITALL, number,
                POLL_ADD, 0, 0, fd, 0, 0, 0, select.POLLIN, number,
            )  # fmt: skip
        else:
            SQE.pack_into(self._entries, place, CONNECT, 0, 0, fd, length, start, 0, 0, number)
        return number

    def redirect(self, number: int, handler: CompletionHandler | None) -> None:
        """Give the completion of a chain to another handler."""
        self._pending[number] = (handler, *self._pending[number][1:])

    def cancel(self, number: int) -> None:
        """End a chain without calling its handler, and close the socket.

        The kernel looks up the descriptor at each entry of the chain, so it must stay open until the chain
        has ended: another probe could get its number.
        """
        self.redirect(number, None)
        SQE.pack_into(self._entries, self._reserve(1), ASYNC_CANCEL, SKIP_SUCCESS, 0, -1, 0, number, 0, 0, 0)
        self.submit()

    def _reserve(self, count: int) -> int:
        """Queue `count` adjacent entries, to be written by the caller. Returns their place."""
        if self._tail - self._submitted > ENTRIES - 2 * count:
            self.submit()
        index = self._tail & ENTRIES - 1
        while index > ENTRIES - count:  # they would not be adjacent
            SQE.pack_into(self._entries, index * SQE.size, NOP, SKIP_SUCCESS, 0, -1, 0, 0, 0, 0, 0)
            self._tail += 1
            index = self._tail & ENTRIES - 1
        self._tail += count
        return index * SQE.size

    def submit(self) -> None:
        """Pass the queued entries to the kernel."""
        self._words[self._sq_tail] = self._tail & COUNTER
        count = _enter(ENTER, self.fd, self._tail - self._submitted, 0, GETEVENTS, None, 0)
        if count > 0:
            self._submitted += count
        if self._submitted == self._tail:
            self._first_queued = self._number

    def dispatch(self) -> Iterator[None]:
        """Submit, and report all completions. Yields after each, so that the caller can pause."""
        words = self._words
        queued = self._tail - self._submitted
        if queued:
            self.submit()
            if self._tail - self._submitted == queued:
                self._drop_queued()
        while (head := words[self._cq_head]) != words[self._cq_tail] or self._fetch_overflow():
            place = self._completions + (head & self._completions_mask) * CQE.size
            number, result, _flags = CQE.unpack_from(self._queues, place)
            words[self._cq_head] = head + 1 & COUNTER
            self._complete(number, -result if result < 0 else 0)
            yield
        self._close_finished()

    def _fetch_overflow(self) -> bool:
        """Refill the empty queue with the completions that had no room in it. Returns whether it has any."""
        words = self._words
        if words[self._sq_flags] & CQ_OVERFLOW:
            self.submit()
        return words[self._cq_head] != words[self._cq_tail]

    def _close_finished(self) -> None:
        for sock in self.finished:
            sock.close()
        self.finished.clear()

    def _complete(self, number: int, error: int) -> None:
        handler, _memory, sock, is_bare = self._pending.pop(number, NOT_PENDING)
        if handler is not None and sock is not None:
            # Linux 6.12 completes a connect with 0 if an ICMP error arrives while it holds the socket's lock.
            if not error and is_bare:
                error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            handler.on_completion(error)
        elif sock is not None:
            sock.close()

    def _drop_queued(self) -> None:
        """Report an error of this host for entries that the kernel does not take, for lack of memory."""
        self._tail = self._submitted
        for number in range(self._first_queued, self._number):
            self._complete(number, errno.ENOBUFS)
