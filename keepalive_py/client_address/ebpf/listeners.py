"""Prepares listening sockets that are older than the eBPF program of a real server.

The program reads the client's address from a TCP option, and may need the connection's SYN for that. So it
sets TCP_SAVE_SYN on each socket that begins to listen. For sockets that were listening before, this module
sets the option, on a copy of the other process's descriptor (pidfd_getfd(2)).

The SYN is needed only on sockets that wait for data (TCP_DEFER_ACCEPT, the default of Apache), and only if
the first request fills a whole segment, which then has no room for the option.

Needs CAP_SYS_PTRACE and Linux 5.6. These functions block.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from keepalive_py.system.syscalls import syscall

__all__ = ["save_syn"]

TCP_SAVE_SYN: Final = 27  # linux/tcp.h
# In /proc/net/tcp.
STATE_COLUMN: Final = 3
INODE_COLUMN: Final = 9
LISTEN: Final = "0A"


def save_syn(proc: Path = Path("/proc")) -> int:
    """Have the kernel keep the SYN on all listening TCP sockets, and return their number."""
    done: set[str] = set()
    listening: dict[str, set[str]] = {}  # by network namespace
    for process in proc.glob("[0-9]*"):
        with suppress(OSError):  # processes end meanwhile
            namespace = os.readlink(process / "ns/net")
            if namespace not in listening:
                listening[namespace] = set(_listening(process))
            if listening[namespace] <= done:
                continue
            for descriptor in (process / "fd").iterdir():
                with suppress(OSError):  # a busy server closes descriptors meanwhile
                    name = os.readlink(descriptor)
                    if name in listening[namespace] and name not in done:
                        _save_syn(int(process.name), int(descriptor.name))
                        done.add(name)
    return len(done)


def _listening(process: Path) -> Iterator[str]:
    """Yield the listening sockets in the namespace of a process, as /proc/PID/fd names them."""
    for name in ("net/tcp", "net/tcp6"):
        if not (process / name).exists():  # a kernel with ipv6.disable=1
            continue
        for line in (process / name).read_text().splitlines()[1:]:
            fields = line.split()
            if fields[STATE_COLUMN] == LISTEN:
                yield f"socket:[{fields[INODE_COLUMN]}]"


def _save_syn(process: int, descriptor: int) -> None:
    """Raises OSError."""
    pidfd = syscall("pidfd_open", process, 0)
    try:
        copy = syscall("pidfd_getfd", pidfd, descriptor, 0)
        with closing(socket.socket(fileno=copy)) as listener:
            listener.setsockopt(socket.IPPROTO_TCP, TCP_SAVE_SYN, 1)
    finally:
        os.close(pidfd)
