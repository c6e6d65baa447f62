"""Measures packets and connections per second of a node, with and without sending the client's address.

    python bench/client_address.py [ROUNDS [SECONDS]]

Run as root. Three network namespaces are a client, a node that routes, and a server; there is no IPVS, so
the difference is the eBPF program alone. Both ways are measured in turns, for SECONDS each. The rates are per
second of processor time: client, node and server are in this process. It prints the median of the fastest
quarter of ROUNDS, which the rest of the machine disturbed least, and the range of all.
"""

from __future__ import annotations

import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path

from isolated import isolate

from keepalive_py.client_address.ebpf.inserter import InsertProgram
from keepalive_py.config.blocks.toa import ToaInsert
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.net import Endpoint

SERVER, PORT = "10.2.0.2", 80
SEGMENT_BYTES = 1448  # data of a full segment with timestamps


class Network:
    def __init__(self) -> None:
        self.client, self.node, self.server = map(Namespace, ("client", "node", "server"))
        link(self.client, "eth0", self.node, "front")
        link(self.node, "back", self.server, "eth0")
        self.client.ip("addr add 10.1.0.2/24 dev eth0", "route add default via 10.1.0.1")
        self.node.ip("addr add 10.1.0.1/24 dev front", "addr add 10.2.0.1/24 dev back")
        self.server.ip(f"addr add {SERVER}/24 dev eth0", "route add default via 10.2.0.1")
        self.node.sysctl("net.ipv4.ip_forward", 1)
        # Segments as a network card receives them: not merged.
        self.client.output(["ethtool", "-K", "eth0", "tso", "off", "gso", "off"])
        self.listener = self.server.call(socket.create_server, (SERVER, PORT), backlog=512)
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        buffer = bytearray(1 << 20)
        while True:
            connection, _ = self.listener.accept()
            with connection:
                while connection.recv_into(buffer):
                    pass

    def connect(self) -> socket.socket:
        return self.client.call(socket.create_connection, (SERVER, PORT), 10)


def new_program() -> InsertProgram:
    program = InsertProgram()
    program.block = ToaInsert(interfaces=("front",))
    program.configured = {Endpoint(ip_address(SERVER), PORT)}
    return program


def packets(network: Network, seconds: float) -> float:
    """Return the segments per second of one upload."""
    data, sent = bytes(1 << 18), 0
    with network.connect() as connection:
        began = time.process_time()
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            sent += connection.send(data)
        return sent / SEGMENT_BYTES / (time.process_time() - began)


def connections(network: Network, seconds: float) -> float:
    """Return the connections per second, one after the other, each with a request."""

    def run() -> int:
        count, end = 0, time.monotonic() + seconds
        while time.monotonic() < end:
            with socket.create_connection((SERVER, PORT), 10) as connection:
                connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                connection.shutdown(socket.SHUT_WR)
                connection.recv(1)
            count += 1
        return count

    began = time.process_time()
    return network.client.call(run) / (time.process_time() - began)


def main() -> None:
    rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 80
    seconds = float(sys.argv[2]) if len(sys.argv) > 2 else 0.2
    network = Network()
    program = new_program()
    kinds: dict[str, Callable[[Network, float], float]] = {"packets": packets, "connections": connections}
    results: dict[tuple[str, bool], list[float]] = {
        (kind, way): [] for kind in kinds for way in (False, True)
    }
    for number in range(2 * rounds):
        inserts = bool(number % 2)
        if inserts:
            run_in(str(network.node.path), program.update)
        for kind, measure in kinds.items():
            results[kind, inserts].append(measure(network, seconds))
        if inserts:
            counters = {name: sum(values) for name, values in program.counters().items() if sum(values)}
            run_in(str(network.node.path), program.remove)
            program = new_program()
    print(f"{rounds} rounds of {seconds:g} s, load average {Path('/proc/loadavg').read_text().split()[0]}")
    for (kind, inserts), values in results.items():
        title = f"{kind}/s {'with' if inserts else 'without'} insertion"
        fastest = statistics.median(sorted(values)[-len(values) // 4 :])
        print(f"{title:<34} {fastest:>9,.0f}  ({min(values):,.0f} to {max(values):,.0f})")
    print("last round:", ", ".join(f"{name} {count}" for name, count in counters.items()))


if __name__ == "__main__":
    isolate()
    main()
