"""Keeps the packets of tests and benchmarks on this machine.

`isolate` moves the process into a network namespace that has only loopback. Where namespaces are not allowed,
`guard` refuses every send beyond loopback, in this process and in the Python programs that it starts.
"""

from __future__ import annotations

import atexit
import ctypes
import os
import struct
import tempfile
from pathlib import Path

from isolation import guard
from keepalive_py.kernel import namespaces

INSIDE = "KEEPALIVE_ISOLATED"  # the namespace that a parent has made
OUTSIDE = "KEEPALIVE_OUTSIDE"  # a file for the namespace that it has left
OWN_NAMESPACE = "/proc/self/ns/net"
CAPABILITY_VERSION = 0x20080522  # linux/capability.h


def isolate(*, as_root: bool = True) -> None:
    """Cut this process and its future children off from the network. Call it before threads start.

    A plain user gets a user namespace, and with `as_root` is root in it."""
    if os.environ.get(INSIDE) == os.readlink(OWN_NAMESPACE) or os.environ.get("KEEPALIVE_BOOTED") == "1":
        return  # a kernel that was booted for the tests has no network card
    if guard.RECORD in os.environ:
        guard.install()
        return
    outside = os.open(OWN_NAMESPACE, os.O_RDONLY)
    try:
        if os.geteuid() != 0:
            os.environ.setdefault("LOGNAME", str(os.geteuid()))  # else pytest takes root's temporary folder
            namespaces.enter_new_user(as_root=as_root)
        namespaces.enter_new()
    except OSError:
        os.close(outside)
        _start_guard()
        return
    namespaces.set_loopback_up()
    os.environ[INSIDE] = os.readlink(OWN_NAMESPACE)
    os.environ.setdefault(OUTSIDE, f"/proc/{os.getpid()}/fd/{outside}")
    if os.geteuid() != 0:
        Path("/proc/sys/net/ipv4/ping_group_range").write_text(f"{os.getegid()} {os.getegid()}")
        ctypes.CDLL(None).capset(struct.pack("Ii", CAPABILITY_VERSION, 0), bytes(24))


def for_download() -> list[str]:
    """Return the words to put before a command that downloads packages."""
    return ["nsenter", f"--net={os.environ[OUTSIDE]}"] if OUTSIDE in os.environ else []


def _start_guard() -> None:
    descriptor, record = tempfile.mkstemp(prefix="keepalive-guard.")
    os.close(descriptor)
    atexit.register(os.unlink, record)
    os.environ[guard.RECORD] = record
    path = [str(Path(__file__).with_name("guarded")), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, path))
    guard.install()
