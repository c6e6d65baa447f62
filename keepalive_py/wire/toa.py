"""The TCP option that carries a client's address behind FULLNAT. Pure.

The load balancer replaces the address of the client and sends it in a TCP option; a module on the real server
(`toa`, `ttm`) reads it there. Kind, length and layout differ between the modules:

| layout    | kind | bytes after kind and length               | read by                          |
|-----------|-----:|-------------------------------------------|----------------------------------|
| TOA4      |  254 | port, IPv4 address                        | toa of Alibaba, DPVS, Huawei; ttm |
| TOA6      |  254 | port, IPv6 address                        | toa of DPVS                      |
| UCLOUD    |  200 | port, IPv4 address                        | toa of UCloud                    |
| TTM6      |  254 | port, a magic number, IPv6 address        | declared by ttm (baidu/ttm), not read |

Numbers are in network order. RFC 9293 section 3.2 has the form of TCP options, RFC 4727
sets kinds 253 and 254 aside for experiments.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from keepalive_py.errors import WireError
from keepalive_py.net import Address, Endpoint

END_OF_OPTIONS: Final = 0
NO_OPERATION: Final = 1
# An option of kind 254 that begins with this number is TCP Fast Open (RFC 7413). The client's port is at that
# position, so `client_for_tests` avoids this port.
EXPERIMENT: Final = 0xF989
NETWORK4: Final = IPv4Address("198.18.0.0")  # RFC 2544: for tests, on no network
NETWORK6: Final = IPv6Address("2001:db8::")  # RFC 3849: for documentation


@dataclass(frozen=True, slots=True)
class Layout:
    """The form of the option that a module reads. `magic` is a number between port and address, if there is
    one."""

    name: str
    kind: int
    version: int  # of the address
    magic: int | None = None

    @property
    def length(self) -> int:
        """The size of the whole option in bytes."""
        magic_length = 0 if self.magic is None else 4
        address_length = 4 if self.version == 4 else 16
        return 4 + magic_length + address_length  # kind, length and port take four bytes


class Layouts(enum.Enum):
    """The known layouts. A configuration can define others with another kind."""

    TOA4 = Layout("toa4", 254, 4)
    TOA6 = Layout("toa6", 254, 6)
    UCLOUD = Layout("ucloud", 200, 4)
    TTM6 = Layout("ttm6", 254, 6, magic=0)  # the real magic number is not public; 0 is a placeholder


def encode(layout: Layout, client: Endpoint) -> bytes:
    """Encode the option. Raises WireError if the layout is for the other address family."""
    if client.address.version != layout.version:
        raise WireError(f"layout {layout.name} cannot carry {client}")
    head = struct.pack(">BBH", layout.kind, layout.length, client.port)
    magic = b"" if layout.magic is None else struct.pack(">I", layout.magic)
    return head + magic + client.address.packed


def decode(layout: Layout, options: bytes) -> Endpoint | None:
    """Return the client in the options of a segment, or None without the option."""
    for kind, payload in options_of(options):
        if kind == layout.kind and len(payload) == layout.length - 2:
            return _client(layout, payload)
    return None


def _client(layout: Layout, payload: bytes) -> Endpoint | None:
    port = struct.unpack_from(">H", payload)[0]
    rest = payload[2:]
    if layout.magic is not None:
        if struct.unpack_from(">I", rest)[0] != layout.magic:
            return None
        rest = rest[4:]
    address: Address = IPv4Address(rest) if layout.version == 4 else IPv6Address(rest)
    return Endpoint(address, port)


def options_of(raw: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the kind and payload of each option, up to the first incomplete one."""
    offset = 0
    while offset < len(raw) and raw[offset] != END_OF_OPTIONS:
        if raw[offset] == NO_OPERATION:
            offset += 1
            continue
        if offset + 1 >= len(raw):
            return
        length = raw[offset + 1]  # includes the two bytes of kind and length
        if not 2 <= length <= len(raw) - offset:
            return
        yield raw[offset], raw[offset + 2 : offset + length]
        offset += length


def pad(options: bytes) -> bytes:
    """Pad options to a multiple of four bytes, as a TCP header needs. Raises WireError for more than 40
    bytes."""
    padded = options + bytes([NO_OPERATION]) * (-len(options) % 4)
    if len(padded) > 40:
        raise WireError(f"{len(padded)} bytes of TCP options; at most 40 are possible")
    return padded


def client_for_tests(version: int, number: int) -> Endpoint:
    """Map `number`, 128 random bits, to an endpoint in a test network, which no real client has."""
    # The port is in 1024..65535. The address is in the /15 or /32 network, without its first and last
    # address.
    port = 1024 + number % 64512
    address: Address
    if version == 4:
        address = NETWORK4 + 1 + (number >> 16) % ((1 << 17) - 2)
    else:
        address = NETWORK6 + 1 + (number >> 16) % ((1 << 96) - 2)
    return Endpoint(address, port if port != EXPERIMENT else port - 1)
