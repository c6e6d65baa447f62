"""The netlink socket of our own codecs.

Bulk paths have codecs of their own, because measurements showed the need, and so do the lookups of
`host_network`. `links` uses pyroute2. The codecs all use this socket: one send for hundreds of messages, and
one fixed receive buffer.

The kernel executes a request inside send(), so the answers are in the socket's queue when send() returns. No
call waits, and an event loop has nothing to watch.

See netlink(7), linux/netlink.h.
"""

from __future__ import annotations

import errno
import re
import socket
from collections.abc import Iterator
from itertools import repeat
from typing import Final

from keepalive_py.errors import WireError
from keepalive_py.kernel.codecs import netlink
from keepalive_py.kernel.codecs.netlink import Message
from keepalive_py.kernel.namespaces import run_in

NETLINK_ROUTE = 0
NETLINK_NETFILTER = 12
NETLINK_GENERIC = 16
SOL_NETLINK: Final = 270
NETLINK_ADD_MEMBERSHIP = 1
NETLINK_DROP_MEMBERSHIP = 2
NETLINK_CAP_ACK = 10
NETLINK_EXT_ACK = 11
SO_SNDBUFFORCE = 32
SO_RCVBUFFORCE = 33
# The default size of the queues. It has room for the errors of 512 messages, each of which the kernel counts
# as some 2 kB.
QUEUE_BYTES: Final = 4 << 20
# The size of the receive buffer. The kernel puts at most 32 kB into one datagram of a dump. But before Linux
# 4.3 an error echoes the whole request, and a request with nftables elements has up to 64 kB plus its
# headers.
DATAGRAM_BYTES: Final = 1 << 17
NOTIFICATION_BYTES: Final = 8192  # the limit of NLMSG_GOODSIZE
MAX_SEQUENCE: Final = 0xFFFFFFFF


class ReceiveOverflow(Exception):
    """The request was executed, but its answers are lost: the receive queue overflowed, or the kernel sent
    none, as for a request that ended in EINTR."""


class NetlinkSocket:
    """A socket of one netlink protocol.

    For a request, call `reserve` for its sequence numbers, then `send`, then read the `answers`. All calls
    share one receive buffer, so one request must be finished before the next begins.
    """

    def __init__(
        self, protocol: int, namespace: str | None = None, *, groups: int = 0, queue: int = QUEUE_BYTES
    ) -> None:
        """Open the socket. `groups` is the mask of multicast groups to receive, `queue` the size of
        the receive queue in bytes. Raises OSError, and FeatureMissing for the namespace."""
        self._socket = run_in(namespace, lambda: _open(protocol, groups))
        self.port = int(self._socket.getsockname()[0])  # identifies our requests in notifications
        self._buffer = memoryview(bytearray(DATAGRAM_BYTES))
        self._sequence = 0
        self.overflows = 0  # of the receive queue, seen by `read_batch`
        self._set_queue(SO_RCVBUFFORCE, socket.SO_RCVBUF, queue)
        self._set_queue(SO_SNDBUFFORCE, socket.SO_SNDBUF, QUEUE_BYTES)

    def _set_queue(self, force: int, plain: int, size: int) -> None:
        """Exceed the limit of the system (net.core.rmem_max) if the process is privileged."""
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, force, size)
        except PermissionError:
            self._socket.setsockopt(socket.SOL_SOCKET, plain, size)

    def __enter__(self) -> NetlinkSocket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    @property
    def send_buffer(self) -> int:
        """The bytes that one datagram can have, apart from a few for the kernel."""
        return self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)

    def set_membership(self, group: int, is_member: bool) -> None:
        option = NETLINK_ADD_MEMBERSHIP if is_member else NETLINK_DROP_MEMBERSHIP
        self._socket.setsockopt(SOL_NETLINK, option, group)

    def reserve(self, count: int) -> int:
        """Reserve `count` consecutive sequence numbers, none of them 0, and return the first."""
        if self._sequence + count > MAX_SEQUENCE:
            self._sequence = 0
        first = self._sequence + 1
        self._sequence += count
        return first

    def send(self, data: bytes) -> None:
        """Have the kernel execute these messages. Raises OSError."""
        self._socket.send(data)

    def answers(self, first: int, last: int) -> Iterator[Message]:
        """Yield the answers to the requests with the sequence numbers `first` to `last`.

        The iterator never ends: the caller must stop after the last answer, or it gets ReceiveOverflow. A
        payload is valid only until the next answer is read. Raises ReceiveOverflow, WireError, OSError.
        """
        while True:
            for message in netlink.messages(self._receive()):
                if first <= message.sequence <= last:
                    yield message

    def notifications(self, wanted: re.Pattern[bytes] | None = None) -> Iterator[Message | None]:
        """Yield the queued messages of the multicast groups until none is left; None stands for
        messages that were lost because the queue was full. Datagrams in which `wanted` finds nothing are not
        decoded. Raises WireError, OSError."""
        for datagram in self._read_datagrams():
            if datagram is None:
                yield None
            elif wanted is None or wanted.search(datagram):
                yield from netlink.messages(datagram)

    def drain(self) -> None:
        """Discard all queued answers. An unfinished dump is read to its end: until then the kernel
        refuses the next one with EBUSY."""
        for _ in self._read_datagrams():
            pass

    def _read_datagrams(self) -> Iterator[memoryview | None]:
        """Yield the queued datagrams, None for those that were lost. Each is valid until the next."""
        while True:
            try:
                size = self._socket.recv_into(self._buffer)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                yield None
            else:
                yield self._buffer[:size]

    def read_batch(self, limit: int) -> list[bytes]:
        """Return up to `limit` queued notifications, each as a datagram that stays valid. Raises OSError."""
        batch: list[bytes] = []
        while len(batch) < limit:
            try:
                # If `recv` raises, the datagrams before that are in `batch` already.
                batch.extend(map(self._socket.recv, repeat(NOTIFICATION_BYTES, limit - len(batch))))
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                self.overflows += 1
        return batch

    def _receive(self) -> memoryview:
        try:
            size = self._socket.recv_into(self._buffer, 0, socket.MSG_TRUNC)
        except OSError as error:
            # EAGAIN: all answers are queued when send() returns, so a missing answer will never arrive.
            if error.errno in (errno.ENOBUFS, errno.EAGAIN):
                self.drain()
                raise ReceiveOverflow from None
            raise
        if size > len(self._buffer):
            raise WireError(f"netlink: a datagram of {size} bytes")
        return self._buffer[:size]


def _open(protocol: int, groups: int) -> socket.socket:
    new = socket.socket(
        socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK, protocol
    )
    try:
        new.bind((0, groups))
        _set_if_known(new, NETLINK_CAP_ACK)  # Linux 4.3: errors do not echo the whole request
        _set_if_known(new, NETLINK_EXT_ACK)  # Linux 4.12: errors have a text
    except OSError:
        new.close()
        raise
    return new


def _set_if_known(opened: socket.socket, option: int) -> None:
    """Enable an option that older kernels lack. Raises OSError."""
    try:
        opened.setsockopt(SOL_NETLINK, option, 1)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT:
            raise
