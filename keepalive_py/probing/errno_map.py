"""Errors of system calls: caused by the peer or the path (the probe failed), or by this host (unknown).

connect(2), socket(7), ip(7), tcp(7) and ipv6(7) list the numbers of each call. A full connection tracking
table is an error of this host without a number: the kernel reports EPERM for a datagram, but drops a SYN
silently, as if the server did not answer (__nf_conntrack_alloc in net/netfilter/nf_conntrack_core.c).
"""

from __future__ import annotations

import errno
import os
import time
from functools import lru_cache
from typing import Final

from keepalive_py.checkers.operations import ProbeFailed
from keepalive_py.health.verdict import Reason
from keepalive_py.system import keeper
from keepalive_py.system.atomic_write import read_setting

PEER_ERRORS: Final = {
    errno.ECONNREFUSED: Reason.REFUSED,
    errno.ETIMEDOUT: Reason.TIMEOUT,
    errno.ECONNRESET: Reason.RESET,
    errno.ECONNABORTED: Reason.RESET,
    errno.EPIPE: Reason.CLOSED,
    errno.ENOTCONN: Reason.CLOSED,
    errno.ENETUNREACH: Reason.UNREACHABLE,
    errno.EHOSTUNREACH: Reason.UNREACHABLE,
    errno.EHOSTDOWN: Reason.UNREACHABLE,
    errno.ENETDOWN: Reason.UNREACHABLE,
    errno.ENETRESET: Reason.UNREACHABLE,
    errno.ENONET: Reason.UNREACHABLE,
    errno.ENOPROTOOPT: Reason.UNREACHABLE,
    errno.EPROTO: Reason.UNREACHABLE,
    # connect(2) over a `prohibit` and a `blackhole` route (ip-route(8)).
    errno.EACCES: Reason.UNREACHABLE,
    errno.EINVAL: Reason.UNREACHABLE,
}
LOCAL_ERRORS: Final = {
    errno.EMFILE: Reason.NO_DESCRIPTORS,
    errno.ENFILE: Reason.NO_DESCRIPTORS,
    errno.EADDRNOTAVAIL: Reason.LOCAL_ADDRESS,
    errno.EADDRINUSE: Reason.LOCAL_ADDRESS,
    errno.ENODEV: Reason.LOCAL_ADDRESS,
}
CONNTRACK_DIRECTORY: Final = "/proc/sys/net/netfilter"
READING_AGE: Final = 0.1  # s for which one reading serves all timeouts
CONNTRACK_FULL: Final = "no connection in time, and conntrack is full, or the ports of a local address"


class LocalProbeError(Exception):
    """An error of this host: the probe ends with an `Unknown` verdict."""

    def __init__(self, reason: Reason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason
        self.detail = detail


def local_error(number: int, step: str) -> LocalProbeError:
    """Return the exception for an error that occurred before a packet could leave."""
    return LocalProbeError(LOCAL_ERRORS.get(number, Reason.LOCAL_ERROR), f"{step}: {os.strerror(number)}")


def classify_errno(number: int, step: str) -> ProbeFailed | LocalProbeError:
    """Return the exception for an error of connect, send or receive."""
    reason = PEER_ERRORS.get(number)
    if reason is None:
        return local_error(number, step)
    return ProbeFailed(reason, os.strerror(number))


def is_conntrack_full(directory: str = CONNTRACK_DIRECTORY) -> bool:
    """Return False also where connections are not tracked or the limit cannot be read. Return True
    while the daemon knows that it drops connections for lack of entries or ports."""
    return _is_full(directory, time.monotonic() // READING_AGE) or keeper.current().is_overloaded()


@lru_cache(maxsize=1)
def _is_full(directory: str, _moment: float) -> bool:
    try:
        count, limit = (int(read_setting(f"{directory}/nf_conntrack_{name}")) for name in ("count", "max"))
    except (OSError, ValueError):
        return False
    return 0 < limit <= count
