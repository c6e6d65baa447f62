"""The site in a network with two switches, which is as noisy as a real one.

The client reaches both switches, which are in AS 65000 and have iBGP between them. Each node has an uplink to
each switch, with BGP and BFD. The nodes, the switches and the servers also share the network of the rack.

The switches send each node a default route and all routes that they have learned. Each cable is a bridge in a
namespace of its own, so it can stop passing packets and keep its carrier.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import re
import socket
import subprocess
import uuid

from keepalive_py.kernel.address_ownership import BOOT_ID
from keepalive_py.lab.namespace import link
from keepalive_py.lab.routing import RouteWatch
from keepalive_py.lab.waiting import LabError, eventually
from lab.announcements.fabric_files import SWITCHES, FabricFiles, end_of_uplink
from lab.announcements.readings import ask_bird, route_links
from lab.announcements.site import PORTS, Site, echo
from lab.daemons import KeepalivePy

SECOND_SERVER = 101  # of the first port; it is another address of the servers' machine
AGENT_PORT = 10050  # of Zabbix
SESSION_TIME = 30.0  # s for sessions to follow their cable
CLONE_NEWNS = 0x20000
# What the kernel hashes for ECMP. The machines differ, or each switch would use only one node.
SOURCE_PORT, BOTH_PORTS, ADDRESSES_AND_PORTS = 0x10, 0x30, 0x37

REPLICATION = """
session_replication {
    $members
    local_range $local_range
    certificate $directory/cluster.pem
    key $directory/cluster.key
}
"""


def give_boot_id(machine, directory):
    """The processes that the machine starts from now on see a new boot ID."""
    if machine.call(ctypes.CDLL(None).unshare, CLONE_NEWNS):
        raise LabError(f"{machine.name}: cannot make a mount namespace")
    file = directory / f"boot-{uuid.uuid4()}"
    file.write_text(f"{uuid.uuid4()}\n")
    machine.output(["mount", "--make-rprivate", "/"])
    machine.output(["mount", "--bind", str(file), BOOT_ID])


class FabricSite(Site):
    """`switches` and `watches` are by the number of the switch."""

    def __init__(self, setup, fabric, **options):
        super().__init__(setup, **options)
        self.fabric = fabric
        self.switches = {}
        self.watches = {}
        self._switch_routers = {}
        self._without_default = frozenset()
        self._files = FabricFiles(setup, fabric, is_rendered_by_release=bool(self.release))
        self.local_range = self._files.local_range

    def local_addresses(self, number):
        """With replication they are an even pair, as the manual advises for FRR."""
        if not self.fabric.replicates:
            return super().local_addresses(number)
        return [self._by_family(f"10.200.{number}.{host}", f"fd00:200:{number}::{host}") for host in (2, 3)]

    # Machines and cables.

    def _machine(self, name):
        machine = super()._machine(name)
        for scope in ("all", "default"):
            machine.sysctl(f"net.ipv4.conf.{scope}.rp_filter", 0)
            machine.sysctl(f"net.ipv6.conf.{scope}.accept_ra", 0)
        fields = {"client": SOURCE_PORT, "switch": ADDRESSES_AND_PORTS}.get(name.rstrip("12"), BOTH_PORTS)
        machine.sysctl(f"net.ipv{self.setup.family}.fib_multipath_hash_fields", fields)
        machine.sysctl(f"net.ipv{self.setup.family}.fib_multipath_hash_policy", 3)
        return machine

    def _attach(self, machine, interface, bridge, mac):
        """Link a machine to a bridge. `mac` is the end of its hardware address, which outlasts a reboot."""
        port = f"{machine.name}-{interface}"
        link(machine, interface, self._cables, port)
        self._cables.ip(f"link set {port} master {bridge}")
        machine.ip(f"link set {interface} address 02:00:00:00:{mac}")

    def _attach_to_uplink(self, machine, interface, switch, number, end):
        self._attach(machine, interface, f"uplink{switch}{number}", f"{switch}{number}:0{end}")
        commands = [f"address flush dev {interface}", f"address add fe80::{end}/64 dev {interface}"]
        if self.fabric.sessions != "unnumbered":
            for family in self._files.families:
                address = end_of_uplink(family, switch, number, end)
                commands.append(f"address add {address}/{24 if family == 4 else 64} dev {interface}")
        machine.ip(*commands)

    def _via_switches(self, network):
        return " ".join(f"nexthop via {self.address(250 + switch, network)}" for switch in SWITCHES)

    def _plug(self, machine, host):
        self._attach(machine, "eth0", "rack", f"00:{host:02x}")
        machine.ip(self._assign(host, "eth0"))
        if machine is self.servers:
            machine.ip(
                f"route add {self.local_range} {self._via_switches(2)}", self._assign(SECOND_SERVER, "eth0")
            )
            server = machine.run(asyncio.start_server(echo, self.address(SECOND_SERVER), PORTS[0]))
            self.callback(machine.call, server.close)

    def _start_switch(self):
        self._cables = self._machine("cables")
        self._cables.sysctl("net.ipv6.conf.default.disable_ipv6", 1)
        uplinks = [f"uplink{switch}{number}" for switch in SWITCHES for number in self.numbers]
        for name in ("front", "rack", *uplinks):
            self._cables.ip(f"link add {name} up type bridge mcast_snooping 0")
        self.client = self._machine("client")
        self._attach(self.client, "eth0", "front", "09:01")
        self.client.ip(self._assign(1, "eth0", 9), self._fill(f"route add $prefix {self._via_switches(9)}"))
        self.switches = {number: self._machine(f"switch{number}") for number in SWITCHES}
        link(self.switches[1], "mate", self.switches[2], "mate")
        for switch, machine in self.switches.items():
            host = 250 + switch
            self._attach(machine, "front", "front", f"09:{host:02x}")
            self._attach(machine, "rack", "rack", f"00:{host:02x}")
            machine.ip(
                self._assign(host, "front", 9), self._assign(host, "rack"), self._assign(host, "mate", 8)
            )
            for number in self.numbers:
                self._attach_to_uplink(machine, f"node{number}", switch, number, 1)
            self._switch_routers[switch] = self._start_router("bird", machine, self._switch_file(switch))
            self.watches[switch] = self.enter_context(contextlib.closing(RouteWatch(machine, self.directory)))
        if self.fabric.replicates:
            request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650"
            files = (
                f"-subj /CN=cluster -keyout {self.directory}/cluster.key -out {self.directory}/cluster.pem"
            )
            subprocess.run([*request.split(), *files.split()], check=True, capture_output=True)

    def _boot(self, number):
        node = super()._boot(number)
        for switch in SWITCHES:
            self._attach_to_uplink(node, f"eth{switch}", switch, number, 2)
        if self.fabric.has_static_default:
            self._change_static_default(node, number, "add")
        if self.fabric.replicates:
            node.ip("link add kalocal type bridge")
        if self.fabric.has_agent:
            options = {"family": socket.AF_INET6, "dualstack_ipv6": True}
            self.enter_context(node.call(socket.create_server, ("::", AGENT_PORT), **options))
        return node

    def _change_static_default(self, node, number, verb):
        hops = [f"nexthop via {end_of_uplink(self.setup.family, switch, number, 1)}" for switch in SWITCHES]
        node.ip(f"route {verb} {self._by_family('0.0.0.0/0', '::/0')} {' '.join(hops)}")

    # Files.

    def _switch_file(self, switch):
        mate = self.address(253 - switch, 8)
        return self._fill(self._files.switch_file(switch, mate, self._without_default))

    def _parts(self, number):
        return self._files.node_parts(number)

    def _service(self, port):
        text = super()._service(port)
        server = re.search(r"(?ms)^    real_server.*^    }\n", text)[0]
        second = server.replace(self.address(100), self.address(SECOND_SERVER)) if port == PORTS[0] else ""
        return text.replace(server, server + second)

    def _write_files(self, number, home):
        super()._write_files(number, home)
        via_service = "check_via_service" if self.fabric.checks_via_service else ""
        text = f"global_defs {{\nrequire_default_route\n{via_service}\n}}\n"
        if self.fabric.replicates:
            members = "\n".join(f"member {self.address(member)}" for member in self.numbers)
            text += self._fill(
                REPLICATION, members=members, local_range=self.local_range, directory=self.directory
            )
        with (home / "keepalive_py.conf").open("a") as file:
            file.write(text)

    # What happens to it.

    def _set_cable(self, port, bridge, *, works):
        self._cables.ip(f"link set {port} {f'master {bridge}' if works else 'nomaster'}")

    def set_silent_uplinks(self, silent):
        """Have the uplinks of these pairs of a node and a switch pass nothing."""
        for number in self.numbers:
            for switch in SWITCHES:
                works = (number, switch) not in silent
                self._set_cable(f"switch{switch}-node{number}", f"uplink{switch}{number}", works=works)

    def set_rack_link(self, number, *, works):
        self._set_cable(f"node{number}-eth0", "rack", works=works)

    def set_forwarding(self, number, *, works):
        name = self._by_family("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding")
        self.daemons[number].namespace.sysctl(name, int(works))

    def set_nodes_without_default(self, numbers):
        changed = self._without_default ^ numbers
        self._without_default = numbers
        if self.fabric.has_static_default:
            for number in changed:
                verb = "delete" if number in numbers else "add"
                self._change_static_default(self.daemons[number].namespace, number, verb)
        elif changed:
            for switch, router in self._switch_routers.items():
                router.config.write_text(self._switch_file(switch))
                ask_bird(router, "configure")

    def pin_local_addresses(self):
        """Have the servers send each local address of the rack to its node, whoever else claims it."""
        for number in self.numbers:
            for address in self.local_addresses(number):
                self.servers.ip(f"neighbour replace {address} lladdr 02:00:00:00:00:{number:02x} dev eth0")

    def has_default_route(self, number):
        return bool(route_links(self.daemons[number].namespace, self._by_family("0.0.0.0/0", "::/0")))

    @contextlib.contextmanager
    def failing_second_server(self, fault):
        """Have it fail the local addresses of all nodes. It "has no route back", "drops" or "refuses"."""
        server = self.address(SECOND_SERVER)
        local = [address for number in self.numbers for address in self.local_addresses(number)]

        def change_rules(verb):
            rules = "".join(f"rule {verb} from {server} to {address} unreachable\n" for address in local)
            self.servers.output(["ip", f"-{self.setup.family}", "-batch", "-"], stdin=rules)

        if fault == "has no route back":
            change_rules("add")
            yield
            change_rules("delete")
            return
        ip = self._by_family("ip", "ip6")
        verdict = {"drops": "drop", "refuses": "reject with tcp reset"}[fault]
        rule = f"{ip} saddr {{ {', '.join(local)} }} {ip} daddr {server} meta l4proto tcp {verdict}"
        chain = f"chain input {{\ntype filter hook input priority 0\n{rule}\n}}"
        self.servers.output(["nft", "-f", "-"], stdin=f"table inet failing {{\n{chain}\n}}\n")
        yield
        self.servers.output(["nft", "delete table inet failing"])

    def power_off(self, number):
        """The switches keep their carrier, so only BFD tells them. The daemon must not see its links go."""
        self.daemons[number].kill()
        self.daemons[number].namespace.ip(*(f"link delete eth{index}" for index in (0, *SWITCHES)))
        self.routers[number].kill()

    def power_on(self, number):
        """Boot a node up to its routing daemon. Only its files are left, and it reaches no server."""
        old = self.daemons[number]
        node = self._boot(number)
        self.set_rack_link(number, works=False)
        if self.fabric.has_static_default and number in self._without_default:
            self._change_static_default(node, number, "delete")
        give_boot_id(node, self.directory)
        daemon = KeepalivePy(node, old.directory, options=old.options)  # a preloader has the old boot ID
        daemon.program = old.program
        self.callback(daemon.kill)
        self.daemons[number] = daemon
        self.routers[number] = self._start_router(
            self.setup.file.kind, node, self.routers[number].config.read_text()
        )

    # What the switches see.

    def links_in_use(self, switch, address):
        """Return the interfaces, such as `node1` or `mate`, over which a switch sends an address."""
        return route_links(self.switches[switch], address)

    def next_hops(self, address=None):
        links = set().union(*(self.links_in_use(switch, address or self.vip) for switch in SWITCHES))
        return {number for number in self.numbers if f"node{number}" in links}

    def route_changes(self, address, since):
        return [text for watch in self.watches.values() for _, text in watch.changes(address, since)]

    def _working_uplinks(self):
        """Return the pairs of a node and a switch between which all sessions of BGP and BFD are up."""
        working = set()
        for switch, router in self._switch_routers.items():
            established = re.findall(
                r"^(node\d)_.*Established", ask_bird(router, "show protocols"), flags=re.M
            )
            watched = re.findall(r"(node\d) +Up", ask_bird(router, "show bfd sessions"))
            for number in self.numbers:
                if (
                    established.count(f"node{number}")
                    == watched.count(f"node{number}")
                    == len(self._files.families)
                ):
                    working.add((number, switch))
        return working

    def wait_sessions(self, silent=frozenset()):
        right = {(number, switch) for number in self.numbers for switch in SWITCHES} - silent
        eventually(
            lambda: self._working_uplinks() == right,
            within=SESSION_TIME,
            what=lambda: f"BGP and BFD on {sorted(right)}, and not on {sorted(self._working_uplinks())}",
            every=0.5,
        )
