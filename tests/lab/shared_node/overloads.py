"""The traffic that fills the conntrack table. Nobody asks whether it succeeds."""

import asyncio
import contextlib
import random
import socket
import struct
from ipaddress import ip_address, ip_network

from keepalive_py.net import Endpoint
from keepalive_py.wire.tcp import SYN, Segment, encode
from lab.shared_node import servers
from lab.shared_node.history import OVERLOAD_BEGINS, OVERLOAD_ENDS, PORTS
from lab.shared_node.node import CROWD, FORGED, NODE, SERVER, VIP, abort, open_socket

IP_PKTINFO = 8
BURST_INTERVAL = 0.1  # s
ADDRESSES = {name: ip_network(name) for name in (CROWD, FORGED)}


def encode_syn(source, target, sequence):
    segment = encode(Segment(source, target, sequence, 0, SYN))
    addresses = source.address.packed + target.address.packed
    return struct.pack("!BxH4xBB2x8s", 0x45, 20 + len(segment), 64, socket.IPPROTO_TCP, addresses) + segment


class Overload:
    """Begins the flows of one history on the client host."""

    def __init__(self, host, history):
        self._host = host
        self._history = history
        self._port = PORTS.get(history.noisy, 0)
        self._chance = random.Random(history.seed)
        self._loop = asyncio.get_running_loop()
        self.connections = set()
        self._datagrams = open_socket(host, socket.SOCK_DGRAM)
        self._raw = open_socket(host, socket.SOCK_RAW, socket.IPPROTO_RAW)

    async def play(self):
        begin_flow = getattr(self, "_" + self._history.overload.replace(" ", "_"))
        began = self._loop.time() + OVERLOAD_BEGINS
        count = int(self._history.rate * (OVERLOAD_ENDS - OVERLOAD_BEGINS))
        for number in range(count):
            if (early := began + number / self._history.rate - self._loop.time()) > 0:
                await asyncio.sleep(early + BURST_INTERVAL)
            begin_flow()

    def close(self):
        for connection in self.connections:
            self._loop.remove_writer(connection)
            self._loop.remove_reader(connection)
            abort(connection)
        self._datagrams.close()
        self._raw.close()

    def _any_address(self, network):
        return ADDRESSES[network][self._chance.randrange(1, 1_000_000)]

    def _connect(self, address, port):
        connection = open_socket(self._host)
        connection.bind((str(self._any_address(CROWD)), 0))
        connection.connect_ex((address, port))
        self.connections.add(connection)
        return connection

    def _short_clients(self):
        connection = self._connect(VIP, self._port)
        self._loop.add_writer(connection, self._request_page, connection)

    def _request_page(self, connection):
        self._loop.remove_writer(connection)
        with contextlib.suppress(OSError):
            connection.send(servers.PAGE)
        self._loop.add_reader(connection, self._read_page, connection)

    def _read_page(self, connection):
        self._loop.remove_reader(connection)
        self.connections.discard(connection)
        with connection, contextlib.suppress(OSError):
            connection.recv(1)

    def _lasting_clients(self):
        self._connect(VIP, self._port)

    def _routed_connections(self):
        self._connect(SERVER, PORTS["database"])

    def _unfinished_handshakes(self):
        source = Endpoint(self._any_address(FORGED), self._chance.randrange(1024, 65536))
        target = Endpoint(ip_address(VIP), self._port)
        self._raw.sendto(encode_syn(source, target, self._chance.getrandbits(32)), (VIP, 0))

    def _datagrams_to(self, address, port):
        source = bytes(4) + self._any_address(CROWD).packed + bytes(4)
        self._datagrams.sendmsg([b"?"], [(socket.IPPROTO_IP, IP_PKTINFO, source)], 0, (address, port))

    def _udp_flows(self):
        self._datagrams_to(VIP, self._port)

    def _stray_datagrams(self):
        self._datagrams_to(NODE, self._chance.randrange(20_000, 30_000))
