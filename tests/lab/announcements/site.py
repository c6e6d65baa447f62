"""A client, a switch with BIRD, nodes with FULLNAT and a routing daemon each, and one host of servers."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from string import Template

from releases.installation import Installation

from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.routing import PROCESSES, RouteWatch
from keepalive_py.lab.waiting import equal, eventually
from lab.announcements.routers import IN_ONE_RACK, ROUTERS, SWITCH, UNCONDITIONAL
from lab.daemons import KeepalivePy, PreloadedKeepalivePy
from lab.preload import Preload

PORTS = (80, 443)  # of the address; each has a pool of its own
NEW_PORT = 8443  # of the same address; a reload adds it
BYSTANDER_PORT = 8080  # of another address
TIMEOUT = 60.0  # s
UPGRADE_TIME = 3 * TIMEOUT  # the test of the new version, a stop and a start
CLIENT_TIMEOUT = 5.0  # s
CLIENTS = 24  # so many that each next hop gets one
# On the host's files in the test kernel, bgpd cannot reach zebra's socket, and exports each `network`.
TEMPORARY = "/run" if os.environ.get("KEEPALIVE_BOOTED") else None

SERVICE = """
virtual_server {address} {port} {{
    {name}
    lb_algo rr
    lb_kind FNAT
    laddr_group_name local
    protocol TCP
    delay_loop 1
    real_server {server} {port} {{
        TCP_CHECK {{
            retry 0
        }}
    }}
}}
"""
SIDE_FILE = """
local_address_group local {
    $local_lines
}
bgp_announcer {
    prefix $prefix
    state_directory $home/state
    hold_down 1
    drain_time 1
    $lines
}
"""
FOR_RENDERING = """
    local_as 65101
    router_id $router_id
    peer switch {
        address $switch
        local $own
        remote_as 65000
        bfd off
    }
"""


@dataclass(frozen=True)
class Setup:
    """`rule` is "any", "all", "names" for services of two owners, or "". `is_asked`: the block names the
    routing daemon. `is_preset`: the host has put the addresses on the announcer's interface."""

    router: str
    family: int = 4
    rule: str = ""
    is_asked: bool = True
    is_preset: bool = False
    nodes: int = 2

    @property
    def file(self):
        return (ROUTERS | UNCONDITIONAL)[self.router]


async def echo(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
        while data := await reader.read(1):
            writer.write(data)


def answers(connection):
    try:
        connection.sendall(b"?")
        return connection.recv(1) == b"?"
    except OSError:
        return False


@functools.cache
def preloaded(release):
    """Return an installation of a release that is never upgraded, and a preloader of it."""
    directory = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, directory)
    installation = Installation(directory, release)
    return installation, Preload(str(installation.bin / "python"))


class Site(contextlib.ExitStack):
    """The nodes run `release`, or else this checkout. If it `is_upgraded` later, the site has an installation
    of its own. Leaving the context ends all that the site has started."""

    def __init__(self, setup, *, dataplane="nftables", release=None, is_upgraded=False):
        super().__init__()
        self.setup = setup
        self.dataplane = dataplane
        self.release = release
        self.is_upgraded = is_upgraded
        self.numbers = range(1, setup.nodes + 1)
        self.vip = self._by_family("192.0.2.10", "2001:db8::10")
        self.bystander = self._by_family("192.0.2.11", "2001:db8::11")
        self.daemons = {}
        self.routers = {}

    def _by_family(self, four, six):
        return four if self.setup.family == 4 else six

    def address(self, host, network=2):
        return self._by_family(f"10.{network}.0.{host}", f"fd0{network}::{host}")

    def _assign(self, host, interface, network=2):
        return (
            f"address add {self.address(host, network)}{self._by_family('/24', '/64 nodad')} dev {interface}"
        )

    def local_addresses(self, number):
        return [self.address(200 + number)]

    def _parts(self, number):
        """Return the parts of a node's files that depend on the network. They are templates too."""
        return {**IN_ONE_RACK, "local_interface": "eth0", "for_rendering": FOR_RENDERING}

    def _fill(self, text, number=0, **more):
        with_parts = Template(text).safe_substitute(self._parts(number))
        return Template(with_parts).substitute(
            more,
            family=f"ipv{self.setup.family}",
            ip=self._by_family("ip", "ipv6"),
            bits=self._by_family(32, 128),
            prefix=self._by_family("192.0.2.0/24", "2001:db8::/64"),
            vip=self.vip,
            bystander=self.bystander,
            switch=self.address(254),
            own=self.address(number),
            router_id=f"10.2.0.{number}",
        )

    def _machine(self, name):
        machine = self.enter_context(contextlib.closing(Namespace(name)))
        machine.sysctl("net.ipv6.conf.default.accept_dad", 0)
        machine.sysctl("net.ipv4.ip_forward", 1)
        machine.sysctl("net.ipv6.conf.all.forwarding", 1)
        return machine

    def _plug(self, machine, host):
        link(machine, "eth0", self.switch, machine.name)
        self.switch.ip(f"link set {machine.name} master rack")
        machine.ip(self._assign(host, "eth0"), f"route add default via {self.address(254)}")

    def _start_router(self, kind, machine, text):
        home = self.directory / f"{machine.name}-router"
        home.mkdir(exist_ok=True)
        router = PROCESSES[kind](machine, home, text)
        self.callback(router.kill)
        router.start()
        return router

    def start(self):
        self.build()
        self.wait_announced()

    def build(self):
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(dir=TEMPORARY)))
        self.directory.chmod(0o755)  # FRR has its own user
        self.preload = None
        if self.is_upgraded:
            self.installation = Installation(self.directory / "release", self.release)
        elif self.release:
            self.installation, self.preload = preloaded(self.release)
        self._start_switch()
        self.servers = self._machine("servers")
        self._plug(self.servers, 100)
        for port in (*PORTS, NEW_PORT, BYSTANDER_PORT):
            server = self.servers.run(asyncio.start_server(echo, self.address(100), port))
            self.callback(self.servers.call, server.close)
        for number in self.numbers:
            self._start_node(number)

    def wait_announced(self):
        for address in (self.vip, self.bystander):
            self.wait_next_hops(*self.numbers, address=address)

    def _start_switch(self):
        self.switch = self._machine("switch")
        self.client = self._machine("client")
        link(self.client, "eth0", self.switch, "client")
        self.switch.ip("link add rack up address 02:00:00:00:00:fe type bridge mcast_snooping 0")
        self.switch.ip(self._assign(254, "rack"), self._assign(254, "client", network=9))
        self.client.ip(self._assign(1, "eth0", network=9), f"route add default via {self.address(254, 9)}")
        self.switch.sysctl(f"net.ipv{self.setup.family}.fib_multipath_hash_policy", 1)
        text = self._fill(SWITCH)
        for number in self.numbers:
            text += f"protocol bgp from node {{ neighbor {self.address(number)} as 65101; }}\n"
        self._start_router("bird", self.switch, text)
        self.watch = self.enter_context(contextlib.closing(RouteWatch(self.switch, self.directory)))

    def _boot(self, number):
        node = self._machine(f"node{number}")
        self._plug(node, number)
        names = {self.setup.file.interface, "kadrain", "kahold"} - {"lo"}
        for name in sorted(names):  # not each kernel has dummy links
            node.ip(f"link add {name} up type bridge")
        return node

    def _start_node(self, number):
        file = self.setup.file
        node = self._boot(number)
        if self.setup.is_preset:
            node.ip(*(f"address add {each} dev {file.interface}" for each in (self.vip, self.bystander)))
        home = self.directory / node.name
        home.mkdir()
        options = ("-G", "--dataplane", self.dataplane, "--state-directory", f"{home}/state")
        if self.is_upgraded:
            daemon = KeepalivePy(node, home, options=options)
        else:
            daemon = PreloadedKeepalivePy(node, home, self.preload, options=options)
        if self.release:
            daemon.program = str(self.installation.bin / "keepalive-py")
        self.daemons[number] = daemon
        self._write_files(number, home)
        text = (
            self._fill(file.text, number) or self.ctl(number, f"render {file.kind} -f {daemon.config}").stdout
        )
        self.routers[number] = self._start_router(file.kind, node, text)
        self.callback(daemon.kill)
        daemon.start_and_wait()

    def _write_files(self, number, home):
        setup = self.setup
        lines = [f"interface {setup.file.interface}"]
        if setup.is_asked:
            location = PROCESSES[setup.file.kind].location(Path(f"{home}-router"))
            lines.append(f"routing_daemon {setup.file.kind} {location}")
        if setup.rule in ("any", "all"):
            lines.append(f"rule {setup.rule}")
        if not setup.file.text:
            lines.append(self._fill("$for_rendering", number))
        interface = self._parts(number)["local_interface"]
        local_lines = "\n".join(f"{address} {interface}" for address in self.local_addresses(number))
        (home / "keepalive_py.conf").write_text(
            self._fill(SIDE_FILE, number, home=home, lines="\n".join(lines), local_lines=local_lines)
        )
        text = SERVICE.format(address=self.bystander, port=BYSTANDER_PORT, server=self.address(100), name="")
        for port in PORTS:
            text += self._service(port)
        (home / "keepalived.conf").write_text(text)

    def _service(self, port):
        name = f"name team{port}" if self.setup.rule == "names" else ""
        return SERVICE.format(address=self.vip, port=port, server=self.address(100), name=name)

    # What happens to it.

    def ctl(self, number, words):
        daemon = self.daemons[number]
        program = Path(daemon.program).with_name("keepalive-ctl")
        argv = [program, *words.split()]
        return daemon.namespace.call(subprocess.run, argv, capture_output=True, text=True, timeout=TIMEOUT)

    def drain(self, number, target="--node", seconds=30):
        return self.ctl(number, f"drain {target} --wait {seconds}s --control {self.daemons[number].control}")

    def set_dead_pools(self, dead):
        """Have the servers refuse each of these pairs of a node and a port."""
        ip = self._by_family("ip", "ip6")
        rules = ""
        for number, port in sorted(dead):
            sources = ", ".join((self.address(number), *self.local_addresses(number)))
            rules += f"{ip} saddr {{ {sources} }} tcp dport {port} reject with tcp reset\n"
        chain = f"chain input {{\ntype filter hook input priority 0\n{rules}}}"
        self.servers.output(["nft", "-f", "-"], stdin=f"flush ruleset\ntable inet dead {{\n{chain}\n}}\n")

    def add_port(self, number):
        """Add NEW_PORT to a node's file, and reload if its daemon runs."""
        daemon = self.daemons[number]
        with daemon.config.open("a") as file:
            file.write(self._service(NEW_PORT))
        if daemon.exit_status() is None:
            daemon.reload_and_wait()

    def upgrade(self, number):
        """Have a running daemon continue as the installed version."""
        daemon = self.daemons[number]
        starts = daemon.lines().count("Startup complete")
        daemon.send(signal.SIGRTMIN + 10)
        eventually(
            lambda: daemon.lines().count("Startup complete") > starts, within=UPGRADE_TIME, what=daemon.tail
        )

    # What the switch and the client see.

    def next_hops(self, address=None):
        argv = ["ip", f"-{self.setup.family}", "-json", "route", "show", address or self.vip]
        routes = json.loads(self.switch.output(argv))
        gateways = {hop.get("gateway") for route in routes for hop in route.get("nexthops", [route])}
        return {number for number in self.numbers if self.address(number) in gateways}

    def wait_next_hops(self, *numbers, address=None, within=TIMEOUT):
        equal(lambda: self.next_hops(address), set(numbers), within=within, what=self.tails)

    def tails(self):
        return "".join(f"\nnode{number}:\n{daemon.tail()}" for number, daemon in self.daemons.items())

    def connect(self, port):
        """Raises OSError."""
        address = self.bystander if port == BYSTANDER_PORT else self.vip
        return self.client.call(socket.create_connection, (address, port), CLIENT_TIMEOUT)

    def is_served(self, port):
        try:
            with self.connect(port) as connection:
                return answers(connection)
        except OSError:
            return False

    def serves_all(self, port):
        return all(self.is_served(port) for _ in range(CLIENTS))
