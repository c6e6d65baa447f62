"""Small netlink queries of connection tracking: its failure counters, and a single entry.

They need CAP_NET_ADMIN, and return at once. The counters are also in /proc/net/stat/nf_conntrack, but the
kernels of Ubuntu lack that file.
"""

from __future__ import annotations

import errno
from collections import Counter
from typing import Final

from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs import conntrack, conntrack_changes
from keepalive_py.kernel.codecs.netlink import NETFILTER, NLMSG_DONE, NLMSG_ERROR, outcome
from keepalive_py.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket
from keepalive_py.net import Endpoint, Protocol
from keepalive_py.system.atomic_write import read_setting

SETTINGS: Final = "/proc/sys/net/netfilter"
# What a kernel without ctnetlink answers.
UNSUPPORTED: Final = (errno.EINVAL, errno.EOPNOTSUPP)


def read_number(name: str) -> int:
    """Return the setting `nf_conntrack_NAME`, or 0 without conntrack. Raises OSError."""
    try:
        return int(read_setting(f"{SETTINGS}/nf_conntrack_{name}"))
    except FileNotFoundError:
        return 0


def read_failures() -> dict[str, int]:
    """Return the counters of `conntrack.FAILURES` since boot, for the network namespace of this thread.

    The result is empty if the kernel does not have them. Raises KeepaliveError, OSError."""
    if not read_number("max"):  # conntrack is not loaded, and the request would load its module
        return {}
    sums = Counter[str]()
    with NetlinkSocket(NETLINK_NETFILTER) as channel:
        sequence = channel.reserve(1)
        channel.send(conntrack.statistics_request(sequence))
        for answer in channel.answers(sequence, sequence):
            if answer.type in (NLMSG_DONE, NLMSG_ERROR):
                number = outcome(answer).errno
                if number and number not in UNSUPPORTED:
                    raise KernelError("reading the counters of conntrack", number)
                break
            sums.update(conntrack.decode_failures(answer.payload[NETFILTER.size :]))
    return dict(sums)


def find_tcp_entry(source: Endpoint, destination: Endpoint) -> tuple[str, int] | None:
    """Return the state of a TCP connection and the seconds that its entry has left, or None without an entry.

    Raises KeepaliveError, OSError."""
    size = len(source.address.packed)
    ends = conntrack_changes.FIVE_TUPLES[size].pack(
        Protocol.TCP, source.address.packed, source.port, destination.address.packed, destination.port
    )
    with NetlinkSocket(NETLINK_NETFILTER) as channel:
        sequence = channel.reserve(1)
        channel.send(conntrack_changes.find(ends, size, sequence))
        answer = next(channel.answers(sequence, sequence))
        if answer.type != NLMSG_ERROR:
            entry = answer.payload[NETFILTER.size :]
            return conntrack.decode_state(entry, 0, len(entry), Protocol.TCP)
        number = outcome(answer).errno
    if number != errno.ENOENT:
        raise KernelError("looking for an entry of conntrack", number)
    return None
