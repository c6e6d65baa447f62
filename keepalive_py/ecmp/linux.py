"""Compute the next hop that Linux selects for an IPv4 flow. Pure.

The kernel hashes the addresses of a flow (policy 0), or addresses, ports and protocol (policy 1), with
SipHash. The key is made from net.ipv4.fib_multipath_hash_seed (since Linux 6.11). If that is 0, and on older
kernels, the key is random and the next hop cannot be predicted. Both directions of a flow have the same hash,
since the smaller address and the smaller port come first.

Each next hop gets a part of the range of 31-bit numbers, in the order of the route and in proportion to its
weight. The upper 31 bits of the 32-bit hash select the part. With the weights 1 and 3, the first next hop
gets the hashes below 2**29.

For IPv6, the kernel also hashes the flow label and orders next hops differently. So for IPv6 this module
predicts nothing, and only serves to distribute simulated flows.

The hashed data has the layout of `struct flow_keys` from its field `basic` on (include/net/flow_dissector.h).
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Sequence
from typing import Final

from keepalive_py.ecmp.flow import Flow, NextHop
from keepalive_py.ecmp.siphash import siphash

# Values of net.ipv4.fib_multipath_hash_policy.
LAYER3: Final = 0
LAYER4: Final = 1
BITS: Final = 31
# n_proto, ip_proto, padding, then tags, vlan, cvlan and keyid, which are 0.
_BASIC: Final = struct.Struct("=HBx24x")
_PORTS: Final = struct.Struct(">HH4x")  # then the ICMP fields, which are 0


def flow_hash(flow: Flow, seed: int, policy: int = LAYER4) -> int:
    """Return the 31 bits that are compared with the bounds."""
    # As in the kernel, the key is the 32-bit seed four times, and a hash of 0 is replaced by 1.
    value = siphash(_keys(flow, policy), struct.pack("<4I", *(seed,) * 4)) & 0xFFFFFFFF
    return (value or 1) >> 1


def _keys(flow: Flow, policy: int) -> bytes:
    """Return the bytes that the kernel hashes, padded to a multiple of 8."""
    ends = sorted((flow.source.packed, flow.destination.packed), key=_sort_key)
    protocol = 0
    ports = (0, 0)
    if policy == LAYER4:
        protocol = int(flow.protocol)
        ports = _sorted_ports(flow.source_port, flow.destination_port)
    body = _BASIC.pack(0, protocol) + _PORTS.pack(*ports) + b"".join(ends)
    return body + bytes(-len(body) % 8)


def _sort_key(packed: bytes) -> int:
    """Return the number by which the kernel orders an address or port.

    It compares IPv4 addresses and ports as numbers in host byte order, and IPv6 addresses by memcmp.
    """
    return int.from_bytes(packed, "big" if len(packed) == 16 else sys.byteorder)


def _sorted_ports(source: int, destination: int) -> tuple[int, int]:
    low, high = sorted((source, destination), key=lambda port: _sort_key(port.to_bytes(2, "big")))
    return low, high


def choose(hash31: int, hops: Sequence[NextHop]) -> NextHop:
    """Return the first next hop whose upper bound is not below the hash."""
    total = sum(hop.weight for hop in hops)
    cumulative = 0
    for hop in hops:
        cumulative += hop.weight
        if hash31 <= _divide_rounded(cumulative << BITS, total) - 1:
            return hop
    return hops[-1]


def _divide_rounded(dividend: int, divisor: int) -> int:
    """Round as DIV_ROUND_CLOSEST of the kernel."""
    return (dividend + divisor // 2) // divisor
