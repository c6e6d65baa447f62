r"""How many clients a node with `redispatch` loses while it is busy, and what an ejection costs.

    python bench/busy_node.py stopped    # 200 services, and the daemon gets SIGSTOP
    python bench/busy_node.py tls        # 20,000 servers, beside HTTPS checks that fill the daemon's core
    python bench/busy_node.py ejection   # its CPU time beside 200,000 flows and beside 2,000
    LIMIT=3000 CLOCK=real tests/kernel/boot python bench/busy_node.py ejection --dataplane ipvs --services 20
    LIMIT=3000 CLOCK=virtual tests/kernel/boot python bench/busy_node.py flows --dataplane ipvs

It needs root. The node is that of cloud_node.py with 14 racks, of which two fall silent. From then on 200
clients a second come for 10 s, and each waits for 5 s. They repeat a SYN after each second, or with
`tcp_syn_linear_timeouts=0` after 1 and 3 s. `--without-redispatch` is the control. The other flows are UDP
without answers, like syslog. Each figure is the median of its runs. The daemon is busy while one of its
threads runs or waits for a processor, so that share can exceed 100 %.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import select
import signal
import socket
import ssl
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cloud_node import CLIENT_RATE, CloudNode, block
from isolated import isolate

from keepalive_py.kernel.namespaces import run_in
from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.daemons import installed_program

RACKS: Final = 14
SILENT: Final = (5, 8)
CLIENT_TIME: Final = 10  # s
SERVICES: Final = {"stopped": 200, "tls": 1430, "flows": 200, "ejection": 50}
MANY_FLOWS: Final = 200_000
FEW_FLOWS: Final = 2000
SYSLOG: Final = ("198.18.255.1", 514)
FIRST_SENDER: Final = int(ip_address("10.128.0.1"))
IP_PKTINFO: Final = 8
TLS_PORT: Final = 8443
TLS_SERVERS: Final = 2000  # each is due every second


def syslog_service() -> str:
    settings = ("protocol UDP", "lvs_sched rr", "lvs_method FNAT", "laddr_group_name local", "redispatch off")
    server = block("real_server 10.79.0.1 514")
    return block("virtual_server {} {}".format(*SYSLOG), *settings, "observe_clients off", server)


def https_services() -> str:
    """Return the services of another team, which no client of this benchmark uses."""
    check = block("SSL_GET", "connect_timeout 10", block("url", "path /"))
    text = ""
    for number in range(TLS_SERVERS // 10):
        servers = [block(f"real_server 10.78.{number}.{host} {TLS_PORT}", check) for host in range(1, 11)]
        settings = ("protocol TCP", "lvs_sched rr", "lvs_method NAT", "delay_loop 1")
        text += block(f"virtual_server 198.19.0.{number + 1} 443", *settings, *servers)
    return text


def add_flows(node: CloudNode, first: int, last: int) -> None:
    """Send one datagram from each of these senders. Its flow lasts for 300 s."""

    def send() -> None:
        for start in range(first, last, 100):
            with socket.socket(type=socket.SOCK_DGRAM) as sender:  # another port for each hundred
                for number in range(start, start + 100):
                    source = struct.pack(">III", 0, FIRST_SENDER + number, 0)
                    sender.sendmsg([b"log"], [(socket.IPPROTO_IP, IP_PKTINFO, source)], 0, SYSLOG)

    node.client.ip("route replace local 10.128.0.0/12 dev lo")
    run_in(str(node.client.path), send)
    node.wait_until_calm()


def count_flows(node: CloudNode) -> int:
    return int(node.host.output(["sysctl", "-n", "net.netfilter.nf_conntrack_count"]))


@contextlib.contextmanager
def stopped(node: CloudNode) -> Iterator[None]:
    os.kill(node.daemon.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(node.daemon.pid, signal.SIGCONT)


def measure_lost_clients(node: CloudNode, case: str, runs: int) -> None:
    for linear_timeouts in (4, 0):
        node.client.sysctl("net.ipv4.tcp_syn_linear_timeouts", linear_timeouts)
        lost = []
        shares = []
        for _ in range(runs):
            node.wait_until_healthy(calm_time=0 if case == "tls" else 10)
            flows = count_flows(node)
            began = time.monotonic()
            busy_before = node.busy_time()
            with stopped(node) if case == "stopped" else contextlib.nullcontext(), node.silent_racks(*SILENT):
                lost.append(node.count_lost_clients(CLIENT_TIME))
            shares.append((node.busy_time() - busy_before) / (time.monotonic() - began))
        clients = CLIENT_TIME * CLIENT_RATE
        print(
            f"{case}, tcp_syn_linear_timeouts={linear_timeouts}: {statistics.median(lost) / clients:.2%} lost"
            f" ({lost} of {clients}); {flows:,} flows; the daemon is busy: {statistics.median(shares):.0%}",
            flush=True,
        )


def cost_of_ejection(node: CloudNode) -> float:
    """Return the CPU time that a silent rack adds to the same clients, for each ejected server."""

    def cost_of_clients() -> float:
        before = node.cpu_time()
        node.count_lost_clients(4, rate=node.services)
        return node.cpu_time() - before

    def count_ejections() -> int:
        return sum("Ejecting" in line for line in node.daemon.lines())

    node.wait_until_healthy()
    usual = cost_of_clients()
    earlier = count_ejections()
    with node.silent_racks(*SILENT):
        cost = cost_of_clients()
    return (cost - usual) / (count_ejections() - earlier)


def measure_ejections(node: CloudNode, runs: int) -> None:
    medians = []
    for first, last in ((0, FEW_FLOWS), (FEW_FLOWS, MANY_FLOWS)):
        add_flows(node, first, last)
        costs = [round(1000 * cost_of_ejection(node), 1) for _ in range(runs)]
        medians.append(statistics.median(costs))
        print(f"an ejection beside {count_flows(node):,} flows: {medians[-1]:.1f} ms {costs}", flush=True)
    print(f"ratio: {medians[1] / medians[0]:.2f}")


def start_https_servers(node: CloudNode, directory: Path) -> None:
    command = [sys.executable, __file__, "--serve-https", *map(str, create_certificate(directory))]
    servers = node.servers.call(subprocess.Popen, command)
    node.callback(servers.wait)
    node.callback(servers.kill)


def serve_https(certificate: str, key: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    context.num_tickets = 0
    listener = socket.create_server(("", TLS_PORT), backlog=4096)
    poll = select.epoll()
    poll.register(listener, select.EPOLLIN)
    peers: dict[int, ssl.SSLSocket] = {}
    while True:
        for descriptor, _ in poll.poll():
            if descriptor == listener.fileno():
                plain, _ = listener.accept()
                plain.setblocking(False)
                with contextlib.suppress(OSError):
                    peer = context.wrap_socket(plain, server_side=True, do_handshake_on_connect=False)
                    peers[peer.fileno()] = peer
                    poll.register(peer, select.EPOLLIN)
                continue
            try:
                if peers[descriptor].recv(1000):
                    peers[descriptor].send(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")
            except ssl.SSLWantReadError:
                continue
            except OSError:
                pass
            peers.pop(descriptor).close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("case", choices=SERVICES)
    parser.add_argument("--services", type=int, help="each has 14 servers")
    parser.add_argument("--dataplane", choices=("nftables", "ipvs"), default="nftables")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--without-redispatch", action="store_true")
    given = parser.parse_args()
    services = given.services or SERVICES[given.case]
    with (
        tempfile.TemporaryDirectory() as home,
        CloudNode(Path(home), services, has_checks=given.case in ("stopped", "tls"), racks=RACKS) as node,
    ):
        if os.environ.get("KEEPALIVE_BOOTED"):  # that kernel's limit follows its small memory
            node.settings = node.settings.replace("conntrack_memory 0", f"expected_sessions {2 * MANY_FLOWS}")
        if given.without_redispatch:
            node.settings = node.settings.replace("redispatch", "")
        node.more_services = syslog_service()
        node.start(installed_program(), given.dataplane)
        node.hold_connections(RACKS * services)
        if given.case == "ejection":
            measure_ejections(node, given.runs)
            return
        if given.case == "flows":
            add_flows(node, 0, MANY_FLOWS)
        if given.case == "tls":
            start_https_servers(node, Path(home))
            node.more_services += https_services()
            node.write()
            node.daemon.reload_and_wait()
        measure_lost_clients(node, given.case, given.runs)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve-https"]:
        serve_https(*sys.argv[2:])
    isolate()
    main()
