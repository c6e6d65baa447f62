"""The sockets of the calling thread's network namespace, from /proc/net (proc_net(5))."""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterator
from ipaddress import ip_address
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.net import Address, Endpoint, Protocol

LISTENING: Final = {Protocol.TCP: "0A", Protocol.UDP: "07"}  # states in /proc/net
NOT_CLOSING: Final = ("01", "02", "0A")  # established, connecting, listening
LOCAL_COLUMN: Final = 1
STATE_COLUMN: Final = 3
INODE_COLUMN: Final = 9


class Listener(NamedTuple):
    protocol: Protocol
    endpoint: Endpoint
    inode: int

    def takes(self, address: Address) -> bool:
        """Return whether this socket gets the packets to an address.

        A socket on `::` is assumed to get IPv4 packets too, as it does unless it has set IPV6_V6ONLY.
        """
        own = self.endpoint.address
        return own == address or (own.is_unspecified and own.version >= address.version)


def listeners(protocol: Protocol) -> Iterator[Listener]:
    """Yield the listening TCP sockets or the unconnected UDP sockets, of both families. Raises OSError."""
    for suffix in ("", "6"):
        for words in _rows(f"{protocol.name.lower()}{suffix}"):
            if words[STATE_COLUMN] == LISTENING[protocol]:
                yield Listener(protocol, _endpoint(words[LOCAL_COLUMN]), int(words[INODE_COLUMN]))
            elif protocol is Protocol.TCP:  # the kernel lists the listeners first, so skip the connections
                break


def addresses_using(port: int) -> set[Address]:
    """Return the local addresses of the open TCP sockets with this port at either end. Raises OSError."""
    ending = f":{port:04X}"
    addresses = set()
    for table in ("tcp", "tcp6"):
        for _, local, remote, state, *_ in _rows(table):
            if state in NOT_CLOSING and (local.endswith(ending) or remote.endswith(ending)):
                addresses.add(_endpoint(local).address)
    return addresses


def _rows(table: str) -> Iterator[list[str]]:
    with contextlib.suppress(FileNotFoundError), (thread_net() / table).open() as lines:
        yield from map(str.split, islice(lines, 1, None))


def _endpoint(word: str) -> Endpoint:
    """Parse ADDRESS:PORT of /proc/net. The address is hex, in 32-bit words in the host's byte order."""
    text, port = word.split(":")
    numbers = [int(text[at : at + 8], 16) for at in range(0, len(text), 8)]
    address = ip_address(struct.pack(f"={len(numbers)}I", *numbers))
    return Endpoint(getattr(address, "ipv4_mapped", None) or address, int(port, 16))


def own_inodes() -> set[int]:
    """Return the inodes of the sockets of this process."""
    inodes = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # it was closed meanwhile
            if descriptor.is_socket():
                inodes.add(descriptor.stat().st_ino)
    return inodes
