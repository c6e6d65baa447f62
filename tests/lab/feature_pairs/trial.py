"""For each row a client is served, a dead server leaves and returns, a reload changes nothing, and the status
is clean."""

import contextlib
import itertools
import re
import shutil
import socket
import tempfile
from pathlib import Path

from keepalive_py.client.blocking import Client
from keepalive_py.kernel.facilities import Facility, find_lack
from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import equal, eventually
from lab.daemons import QuickKeepalivePy
from lab.deaths import LOCAL, set_rules
from lab.feature_pairs import peers
from lab.feature_pairs.rows import CHECK_PORT, NAMED, OTHER_LOCAL, OTHER_VIP, PORT, address_of, configuration
from lab.neighbour import Neighbour, drain_on, require_unrest
from lab.topology import VIP, Topology

PATIENCE = 45  # s
FILES = {
    "ask": f'#!/bin/bash\nexec timeout 2 bash -c ": >/dev/tcp/$1/{CHECK_PORT}"\n',
    "checks.py": "import socket\n\n\ndef connects(target):\n"
    "    socket.create_connection((target.address, target.port), 1).close()\n    return True\n",
}
CHANGES = re.compile("(Adding|Removing|Enabling|Disabling|Ejecting) service|Entering|Changing weight")


def run(row, *, has_neighbour=False):
    """Return what could not be tested here, or "". Raises AssertionError."""
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        home.chmod(0o755)
        (trial := Trial(row, home, stack, has_neighbour)).play()
    return "this kernel has no flowtables" * trial.lacks_flowtables


def write_files(home):
    for name, text in FILES.items():
        (home / name).write_text(text)
        (home / name).chmod(0o755)
    create_certificate(home)


class Trial:
    def __init__(self, row, home, stack, has_neighbour=False):
        self.row, self.home, self.family, self.stack = row, home, row["family"], stack
        self.lacks_flowtables = row["flowtable"] == "on" and bool(find_lack(Facility.FLOWTABLE, None))
        write_files(home)
        self.site = stack.enter_context(contextlib.closing(Topology(method=row["method"].removeprefix("F"))))
        client, node = self.site.client, self.site.node
        # A new address for each request, because a persistent client stays with its server.
        sources = [f"10.1.0.{n}" if self.family == 4 else f"fd01::{n}" for n in range(100, 220)]
        self.sources = itertools.cycle(sources)
        client.sysctl("net.ipv6.conf.eth0.accept_redirects", 0)
        client.ip(*(f"addr add {each} dev eth0" for each in sources))
        node.ip(f"addr add {LOCAL[4]}/32 dev eth0", f"addr add {LOCAL[6]}/128 dev eth0 preferred_lft 0")
        if row["address"] == "static":
            node.ip(f"addr add {OTHER_VIP[self.family]} dev lo")
        else:
            node.ip(f"addr del {VIP[self.family]} dev lo")
        if row["address"] == "bgp":  # not each kernel has dummy interfaces
            node.ip(*(f"link add {name} up type bridge" for name in ("kavip", "kadrain", "kahold")))
        for host in self.site.hosts:
            stack.callback(host.call, peers.start(host, row["check"], self.family, home))
        if row["replication"] == "on":
            self.start_second_node()
        text = configuration(row, home)
        self.neighbour = None
        daemons = []
        if has_neighbour:
            self.neighbour = stack.enter_context(Neighbour("10.2.0." if self.family == 4 else "fd02::"))
            self.neighbour.start(self.site.hosts[0], "eth0", [node], drain_on(daemons))
            local = "laddr_group_name own" * (row["method"] == "FNAT")
            text += self.neighbour.text(VIP[self.family], f"lvs_method {row['method']}", local)
        self.daemon = self.start(node, text)
        daemons.append(self.daemon)

    def start(self, node, text):
        (directory := self.home / node.name).mkdir()
        options = ("-G", "--dataplane", self.row["dataplane"], "--state-directory", str(directory / "state"))
        daemon = QuickKeepalivePy(node, directory, options=options)
        daemon.config.write_text(text)
        daemon.start()
        self.stack.callback(daemon.stop)
        return daemon

    def start_second_node(self):
        """It has the same pool, and gets no clients."""
        second = self.stack.enter_context(contextlib.closing(Namespace("node2")))
        second.sysctl("net.ipv6.conf.default.accept_dad", 0)
        link(self.site.switch, second.name, second, "eth0")
        self.site.switch.ip(f"link set {second.name} master bridge")
        second.ip("addr add 10.2.0.2/24 dev eth0", "addr add fd02::2/64 dev eth0")
        second.ip(f"addr add {OTHER_LOCAL[self.family]} dev eth0")
        plain = {"address": "static", "check": "PING_CHECK", "clients": "off", "check_via_service": "off"}
        self.start(second, configuration(self.row | plain | {"toa": "off"}, self.home, OTHER_LOCAL))

    def play(self):
        self.wait_for_line("Startup complete")
        self.require_both_servers()
        self.require_clean_status()
        victim = re.escape(f"[{address_of(2, self.family)}]")
        self.set_health(is_dead=True)
        self.wait_for_line(f"(Removing|Disabling) service {victim}")
        equal(lambda: [self.ask() for _ in range(3)], ["rs1"] * 3, within=PATIENCE, what=self.daemon.tail)
        self.set_health(is_dead=False)
        self.require_both_servers()
        self.wait_for_full_weights()
        self.require_clean_status()
        with self.neighbour.resting() if self.neighbour else contextlib.nullcontext():
            self.require_idle_reload()
        if self.neighbour:
            require_unrest(self.daemon.log.read_text())
        self.require_clean_status()
        assert self.daemon.stop() == 0, self.daemon.tail()
        assert "Traceback" not in self.daemon.log.read_text(), self.daemon.log.read_text()

    def set_health(self, *, is_dead):
        set_rules(self.site.hosts[1], *["drop"] * is_dead)
        (self.home / "next").write_text(f"{is_dead:d}\n")
        shutil.move(self.home / "next", self.home / "rs2")

    def wait_for_line(self, pattern):
        eventually(
            lambda: re.search(pattern, self.daemon.log.read_text()),
            within=PATIENCE,
            what=lambda: f"`{pattern}`\n{self.daemon.tail()}",
        )

    def connect(self):
        place, source = (VIP[self.family], PORT), (next(self.sources), 0)
        return self.site.client.call(socket.create_connection, place, 3, source)

    def ask(self, connection=None):
        """Return the name of the server that answers, or of the error."""
        try:
            with connection or self.connect() as client:
                client.sendall(b"GET / HTTP/1.0\r\n\r\n")
                with client.makefile("rb") as reply:
                    return reply.read().decode().rpartition("\n")[2]
        except OSError as error:
            return type(error).__name__

    def require_both_servers(self):
        seen = set()
        eventually(
            lambda: seen.add(self.ask()) or seen >= {"rs1", "rs2"},
            within=PATIENCE,
            what=lambda: f"both servers, and not only {seen}\n{self.daemon.tail()}",
            every=0.5,  # so that the addresses last
        )

    def wait_for_full_weights(self):
        """A step of a slow start would pass for a change by the reload."""

        def has_ended():
            services = Client(str(self.daemon.control)).get("/v1/services")["services"]
            is_starting = any(each["guards"]["starting"] for each in services)
            return not is_starting and self.daemon.status()["table"]["in_sync"]

        eventually(has_ended, within=PATIENCE, what="the end of the slow start")

    def require_clean_status(self):
        expected = [words for three, words in NAMED if three.items() <= self.row.items()]
        expected += [Facility.FLOWTABLE.value] * self.lacks_flowtables

        def problems():
            found = map(str, self.daemon.status()["problems"])
            return sorted(next((words for words in expected if words in each), each) for each in found)

        equal(problems, sorted(expected), within=PATIENCE, what="a clean status")

    def kernel_state(self):
        """The handles show a rule that was written again."""
        node = self.site.node
        rules = node.output(["nft", "--handle", "--stateless", "--terse", "list", "ruleset"])
        services = node.proc_net("ip_vs").splitlines() if self.row["dataplane"] == "ipvs" else ()
        addresses = node.output(["ip", "-brief", "address"])
        return [*rules.splitlines(), *(" ".join(each.split()[:4]) for each in services), addresses]

    def require_idle_reload(self):
        lasting, before, known = self.connect(), self.kernel_state(), len(self.daemon.lines())
        self.daemon.reload_and_wait()
        assert not (changed := set(before) ^ set(self.kernel_state())), f"the reload changes {changed}"
        assert not (lines := list(filter(CHANGES.search, self.daemon.lines()[known:]))), f"it logs {lines}"
        assert (answer := self.ask(lasting)) in ("rs1", "rs2"), f"an open connection gets {answer}"
