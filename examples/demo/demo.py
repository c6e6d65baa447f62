"""Send real requests through a FULLNAT node, in network namespaces.

    python examples/demo/demo.py [--keep]

The node runs keepalive-py with the keepalived.conf beside this file: with IPVS if the kernel has it, else
with nftables. No other program is needed, and the network of this machine does not change. Each step fails if
the packets do not show what it says.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import socket
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel import namespaces
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.host import Host
from keepalive_py.lab.waiting import LabError, eventually
from keepalive_py.wire import toa

HERE = Path(__file__).resolve().parent
CLIENT, NODE, VIP = "198.51.100.7", "198.51.100.1", "192.0.2.10"
FIRST, SECOND, THIRD = SERVERS = ("10.2.0.11", "10.2.0.12", "10.2.0.13")
ANNOUNCED, *_ = INTERFACES = ("kavip", "kadrain", "kahold")  # of the announcer
REQUESTS = 60
TIMEOUT = 60.0  # s
TCP_SAVE_SYN, TCP_SAVED_SYN = 27, 28  # linux/tcp.h
HEADERS = 40  # bytes of IPv4 and TCP before the options
NO_TOA = "Client addresses are not sent to real servers: "


async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Reply with the address of this server, that of its peer, and the client in the TCP option."""
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
        await reader.readuntil(b"\r\n\r\n")
        connection = writer.get_extra_info("socket")
        syn = connection.getsockopt(socket.IPPROTO_TCP, TCP_SAVED_SYN, 256)
        client = toa.decode(toa.Layouts.TOA4.value, syn[HEADERS:])
        body = f"{connection.getsockname()[0]} {connection.getpeername()[0]} {client}\n"
        writer.write(f"HTTP/1.0 200 OK\r\n\r\n{body}".encode())


def request(connection: socket.socket) -> list[str]:
    with connection, connection.makefile() as reply:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return reply.read().split()[-3:]


class Demo:
    def __init__(self, home: Path, dataplane: str) -> None:
        self.client, self.node, self.servers = Host("client"), Host("node"), Host("servers")
        self.listeners: dict[str, asyncio.Server] = {}
        options = ("-G", "--watch", "--dataplane", dataplane, "--state-directory", str(home / "state"))
        self.daemon = KeepalivePy(self.node, home, options=options)
        text = (HERE / "keepalived.conf").read_text()
        self.daemon.config.write_text(text.replace("hold_down", f'state_directory "{home}"\n    hold_down'))

    def wire(self) -> None:
        """The real servers have a route to the local addresses, and none to the client."""
        self.client.connect("eth0", self.node, "front")
        self.servers.connect("eth0", self.node, "back")
        for name in INTERFACES:  # the daemon would need the module dummy to create them
            self.node.connect(name, self.node, f"{name}-end")
        self.client.add_addresses("eth0", f"{CLIENT}/24")
        self.node.add_addresses("front", f"{NODE}/24")
        self.node.add_addresses("back", "10.2.0.1/24")
        self.node.sysctl("net.ipv4.ip_forward", 1)
        self.servers.add_addresses("eth0", *(f"{address}/24" for address in SERVERS))
        self.servers.route("10.200.0.0/28", "10.2.0.1")

    def run(self) -> None:
        self.wire()
        self.start_servers()
        self.daemon.start_and_wait()
        dataplane = self.daemon.status()["table"]["dataplane"]
        if dataplane == "memory":
            raise LabError("this kernel can balance neither by IPVS nor by nftables")
        print(f"\n1. The node starts, with the {dataplane} dataplane, and checks its servers.")
        self.follow_announcer(is_announced=True)
        print("   No BGP daemon runs here: the demo routes what one would export from that interface.")
        self.count(1, 1, 1)

        print("\n2. One connection, in `keepalive-ctl sessions` and on its server.")
        self.show_connection()

        print(f"\n3. Server {SECOND} dies under traffic, and its share moves.")
        self.kill_under_traffic(SECOND)
        self.count(1, 0, 1)

        print(f"\n4. The weight of {FIRST} is edited to 3 in keepalived.conf, and the daemon applies it.")
        self.daemon.config.write_text(self.daemon.config.read_text().replace("weight 1", "weight 3", 1))
        self.count(3, 0, 1)

        print("\n5. All servers die, so the node attracts no traffic.")
        while self.listeners:
            self.servers.call(self.listeners.popitem()[1].close)
        self.follow_announcer(is_announced=False)

        print("\n6. They return.")
        self.start_servers()
        self.follow_announcer(is_announced=True)
        self.count(3, 1, 1)

    def start_servers(self) -> None:
        for address in SERVERS:
            listener = self.listeners[address] = self.servers.run(asyncio.start_server(answer, address, 80))
            listener.sockets[0].setsockopt(socket.IPPROTO_TCP, TCP_SAVE_SYN, 1)

    def follow_announcer(self, *, is_announced: bool) -> None:
        text = f"{VIP} is {'announced on' if is_announced else 'withdrawn from'} {ANNOUNCED}"
        eventually(lambda: (VIP in self.node.addresses(ANNOUNCED)) == is_announced, within=TIMEOUT, what=text)
        self.client.route(f"{VIP}/32", NODE, "add" if is_announced else "del")
        print(f"   {text}.")

    def connect(self) -> socket.socket:
        return self.client.call(socket.create_connection, (VIP, 80), TIMEOUT)

    def ctl(self, *words: str) -> list[str]:
        program = Path(self.daemon.program).with_name("keepalive-ctl")
        return self.node.output([str(program), *words]).splitlines()

    def count(self, *weights: int) -> None:
        """Wait until the kernel has these weights, then send requests and count the answers."""
        wanted = {
            f"{address}:80": str(weight) for address, weight in zip(SERVERS, weights, strict=True) if weight
        }

        def has_weights() -> bool:
            return wanted == {
                line.split()[1]: line.split()[3] for line in self.ctl("table") if "FNAT" in line
            }

        eventually(has_weights, within=TIMEOUT, what=f"the weights {wanted}", every=0.5)
        answers = Counter(request(self.connect())[0] for _ in range(REQUESTS))
        print(f"   {REQUESTS} requests:", *(f"{answers[address]:4} to {address}" for address in SERVERS))
        if [answers[address] * sum(weights) for address in SERVERS] != [REQUESTS * each for each in weights]:
            raise LabError(f"the requests do not follow the weights {weights}")

    def kill_under_traffic(self, address: str) -> None:
        """Send 20 requests a second, and count those that begin after the death and fail."""

        def send() -> None:
            with self.client.call(socket.socket) as connection:
                connection.settimeout(TIMEOUT)
                connection.connect((VIP, 80))
                if not request(connection):
                    raise ConnectionError("no answer")

        with ThreadPoolExecutor(REQUESTS) as clients:
            requests = []
            for number in range(-10, REQUESTS):
                if number == 0:
                    self.servers.call(self.listeners.pop(address).close)
                requests.append(clients.submit(send))
                time.sleep(0.05)
        failed = sum(each.exception() is not None for each in requests[-REQUESTS:])
        print(f"   With `redispatch`, {failed} of the next {REQUESTS} requests failed.")
        if failed:
            raise LabError("requests failed")

    def show_connection(self) -> None:
        connection = self.connect()
        own = f"{CLIENT}:{connection.getsockname()[1]}"
        rows = [line.split()[:6] for line in self.ctl("sessions", "--client", own)[:2]]
        for row in rows:
            print("   {:6}{:20}{:15}{:18}{:14}{}".format(*row))
        server, peer, client = request(connection)
        refusals = [line.partition(NO_TOA)[2] for line in self.daemon.lines() if NO_TOA in line]
        if client == own:
            print(f"   {server} is called by {peer}, and reads the client {client} in a TCP option.")
        elif refusals:
            print(f"   {server} is called by {peer}.")
            print(f"   Left out: the client's address, which needs root and eBPF.\n   ({refusals[0]})")
        else:
            raise LabError(f"{server} reads the client {client}, not {own}")

    def keep(self) -> None:
        print(f"\nEdit {self.daemon.config}, or try `keepalive-ctl status --control {self.daemon.control}`.")
        print("Press Ctrl-C to end.")
        while self.daemon.exit_status() is None:
            time.sleep(1)

    def close(self) -> None:
        if self.daemon.child is not None:
            self.daemon.stop()
        for host in (self.client, self.node, self.servers):
            host.close()


def enter_namespaces() -> bool:
    """Leave the network of this machine. Return whether that took a user namespace. Raises OSError."""
    try:
        namespaces.enter_new()
    except PermissionError:
        namespaces.enter_new_user()
        namespaces.enter_new()
    return Path("/proc/self/uid_map").read_text().split()[2] != str(0xFFFFFFFF)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keep", action="store_true", help="keep the node running until Ctrl-C")
    keep = parser.parse_args().keep
    try:
        is_plain_user = enter_namespaces()
    except OSError as error:
        print(f"Left out: ALL TRAFFIC, because network namespaces are not allowed here ({error.strerror}).")
        print(
            "Run the demo as root, in a container with --privileged. Now only checks are shown.\n", flush=True
        )
        os.execv(sys.executable, [sys.executable, str(HERE.parent / "health-checks/demo.py"), *sys.argv[1:]])
    print(f"client {CLIENT} --> {VIP}:80 [FULLNAT node] 10.200.0.1-15 --> servers {FIRST}-13")
    if is_plain_user:
        print("Without root, in a user namespace. Left out: IPVS, which needs root.")
    with tempfile.TemporaryDirectory(prefix="keepalive-demo.") as home:
        demo = Demo(Path(home), "nftables" if is_plain_user else "auto")
        try:
            demo.run()
            if keep:
                demo.keep()
        except (KeepaliveError, OSError) as error:
            print(f"Demo failed: {error}\nThe log of the daemon:\n{demo.daemon.tail()}", file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            pass
        finally:
            demo.close()
    print("\nDemo finished.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
