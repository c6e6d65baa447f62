"""A pool whose second server dies under traffic, for each forwarding method."""

import asyncio
import contextlib
import json
import math
import socket
import struct
import time
from pathlib import Path
from typing import NamedTuple

from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import equal
from lab.daemons import QuickKeepalivePy
from lab.topology import VIP, Topology

PORT, CHECK_PORT = 7000, 7001
LOCAL = {4: "10.2.0.50", 6: "fd02::50"}
OF_CLIENTS = f"ip saddr != 10.2.0.1 tcp dport {PORT} tcp flags syn"
# The rule on the server for each fault. With "crash" and "hidden" it closes ports instead.
RULES = {
    "silent": "drop",
    "rejects": f"tcp dport {PORT} tcp flags syn reject",
    "denies clients": f"{OF_CLIENTS} reject with tcp reset",
    "ignores clients": f"{OF_CLIENTS} drop",
}


class Result(NamedTuple):
    """`answer` is the name of the server or of the error. `took` is the time to connect."""

    began: float
    took: float
    answer: str
    answered_after: float = math.inf

    @property
    def has_failed(self):
        return not self.answer.startswith("rs")


def set_rules(host, *rules, hook="prerouting", priority=0):
    text = "\n".join((f"type filter hook {hook} priority {priority}", *rules))
    table = f"table inet own\ndelete table inet own\ntable inet own {{\nchain c {{\n{text}\n}}\n}}\n"
    host.output(["nft", "-f", "-"], stdin=table)


class Named(asyncio.Protocol):
    def __init__(self, name, transports):
        self.name, self.transports = name, transports

    def connection_made(self, transport):
        self.transport = transport
        self.transports.add(transport)

    def connection_lost(self, error):
        self.transports.discard(self.transport)

    def data_received(self, data):
        self.transport.write(self.name.encode())


class Pool:
    def __init__(self, directory, dataplane, method="NAT", version=4, servers=2, make=QuickKeepalivePy):
        self.method, self.version = method, version
        self.topology = Topology(servers=servers, method=method.replace("FNAT", "NAT"))
        self.client, self.node, self.hosts = self.topology.client, self.topology.node, self.topology.hosts
        self.client.sysctl("net.ipv6.conf.eth0.accept_redirects", 0)
        self.client.sysctl("net.ipv4.ip_local_port_range", "1024 65535")
        self.client.ip("route add local 10.1.0.128/25 dev lo")
        self.node.ip(f"addr add {LOCAL[4]}/32 dev eth0", f"addr add {LOCAL[6]}/128 dev eth0 preferred_lft 0")
        options = ("-G", "--dataplane", dataplane, "--state-directory", str(directory / "state"))
        self.daemon = make(self.node, directory, options=options)
        self._listeners, self._transports = {}, {host: set() for host in self.hosts}
        for host in self.hosts:
            self.listen(host)

    def text(self, *lines, head="", port=PORT, check_port=CHECK_PORT, check="connect_timeout 2"):
        is_fullnat = self.method == "FNAT"
        check = f"TCP_CHECK {{\nconnect_port {check_port}\n{check}\n}}"
        servers = [f"real_server {self.address(host)} {port} {{\n{check}\n}}" for host in self.hosts]
        return "\n".join([
            f"local_address_group own {{\n{LOCAL[self.version]}\n}}" * is_fullnat,
            f"virtual_server {head or f'{VIP[self.version]} {PORT}'} {{",
            "protocol TCP" * ("fwmark" not in head),
            "delay_loop 5", "lvs_sched rr", f"lvs_method {self.method}", "laddr_group_name own" * is_fullnat,
            *lines, *servers, "}\n",
        ])  # fmt: skip

    def address(self, host):
        return self.topology.address(self.hosts.index(host) + 1, self.version)

    def run(self, text):
        self.daemon.config.write_text(text)
        self.daemon.start_and_wait() if self.daemon.child is None else self.daemon.reload_and_wait()

    def ctl(self, *words):
        program = str(Path(self.daemon.program).with_name("keepalive-ctl"))
        return self.node.output(["env", f"KEEPALIVE_CONTROL={self.daemon.control}", program, *words])

    def problems(self):
        return {each["kind"]: json.dumps(each) for each in self.daemon.status()["problems"]}

    def logged(self, words):
        return sum(words in line for line in self.daemon.lines())

    def wait_for_line(self, words, count=1):
        equal(lambda: self.logged(words), count, within=40, what=self.daemon.tail)

    def listen(self, host, address=None):
        for port in (PORT, CHECK_PORT):
            if (host, port) not in self._listeners:
                start = host.loop.create_server(
                    lambda: Named(host.name, self._transports[host]), address, port, backlog=4096
                )
                self._listeners[host, port] = host.run(start)

    def fail(self, host, fault):
        """Return when the fault is in force."""
        if fault in RULES:
            set_rules(host, RULES[fault])
        for port in {"crash": (PORT, CHECK_PORT), "hidden": (PORT,)}.get(fault, ()):
            host.call(self._listeners.pop((host, port)).close)
        return time.monotonic()

    def recover(self, host):
        self.listen(host)
        set_rules(host)

    def connect(self):
        return self.client.call(socket.create_connection, (VIP[self.version], PORT), 20)

    def ask(self, **options):
        return self.client.run(self.request(**options)).answer

    async def request(self, timeout=30, source="", port=PORT):
        loop, began, took = self.client.loop, time.monotonic(), timeout
        with socket.socket(socket.AF_INET if self.version == 4 else socket.AF_INET6) as client:
            client.setblocking(False)
            try:
                if source:
                    client.bind((source, 0))
                async with asyncio.timeout(timeout):
                    await loop.sock_connect(client, (VIP[self.version], port))
                    took = time.monotonic() - began
                    client.send(b"?")
                    answer = (await loop.sock_recv(client, 99)).decode()
                    return Result(began, took, answer, time.monotonic() - began)
            except OSError as error:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                return Result(began, took, type(error).__name__)

    @contextlib.contextmanager
    def traffic(self, rate, **options):
        """Begin connections at this rate, for two minutes at most. The list fills with their results."""
        results, stop = [], asyncio.Event()

        async def send():
            began = time.monotonic()
            async with asyncio.TaskGroup() as group:
                for number in range(1, 120 * rate):
                    task = group.create_task(self.request(**options))
                    task.add_done_callback(lambda done: results.append(done.result()))
                    if (pause := began + number / rate - time.monotonic()) > 0 or number % 50 == 0:
                        await asyncio.sleep(pause)
                    if stop.is_set():
                        break

        sending = asyncio.run_coroutine_threadsafe(send(), self.client.loop)
        try:
            yield results
        finally:
            self.client.call(stop.set)
            sending.result(120)

    def close(self):
        if self.daemon.child is not None and self.daemon.exit_status() is None:
            self.daemon.stop()
        for (host, _), listener in self._listeners.items():
            host.call(listener.close)
        for host, transports in self._transports.items():
            for transport in list(transports):
                host.call(transport.abort)
        self.topology.close()
        assert self.daemon.child is None or not self.logged("Traceback"), self.daemon.tail()


class EcmpPool(Pool):
    """Two FULLNAT nodes with session replication. The client spreads its flows over both."""

    def __init__(self, directory, dataplane):
        super().__init__(directory, dataplane, "FNAT")
        self.certificate, self.key = create_certificate(directory)
        second = self.second = Namespace("node2")
        link(self.topology.switch, second.name, second, "eth0")
        self.topology.switch.ip(f"link set {second.name} master bridge")
        second.sysctl("net.ipv4.ip_forward", 1)
        second.ip(
            "addr add 10.1.0.3/24 dev eth0", "addr add 10.2.0.2/24 dev eth0", f"addr add {VIP[4]} dev lo"
        )
        self.client.sysctl("net.ipv4.fib_multipath_hash_policy", 1)
        self.client.ip("route replace 10.99.0.0/24 nexthop via 10.1.0.1 nexthop via 10.1.0.3")
        for host in self.hosts:
            host.ip("route add 10.200.2.1 via 10.2.0.2")
        (home := directory / "second").mkdir()
        options = ("-G", "--dataplane", dataplane, "--state-directory", str(home / "state"))
        self.daemons = self.daemon, QuickKeepalivePy(second, home, options=options)

    def run(self, text):
        text += "session_replication {\nmember 10.2.0.1\nmember 10.2.0.2\nlocal_range 10.200.0.0/16\n"
        text += f"certificate {self.certificate}\nkey {self.key}\n}}\n"
        for number, daemon in enumerate(self.daemons, 1):
            daemon.config.write_text(text.replace(LOCAL[4], f"10.200.{number}.1"))
            daemon.start_and_wait()
        equal(self.find_buddies, [True, True], within=60, what="replication")

    def find_buddies(self):
        return [daemon.status()["session_replication"]["can_stop"] for daemon in self.daemons]

    def close(self):
        if self.daemons[1].child is not None:
            self.daemons[1].stop()
        self.second.close()
        super().close()
