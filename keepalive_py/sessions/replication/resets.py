"""Send a TCP reset again that arrived before this node had its connection.

TCP does not retransmit a reset, so the replicator does, once it has fetched the connection from a member.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from ipaddress import ip_address

from keepalive_py.kernel.codecs.conntrack_changes import FIVE_TUPLES, SIZES, FiveTuple
from keepalive_py.net import Endpoint
from keepalive_py.wire import probes
from keepalive_py.wire.tcp import RST


def send_resets(resets: Iterable[tuple[FiveTuple, int]]) -> None:
    """Send a reset for each pair of a packed 5-tuple and a sequence number. Raises OSError."""
    for five_tuple, sequence in resets:
        _, source, source_port, target, target_port = FIVE_TUPLES[SIZES[len(five_tuple)]].unpack(five_tuple)
        sender = Endpoint(ip_address(source), source_port)
        receiver = Endpoint(ip_address(target), target_port)
        with socket.socket(sender.family, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            packet = probes.segment(sender, receiver, sequence, RST)
            raw.sendto(packet, socket.MSG_DONTWAIT, (str(receiver.address), 0))
