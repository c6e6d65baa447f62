"""The machines that docs/teams.md asks for, and a reader that runs its commands as they are printed.

The nodes have a systemd of their own, with the real units of FRR, etcd and the daemon. `ssh` on a node makes
the server restart its application, during which it refuses connections. The first server also has the
git repository.
"""

import asyncio
import contextlib
import re
import shutil
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.routing import FrrProcess
from lab.debian import ROOT, Machine
from lab.soak import guide as first_cluster
from lab.soak.site import DROP_INS, INTERFACES
from lab.systemd import UNITS

GUIDE = (ROOT / "docs/teams.md").read_text()
SECTIONS = dict(re.findall(r"(?ms)^## ([^\n]*)\n(.*?)(?=^## |\Z)", GUIDE))
NODES, LATER_NODE, SERVERS = (1, 2, 3), 4, (1, 2, 3)
PATIENCE = 90.0  # s until an output is as on the page
MAX_TRAFFIC_TIME = 3600.0  # s
ROUTER = """frr defaults datacenter
router bgp 65000
 bgp router-id 10.0.0.254
 no bgp default ipv4-unicast
 neighbor V4 peer-group
 neighbor V4 remote-as 65101
 neighbor V6 peer-group
 neighbor V6 remote-as 65101
 bgp listen range 10.0.0.0/24 peer-group V4
 bgp listen range fd00::/64 peer-group V6
 address-family ipv4 unicast
  neighbor V4 activate
 address-family ipv6 unicast
  neighbor V6 activate
"""
GIT_CONFIG = """[url "git://10.3.0.11/"]
insteadOf = git@git.example.org:
[user]
name = test
email = test@example.org
"""
RUNBOOK = (ROOT / "docs/runbook.md").read_text()
# As after a login, and then in the clone.
LOGIN = "export PATH=/usr/local/sbin:$PATH; cd ~; [ ! -d lb ] || cd lb"
SSH = '#!/bin/sh\ncurl -s "http://$1:22/"\n'


def indented_blocks(text):
    prose_and_commands = re.sub(r"(?ms)^```.*?^```", "", text)
    return [textwrap.dedent(block) for block in re.findall(r"(?m)(?:^    .*\n)+", prose_and_commands)]


class Platform(contextlib.ExitStack):
    """Clients keep coming to the addresses in `visited`. `requests` and `failures` count them by address."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        self.node = {}
        self.visited, self.requests, self.failures, self.restarts = set(), Counter(), [], []
        self._listeners = {}
        self._machines = {}  # what switches each node off

    def build(self):
        self.client, self.router, self._lan = map(self._namespace, ("client", "router", "lan"))
        link(self.client, "eth0", self.router, "clients")
        self._address(self.client, "eth0", "10.1.0.2", "fd00:1::2")
        self._address(self.router, "clients", "10.1.0.1", "fd00:1::1")
        self.client.ip("route add default via 10.1.0.1", "route add default via fd00:1::1")
        for namespace in (self.router, self._lan):
            namespace.ip("link add lan up type bridge forward_delay 0")
        self._address(self.router, "lan", "10.0.0.254", "fd00::254")
        self.router.sysctl("net.ipv4.ip_forward", 1)
        self.router.sysctl("net.ipv6.conf.all.forwarding", 1)
        # The hash covers the ports, but not the hash of the sender's socket, which a veth passes on.
        for family in ("ipv4", "ipv6"):
            self.router.sysctl(f"net.{family}.fib_multipath_hash_fields", 0x37)
            self.router.sysctl(f"net.{family}.fib_multipath_hash_policy", 3)
        for directory in (self.directory.parent.parent, self.directory.parent, self.directory):
            directory.chmod(directory.stat().st_mode | 0o011)  # for the user frr
        (home := self.directory / "router").mkdir()
        frr = FrrProcess(self.router, home, ROUTER)
        self.callback(frr.kill)
        frr.start()
        for number in SERVERS:
            self._start_server(number)
        for number in NODES:
            self.add_machine(number)
        self._start_etcd()
        self.client.call(self._start_traffic)

    def _namespace(self, name):
        namespace = self.enter_context(contextlib.closing(Namespace(name)))
        namespace.sysctl("net.ipv6.conf.default.accept_dad", 0)
        return namespace

    @staticmethod
    def _address(namespace, interface, ipv4, ipv6):
        namespace.ip(f"address add {ipv4}/24 dev {interface}", f"address add {ipv6}/64 dev {interface} nodad")

    def _plug(self, namespace, interface, bridge):
        link(namespace, interface, bridge, namespace.name)
        bridge.ip(f"link set {namespace.name} master lan")

    def add_machine(self, number):
        directory = self.directory / "rebuilt" if number in self.node else self.directory
        directory.mkdir(exist_ok=True)
        stack = self._machines[number] = self.enter_context(contextlib.ExitStack())
        node = self.node[number] = stack.enter_context(
            contextlib.closing(Machine(f"node{number}", directory))
        )
        stack.callback(self._save_log, node)
        self._plug(node.namespace, "eth0", self.router)
        self._plug(node.namespace, "eth1", self._lan)
        self._address(node.namespace, "eth0", f"10.0.0.{number}", f"fd00::{number}")
        self._address(node.namespace, "eth1", f"10.3.0.{number}", f"fd00:3::{number}")
        node.namespace.ip("route add default via 10.0.0.254", "route add default via fd00::254")
        for name in INTERFACES:  # the kernel may lack the module dummy
            node.shell(f"ip link add {name} type dummy || ip link add {name} type bridge")
        for unit in ("keepalive-py", "etcd"):
            node.write(f"{UNITS}/{unit}.service.d/test.conf", DROP_INS[unit])
        options = (ROOT / "packaging/files/etc/default/keepalive-py").read_text()
        arguments = re.search('(?m)^DAEMON_ARGS="(.*)"', options)[1]
        node.write("/etc/log.env", f'DAEMON_ARGS="{arguments} --log-console"\n')
        node.write(f"{UNITS}/keepalive-py.service.d/log.conf", "[Service]\nEnvironmentFile=/etc/log.env\n")
        node.write("/usr/local/bin/ssh", SSH, 0o755)
        node.write("/usr/local/bin/python3", f'#!/bin/sh\nexec {sys.executable} "$@"\n', 0o755)
        node.write("/root/portal.py", (ROOT / "examples/platform/portal.py").read_text())
        node.write("/etc/gitconfig", GIT_CONFIG)
        node.shell("mkdir -p /etc/keepalive_py")
        if number != 1:
            self._copy_certificate(node)

    def lose_machine(self, number):
        for bridge in (self.router, self._lan):
            bridge.ip(f"link del {self.node[number].namespace.name}")
        self._machines[number].close()

    def replace_member(self):
        """Follow the runbook, up to the set-up of the new node3."""
        section = RUNBOOK.partition("## Replace a node and its etcd member")[2].partition("\n## ")[0]
        elsewhere, start = indented_blocks(section)
        self.etcdctl(elsewhere)
        self.add_machine(3)
        step = indented_blocks(first_cluster.GUIDE.partition("## 7. ")[2])[1].replace("N=1 ", "N=3 ")
        self.node[3].shell(step.partition("systemctl start")[0] + start)

    def etcdctl(self, script):
        return self.node[1].shell(f'eval "$(grep ETCDCTL ~/.bashrc)"\n{script}')

    def _save_log(self, node):
        with contextlib.suppress(OSError):
            shutil.copy(node.path("/var/log/keepalive-py.log"), self.directory / f"{node.name}.log")

    def _copy_certificate(self, node):
        for file in self.node[1].path("/etc/keepalive_py").glob("etcd.*"):
            shutil.copy(file, node.path("/etc/keepalive_py"))

    def _start_etcd(self):
        """Follow the step of the first cluster that the guide links to, up to its `cluster` block."""
        step = first_cluster.GUIDE.partition("## 7. ")[2].partition("    cat >>/etc/keepalived")[0]
        machines = {node.name: node for node in self.node.values()}
        first_cluster.follow_sections(machines, "## 7. " + step)
        for node in self.node.values():
            node.write("/usr/local/bin/ssh", SSH, 0o755)

    # ------------------------------------------------------------ servers and clients

    def _start_server(self, number):
        server = self._namespace(f"server{number}")
        self._plug(server, "eth0", self._lan)
        self._address(server, "eth0", f"10.3.0.1{number}", f"fd00:3::1{number}")
        for node in (*NODES, LATER_NODE):
            server.ip(f"route add 10.200.{node}.0/24 via 10.3.0.{node}")
            server.ip(f"route add fd00:200:{node}::/64 via fd00:3::{node}")
        server.run(self._listen(server.name))
        if number == 1:
            self._start_git(server)
        restarts = server.run(asyncio.start_server(partial(self._restart, server.name), port=22))
        self.callback(server.call, lambda: (restarts.close(), self._listeners[server.name].close()))

    def _start_git(self, server):
        subprocess.run(["git", "init", "-q", "--bare", "-b", "master", self.directory / "lb.git"], check=True)
        # `git daemon` would be a parent of the process that has to end.
        programs = subprocess.check_output(["git", "--exec-path"], text=True).strip()
        options = (
            "--export-all",
            "--enable=receive-pack",
            "--listen=10.3.0.11",
            f"--base-path={self.directory}",
        )
        daemon = self.enter_context(server.call(subprocess.Popen, [f"{programs}/git-daemon", *options]))
        self.callback(daemon.kill)

    async def _listen(self, name):
        async def answer(reader, writer):
            with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
                path = (await reader.readuntil(b"\r\n\r\n")).split()[1]
                writer.write(f"HTTP/1.0 {200 if path == b'/' else 404} X\r\n\r\n{name}\n".encode())

        self._listeners[name] = await asyncio.start_server(answer, port=80)

    async def _restart(self, name, reader, writer):
        with contextlib.closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            self._listeners[name].close()
            await asyncio.sleep(1)
            await self._listen(name)
            self.restarts.append(name)
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n")

    @staticmethod
    def _request(address):
        """Return the server that answers, or the error."""
        try:
            with socket.create_connection((address, 80), 10) as client:
                client.sendall(b"GET / HTTP/1.0\r\n\r\n")
                return client.makefile().read().rpartition("\n\n")[2].strip()
        except OSError as error:
            return repr(error)

    def answers(self, address, count):
        return self.client.call(lambda: Counter(self._request(address) for _ in range(count)))

    def _start_traffic(self):
        """Call it in the client's namespace, which new threads inherit."""
        visitors = self.enter_context(ThreadPoolExecutor(16))
        is_over = threading.Event()
        self.callback(is_over.set)

        def visit(address):
            self.requests[address] += 1
            if not (answer := self._request(address)).startswith("server"):
                self.failures.append((time.strftime("%T"), address, answer))

        def keep_coming():
            end = time.monotonic() + MAX_TRAFFIC_TIME
            while not is_over.wait(0.2) and time.monotonic() < end:
                with contextlib.suppress(RuntimeError):  # the pool has just been shut down
                    visitors.map(visit, list(self.visited))

        visitors.submit(keep_coming)

    # ------------------------------------------------------------ the reader

    def blocks(self, title):
        return indented_blocks(SECTIONS[title])

    def set_up(self, number):
        self.node[number].shell(self.blocks("Set up the nodes")[0].replace("N=1 ", f"N={number} "))
        self.node[number].write("/usr/local/sbin/publish", self.blocks("Set up the pipeline")[0], 0o755)

    def shell(self, script, number=1):
        return self.node[number].shell(f"{LOGIN}\n{script}")

    def ship(self):
        for block in self.blocks("Ship a change")[:2]:
            self.run(block)

    def run(self, block):
        """Run a script on node1, or the commands behind prompts, whose output must be as printed."""
        steps = first_cluster.EXAMPLE.findall(block)
        if not steps:
            self.shell(block)
        for name, command, expected in steps:
            only_looks = re.search(r"status|curl|portal.py health", command)
            end = time.monotonic() + (PATIENCE if only_looks else 0)
            while (output := self._output(name, command)) != expected:
                assert time.monotonic() < end, f"{name}# {command}\n{output}\nbut the guide has:\n{expected}"
                time.sleep(1)

    def _output(self, name, command):
        script = f"({command}) 2>&1 || true"
        if name == "client":
            return self.client.output(["env", "-i", "bash", "-c", script], limit=PATIENCE)
        return self.shell(script)

    def follow(self, title):
        for block in self.blocks(title):
            self.run(block)

    def routes(self, address):
        """Return the number of nodes to which the router sends an address."""
        return self.router.output(["ip", f"-{6 if ':' in address else 4}", "route", "show", address]).count(
            "via"
        )
