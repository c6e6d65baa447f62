"""Run a command under a seccomp filter that answers as an older Linux kernel does.

    python -m lab.old_kernel 3.10 COMMAND...

System calls that the old kernel lacks end with ENOSYS, unknown socket options with ENOPROTOOPT, unknown
commands of fcntl(2) with EINVAL. Files in /proc and netlink attributes stay those of the real kernel. Before
4.8, uname(2) returns a version 2.6: OpenSSL uses /dev/random and /dev/urandom only on a kernel that is older.

See seccomp(2), bpf(4); the versions are those of the manual pages.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import sys
from dataclasses import dataclass
from typing import Final

PR_SET_NO_NEW_PRIVS, PR_SET_SECCOMP = 38, 22
SECCOMP_MODE_FILTER: Final = 2
RET_ALLOW, RET_ERRNO = 0x7FFF0000, 0x00050000
LOAD_WORD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06  # linux/bpf_common.h
FIRST_ARGUMENT: Final = 16  # offset in struct seccomp_data; 8 bytes each, the low word first

UNAME26: Final = 0x0020000  # linux/personality.h

FCNTL, SETSOCKOPT, GETSOCKOPT = 72, 54, 55  # x86_64
SOL_IP, SOL_NETLINK = 0, 270


@dataclass(frozen=True, slots=True)
class Missing:
    """A feature that came with the kernel `since`. `arguments`: index and value of those that select it."""

    since: tuple[int, int]
    call: int
    error: int = errno.ENOSYS
    arguments: tuple[tuple[int, int], ...] = ()


MISSING: Final = (
    Missing((3, 15), FCNTL, errno.EINVAL, ((1, 36),)),  # F_OFD_GETLK
    Missing((3, 15), FCNTL, errno.EINVAL, ((1, 37),)),  # F_OFD_SETLK
    Missing((3, 15), FCNTL, errno.EINVAL, ((1, 38),)),  # F_OFD_SETLKW
    Missing((3, 15), 316),  # renameat2
    Missing((3, 17), 318),  # getrandom
    Missing((3, 17), 319),  # memfd_create
    Missing((3, 18), 321),  # bpf
    Missing((3, 19), 322),  # execveat
    Missing((4, 2), SETSOCKOPT, errno.ENOPROTOOPT, ((1, SOL_IP), (2, 24))),  # IP_BIND_ADDRESS_NO_PORT
    Missing((4, 3), SETSOCKOPT, errno.ENOPROTOOPT, ((1, SOL_NETLINK), (2, 10))),  # NETLINK_CAP_ACK
    Missing((4, 5), 326),  # copy_file_range
    Missing((4, 11), 332),  # statx
    Missing((4, 12), SETSOCKOPT, errno.ENOPROTOOPT, ((1, SOL_NETLINK), (2, 11))),  # NETLINK_EXT_ACK
    Missing((4, 20), SETSOCKOPT, errno.ENOPROTOOPT, ((1, SOL_NETLINK), (2, 12))),  # NETLINK_GET_STRICT_CHK
    Missing((5, 1), 424),  # pidfd_send_signal
    Missing((5, 1), 425),  # io_uring_setup
    Missing((5, 3), 434),  # pidfd_open
    Missing((5, 3), 435),  # clone3
    Missing((5, 6), 437),  # openat2
    Missing((5, 8), 439),  # faccessat2
    Missing((5, 9), 436),  # close_range
    Missing((5, 11), 441),  # epoll_pwait2
)


def filter_program(features: list[Missing]) -> bytes:
    """Build the filter: instructions of struct sock_filter."""
    program = []
    for feature in features:
        conditions = [(0, feature.call)]
        conditions += [(FIRST_ARGUMENT + 8 * index, value) for index, value in feature.arguments]
        for position, (offset, value) in enumerate(conditions):
            to_next_feature = 2 * (len(conditions) - position - 1) + 1
            program += [(LOAD_WORD, 0, 0, offset), (JUMP_IF_EQUAL, 0, to_next_feature, value)]
        program.append((RETURN, 0, 0, RET_ERRNO | feature.error))
    program.append((RETURN, 0, 0, RET_ALLOW))
    return b"".join(struct.pack("HBBI", *instruction) for instruction in program)


def restrict(kernel: tuple[int, int]) -> None:
    install_filter([feature for feature in MISSING if feature.since > kernel])


def install_filter(features: list[Missing]) -> None:
    """Install the filter in this process, for good. Raises OSError."""
    program = filter_program(features)
    buffer = ctypes.create_string_buffer(program)
    header = struct.pack("HxxxxxxP", len(program) // 8, ctypes.addressof(buffer))
    libc = ctypes.CDLL(None, use_errno=True)
    for call in (
        (PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0),
        (PR_SET_SECCOMP, SECCOMP_MODE_FILTER, header, 0, 0),
    ):
        if libc.prctl(*call):
            raise OSError(ctypes.get_errno(), "prctl")


def main() -> None:
    major, minor = sys.argv[1].split(".")
    kernel = (int(major), int(minor))
    if kernel < (4, 8):
        ctypes.CDLL(None).personality(UNAME26)
    restrict(kernel)
    os.execvp(sys.argv[2], sys.argv[2:])


if __name__ == "__main__":
    main()
