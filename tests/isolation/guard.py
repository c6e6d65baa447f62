"""Refuses and records the sends of this process beyond loopback, by an audit hook (PEP 578)."""

from __future__ import annotations

import errno
import functools
import os
import socket
import sys
from ipaddress import ip_address
from typing import Any

RECORD = "KEEPALIVE_GUARD"  # names the file that gets a line for each refusal
RING = "keepalive_py.probing.ring"
SENDS = frozenset(("socket.connect", "socket.sendto", "socket.sendmsg"))
LOOKUPS = frozenset(("socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"))


def install() -> None:
    record = os.environ[RECORD]
    sys.addaudithook(lambda event, arguments: _check(record, event, arguments))


def refusals() -> list[str]:
    """Return what all guarded processes have tried so far."""
    if RECORD not in os.environ:
        return []
    with open(os.environ[RECORD]) as lines:
        return lines.read().splitlines()


def _check(record: str, event: str, arguments: tuple[Any, ...]) -> None:
    if event == "mmap.__new__" and RING in sys.modules:  # a ring maps its queues before it connects
        _audit_ring(sys.modules[RING].Ring)
    if event in LOOKUPS and _needs_name_server(arguments[0], reverse=event.endswith("addr")):
        raise socket.gaierror(socket.EAI_AGAIN, "tests have no name server")
    if event in SENDS and isinstance(arguments[1], tuple) and arguments[0].family != socket.AF_NETLINK:
        host = arguments[1][0]
        if not _is_loopback(host):
            with open(record, "a") as lines:
                lines.write(f"{host} by {os.environ.get('PYTEST_CURRENT_TEST', sys.argv[0])}\n")
            raise OSError(errno.ENETUNREACH, f"tests may not send to {host}")


@functools.cache
def _audit_ring(ring_class: Any) -> None:
    """Have io_uring, which connects without the socket module, raise the same event."""
    connect = ring_class.connect

    def audited(ring: Any, handler: Any, sock: Any, address: bytes, request: bytes) -> Any:
        packed = address[4:8] if sock.family == socket.AF_INET else address[8:24]
        sys.audit("socket.connect", sock, (str(ip_address(packed)),))
        return connect(ring, handler, sock, address, request)

    ring_class.connect = audited


def _is_loopback(host: Any) -> bool:
    try:
        address = ip_address(host)
    except ValueError:
        return host in ("localhost", "lo", "", None)
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback or address.is_unspecified


def _needs_name_server(host: Any, *, reverse: bool) -> bool:
    if _is_loopback(host):
        return False
    try:
        ip_address(host)
    except ValueError:
        return True
    return reverse
