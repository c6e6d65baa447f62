"""Servers that answer a SYN late. Not every kernel has netem, so this holds the SYNs back by itself."""

import socket
import struct
from ipaddress import ip_address

from keepalive_py.net import Endpoint
from keepalive_py.wire import probes, tcp

ETH_P_IP = 0x0800
DELAY = 1.5  # s


def rule_for(address):
    """Return the rule for the servers' host that keeps the original SYNs from its sockets."""
    return f"iifname eth0 ip daddr {address} tcp flags syn drop"


class SlowHandshakes:
    """Delivers each SYN for one of `addresses` again after DELAY. The host needs `rule_for` each of them."""

    def __init__(self, host):
        self.addresses = set()
        self._host = host
        self._capture = host.call(socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM)
        self._capture.bind(("eth0", ETH_P_IP))
        self._raw = host.call(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
        self._timers = []
        host.call(host.loop.add_reader, self._capture, self._read)

    def _read(self):
        packet = self._capture.recv(100)
        source, target = ip_address(packet[12:16]), ip_address(packet[16:20])
        if packet[9] != socket.IPPROTO_TCP or packet[33] != tcp.SYN or str(target) not in self.addresses:
            return
        source_port, target_port, sequence = struct.unpack_from(">HHI", packet, 20)
        syn = probes.segment(Endpoint(source, source_port), Endpoint(target, target_port), sequence, tcp.SYN)
        self._timers.append(self._host.loop.call_later(DELAY, self._raw.sendto, syn, (str(target), 0)))

    def close(self):
        def stop():
            self._host.loop.remove_reader(self._capture)
            for timer in self._timers:
                timer.cancel()

        self._host.call(stop)
        self._capture.close()
        self._raw.close()
