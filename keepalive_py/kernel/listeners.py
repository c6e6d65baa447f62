"""The listening sockets of the calling thread's network namespace, from /proc/net (proc_net(5))."""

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


class Listener(NamedTuple):
    protocol: Protocol
    endpoint: Endpoint
    inode: int

    def takes(self, address: Address) -> bool:
        """Return whether it gets the packets to an address. One on `::` usually gets those of IPv4, too."""
        own = self.endpoint.address
        return own == address or (own.is_unspecified and own.version >= address.version)


def listeners(protocol: Protocol) -> Iterator[Listener]:
    """Raises OSError. Addresses are listed as words of 32 bits in the byte order of the host."""
    for suffix in ("", "6"):
        with (
            contextlib.suppress(FileNotFoundError),
            (thread_net() / f"{protocol.name.lower()}{suffix}").open() as lines,
        ):
            for words in map(str.split, islice(lines, 1, None)):
                if words[3] == LISTENING[protocol]:
                    text, port = words[1].split(":")
                    numbers = [int(text[at : at + 8], 16) for at in range(0, len(text), 8)]
                    address = ip_address(struct.pack(f"={len(numbers)}I", *numbers))
                    endpoint = Endpoint(getattr(address, "ipv4_mapped", None) or address, int(port, 16))
                    yield Listener(protocol, endpoint, int(words[9]))
                elif protocol is Protocol.TCP:  # listeners come first
                    break


def own_inodes() -> set[int]:
    """Return the inodes of the sockets of this process."""
    inodes = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # it was closed meanwhile
            if descriptor.is_socket():
                inodes.add(descriptor.stat().st_ino)
    return inodes
