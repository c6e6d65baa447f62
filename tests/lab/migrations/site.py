"""A client, a router, and a LAN with two nodes and two servers. Each node has its own systemd."""

import contextlib
import os
import re
import socket
import subprocess
from pathlib import Path

from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually
from lab.debian import ROOT, Machine
from lab.systemd import UNITS

VIP, ROUTER = "10.0.0.100", "10.0.0.254"
SERVERS = ("10.0.0.11", "10.0.0.12")
SOURCES = tuple(f"198.51.100.{number}" for number in range(10, 16))
ETC = "/etc/keepalived"
FILE = f"{ETC}/keepalived.conf"
LIMIT = 180.0  # s
JOURNAL = ("systemd-journald.service", "systemd-journald.socket")


def readme_commands():
    """Return the commands that migrate a node, and the one that goes back."""
    section = (ROOT / "README.md").read_text().partition("## Replace keepalived")[2].partition("\n## ")[0]
    *forth, back = re.findall(r"(?m)^    (\S.*?) +#", section)
    return forth, back


class Node(Machine):
    """It has Debian's unit of keepalived, and our package."""

    LOCAL_UNITS = ("/etc/systemd/system", "/run/systemd/system", "/usr/local/lib/systemd/system")

    def __init__(self, number, directory):
        super().__init__(f"node{number}", directory)
        self.number, self.address = number, f"10.0.0.{number}"
        for unit in ("keepalived.service", "haproxy.service", *JOURNAL):
            self.write(f"{UNITS}/{unit}", Path("/lib/systemd/system", unit).read_text())
        self.write(f"{UNITS}/haproxy.service.d/no-syslog.conf", "[Service]\nBindReadOnlyPaths=\n")
        self.write("/etc/systemd/journald.conf", "[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\n")
        self.shell(f"apt-get install -y ./keepalive-py_*.deb; systemctl start {' '.join(JOURNAL)}")

    def install_unit(self, name, text):
        self.write(f"{UNITS}/{name}", text)

    def call(self, script):
        """Return the exit status and all output."""
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--pid", "--net", "--uts", "--root", "--wd"]
        done = subprocess.run(
            [*enter, "bash", "-ec", script], env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin"},
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            timeout=LIMIT,
        )  # fmt: skip
        return done.returncode, done.stdout.strip()

    def shell(self, script):
        status, output = self.call(script)
        assert status == 0, f"{self.name}# {script}\n{output}"
        return output

    def wait(self, script):
        eventually(lambda: not self.call(script)[0], within=LIMIT, every=0.3, what=f"{self.name}# {script}")

    def script(self, name, text):
        self.write(f"{ETC}/{name}", f"#!/bin/bash\n{text}\n", 0o755)

    def configure(self, text):
        """`;` ends a line."""
        self.write(FILE, re.sub(r"\{ |; | (?=\})", lambda part: part[0].strip("; ") + "\n", text) + "\n")

    def has_address(self):
        return f"{VIP}/" in self.namespace.output(["ip", "-br", "address", "show", "dev", "eth0"])

    def runs_ours(self):
        """Return which program has keepalived's names. All three must lead to the same process."""
        pid = self.shell("systemctl show --value --property=MainPID keepalived")
        assert self.shell("cat /run/keepalived.pid; pgrep -ox keepalived").split() == [pid, pid]
        return "python" in os.readlink(self.path(f"/proc/{pid}/exe"))


class Site(contextlib.ExitStack):
    def __init__(self, directory):
        super().__init__()
        self._directory, self._links = directory, 0
        self.nodes = []
        self.router, self.client = self._create_host("router"), self._create_host("client")
        self.router.ip(
            "link add bridge up type bridge forward_delay 0", f"address add {ROUTER}/24 dev bridge"
        )
        self.router.sysctl("net.ipv4.ip_forward", 1)
        link(self.router, "out", self.client, "eth0")
        self.router.ip("address add 198.51.100.1/24 dev out")
        self.client.ip(*(f"address add {each}/24 dev eth0" for each in SOURCES))
        self.client.ip("route add default via 198.51.100.1")
        self.push(self._close_nodes)

    def _create_host(self, name):
        return self.enter_context(contextlib.closing(Namespace(name)))

    def _close_nodes(self, error, *_):
        for node in self.nodes:
            if error:
                print(node.name, node.call("journalctl -n 60")[1], node.log.read_text()[-2000:], sep="\n")
            node.close()

    def _connect(self, host, address):
        self._links += 1
        port = f"port{self._links}"
        link(self.router, port, host, "eth0")
        self.router.ip(f"link set {port} master bridge")
        mac = f"02:00:00:00:00:{int(address.rpartition('.')[2]):02x}"
        host.ip(f"link set eth0 address {mac}", f"address add {address}/24 dev eth0")
        host.ip(f"route add default via {ROUTER}")
        return port

    def add_node(self, number):
        directory = self._directory / str(self._links)
        directory.mkdir()
        self.nodes.insert(number - 1, node := Node(number, directory))
        node.port = self._connect(node.namespace, node.address)
        return node

    def add_servers(self):
        servers = [self._create_host(f"server{number}") for number in (1, 2)]
        for server, address in zip(servers, SERVERS, strict=True):
            self._connect(server, address)
        return servers

    def reboot(self, node, install):
        """Return a new machine with the units and options of `node`. `install` gives it all other files."""
        node.shell("tar -cf /tmp/disk /etc/systemd/system /usr/local/lib/systemd /etc/default")
        disk = node.path("/tmp/disk").read_bytes()
        self.router.ip(f"link delete {node.port}")
        self.nodes.remove(node)
        node.close()
        node = self.add_node(node.number)
        install(node)
        node.path("/tmp/disk").write_bytes(disk)
        node.shell("tar -C / -xf /tmp/disk; systemctl daemon-reload; systemctl start multi-user.target")
        return node

    def connect(self, port, source=SOURCES[0], kind=socket.SOCK_STREAM):
        client = self.client.call(socket.socket, socket.AF_INET, kind)
        try:
            client.settimeout(5)
            client.bind((source, 0))
            client.connect((VIP, port))
        except OSError:
            client.close()
            raise
        return client

    def get(self, port=80, source=SOURCES[0]):
        """Return the page at the virtual address. Raises OSError."""
        with self.connect(port, source) as client, client.makefile("rb") as reply:
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return reply.read().decode().rpartition("\r\n")[2]
