"""Errors of system calls: caused by the peer or the path (the probe failed), or by this host (unknown).

connect(2), socket(7), ip(7), tcp(7) and ipv6(7) list the errors of each call. A full conntrack table is also
an error of this host, but it causes a timeout instead of an errno: `own_drops` detects that.
"""

from __future__ import annotations

import errno
import os
from typing import Final

from keepalive_py.checkers.operations import ProbeFailed
from keepalive_py.health.verdict import Reason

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
