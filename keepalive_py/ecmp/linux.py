"""Compute the next hop that Linux selects for an IPv4 flow. Pure.

The kernel hashes the addresses of a flow (policy 0), or addresses, ports and protocol (policy 1), with
SipHash. The key is made from net.ipv4.fib_multipath_hash_seed (since Linux 6.11). If that is 0, and on older
kernels, the key is random and the next hop cannot be predicted. Both directions of a flow have the same hash,
since the smaller address and the smaller port come first. The upper 31 bits are compared with the bound of
each next hop, in the order of the route.

IPv6 also hashes the flow label and orders next hops differently: there this hash only distributes simulated
flows.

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
    value = siphash(_keys(flow, policy), struct.pack("<4I", *(seed,) * 4)) & 0xFFFFFFFF
    return (value or 1) >> 1


def _keys(flow: Flow, policy: int) -> bytes:
    ends = sorted((flow.source.packed, flow.destination.packed), key=_sort_key)
    protocol = 0
    ports = (0, 0)
    if policy == LAYER4:
        protocol = int(flow.protocol)
        ports = _sorted_ports(flow.source_port, flow.destination_port)
    body = _BASIC.pack(0, protocol) + _PORTS.pack(*ports) + b"".join(ends)
    return body + bytes(-len(body) % 8)


def _sort_key(packed: bytes) -> int:
    """The kernel compares IPv4 addresses and ports as numbers in host byte order, IPv6 addresses by
    memcmp."""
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
