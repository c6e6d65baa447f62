r"""The network of a cluster: a client, two switches with ECMP, nodes and two real servers.

    client --- switch1 --- node1 ---+--- rs1 10.2.0.101
       \         |\ /              |
        \        | X        bridge -+
         \       |/ \              |
          +- switch2 --- node2 -----+--- rs2 10.2.0.102

Switch j and node i are 10.j.i.1 and 10.j.i.2 on their link; the switches have 10.10.0.1 and 10.10.0.2 between
them. Node i reaches the real servers by FULLNAT from 10.200.i.1. The replies go to the switches, which are
10.2.0.251 and 10.2.0.252 at the bridge and know the way to the local addresses.

The real servers have DR_VIP and TUN_VIP themselves, and their replies from these go to the switches, too.

IPv6 has the same addresses behind fd00::, such as fd00::10.2.0.101, and static routes instead of BGP.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import LabError

VIP: Final = "192.0.2.10"
IPV6_PREFIX: Final = "fd00::"
VIP6: Final = IPV6_PREFIX + VIP
DR_VIP: Final = "192.0.2.11"
TUN_VIP: Final = "192.0.2.12"
CLIENT: Final = "172.16.0.1"
SWITCHES: Final = (1, 2)
# Keys of the ECMP hash, which must differ. With the same key on two routers in a row, the second would send
# all flows that it gets from the first to one next hop.
SEEDS: Final = {"client": 7, "switch1": 8, "switch2": 9}
SERVER_SEED: Final = 10
SEED_FILE: Final = "net.ipv4.fib_multipath_hash_seed"  # Linux 6.11
DROP_TABLE: Final = "inet lab_drop_output"


class ClusterNetwork:
    """The namespaces, their links, addresses and static routes."""

    def __init__(self, nodes: int) -> None:
        self.numbers = tuple(range(1, nodes + 1))
        self.namespaces: dict[str, Namespace] = {}
        if not Path("/proc/sys/net/ipv6/fib_multipath_hash_policy").exists():
            raise LabError("the lab needs Linux 4.17 or newer with IPv6; `lab accept` needs neither")
        try:
            self.client = self._namespace("client")
            self.bridge = self._namespace("bridge")
            self.switches = {j: self._namespace(f"switch{j}") for j in SWITCHES}
            self.nodes = {i: self._namespace(f"node{i}") for i in self.numbers}
            self.real_servers = [self._namespace(f"rs{number}") for number in (1, 2)]
            self._set_sysctls()
            self._connect_switches()
            self._connect_real_servers()
            self._add_ipv6()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        for namespace in self.namespaces.values():
            namespace.close()

    def _namespace(self, name: str) -> Namespace:
        self.namespaces[name] = namespace = Namespace(name)
        return namespace

    def _set_sysctls(self) -> None:
        for namespace in self.namespaces.values():
            for scope in ("all", "default"):
                namespace.sysctl(f"net.ipv4.conf.{scope}.rp_filter", 0)
                namespace.sysctl(f"net.ipv4.conf.{scope}.ignore_routes_with_linkdown", 1)
                namespace.sysctl(f"net.ipv6.conf.{scope}.ignore_routes_with_linkdown", 1)
                namespace.sysctl(f"net.ipv6.conf.{scope}.keep_addr_on_down", 1)
                namespace.sysctl(f"net.ipv6.conf.{scope}.accept_dad", 0)
        for namespace in (*self.switches.values(), *self.nodes.values()):
            namespace.sysctl("net.ipv4.ip_forward", 1)
            namespace.sysctl("net.ipv6.conf.all.forwarding", 1)
        for namespace in (self.client, *self.switches.values(), *self.real_servers):
            # Hash the ports too. Otherwise all connections of the single client would take one path.
            namespace.sysctl("net.ipv4.fib_multipath_hash_policy", 1)
            namespace.sysctl("net.ipv6.fib_multipath_hash_policy", 1)
            with contextlib.suppress(OSError):  # an older kernel
                namespace.sysctl(SEED_FILE, SEEDS.get(namespace.name, SERVER_SEED))

    def _connect_switches(self) -> None:
        for j, switch in self.switches.items():
            link(self.client, f"s{j}", switch, "client")
            self.client.ip(f"addr add 10.10.{j}.2/24 dev s{j}")
            switch.ip(f"addr add 10.10.{j}.1/24 dev client", f"route add {CLIENT}/32 via 10.10.{j}.2")
            for i, node in self.nodes.items():
                link(switch, f"n{i}", node, f"up{j}")
                switch.ip(f"addr add 10.{j}.{i}.1/24 dev n{i}")
                node.ip(f"addr add 10.{j}.{i}.2/24 dev up{j}")
        link(self.switches[1], "peer", self.switches[2], "peer")
        for j, switch in self.switches.items():
            switch.ip(f"addr add 10.10.0.{j}/24 dev peer")
        next_hops = " ".join(f"nexthop via 10.10.{j}.1" for j in SWITCHES)
        self.client.ip(f"addr add {CLIENT}/32 dev lo", f"route add 192.0.2.0/24 src {CLIENT} {next_hops}")
        for i, node in self.nodes.items():
            next_hops = " ".join(f"nexthop via 10.{j}.{i}.1" for j in SWITCHES)
            node.ip(f"route add {CLIENT}/32 {next_hops}")

    def _connect_real_servers(self) -> None:
        self.bridge.ip("link add bridge type bridge forward_delay 0", "link set bridge up")
        members = [(node, "back") for node in self.nodes.values()]
        members += [(switch, "back") for switch in self.switches.values()]
        members += [(server, "eth0") for server in self.real_servers]
        for namespace, interface in members:
            link(self.bridge, namespace.name, namespace, interface)
            self.bridge.ip(f"link set {namespace.name} master bridge")
        for i, node in self.nodes.items():
            node.ip(f"addr add 10.2.0.{i}/24 dev back")
        for j, switch in self.switches.items():
            switch.ip(f"addr add 10.2.0.{250 + j}/24 dev back")
        next_hops = " ".join(f"nexthop via 10.2.0.{250 + j}" for j in SWITCHES)
        for number, server in enumerate(self.real_servers, 101):
            for name, value in (("arp_ignore", 1), ("arp_announce", 2)):  # only the nodes answer for DR_VIP
                server.sysctl(f"net.ipv4.conf.all.{name}", value)
            server.sysctl("net.ipv4.conf.tunl0.rp_filter", 0)
            server.ip(
                f"addr add 10.2.0.{number}/24 dev eth0",
                f"addr add {DR_VIP}/32 dev lo",
                f"addr add {TUN_VIP}/32 dev tunl0",
                "link set tunl0 up",
                f"route add 10.200.0.0/16 {next_hops}",
                f"route add {CLIENT}/32 {next_hops}",
            )

    def _add_ipv6(self) -> None:
        """Repeat addresses and routes for IPv6, and route the virtual address to all nodes."""
        # Without `nodad`, a new address is tentative for a moment even with accept_dad 0, and is no source.
        self.client.ip(f"addr add fd00::{CLIENT}/128 dev lo nodad")
        to_switches = " ".join(f"nexthop via fd00::10.10.{j}.1" for j in SWITCHES)
        for j, switch in self.switches.items():
            self.client.ip(f"addr add fd00::10.10.{j}.2/120 dev s{j} nodad")
            switch.ip(
                f"addr add fd00::10.10.{j}.1/120 dev client nodad",
                f"addr add fd00::10.2.0.{250 + j}/120 dev back nodad",
                f"route add fd00::{CLIENT}/128 via fd00::10.10.{j}.2",
            )
            for i, node in self.nodes.items():
                switch.ip(f"addr add fd00::10.{j}.{i}.1/120 dev n{i} nodad")
                node.ip(f"addr add fd00::10.{j}.{i}.2/120 dev up{j} nodad")
        self.client.ip(f"route add {VIP6}/128 src fd00::{CLIENT} {to_switches}")
        for i, node in self.nodes.items():
            to_switches = " ".join(f"nexthop via fd00::10.{j}.{i}.1" for j in SWITCHES)
            node.ip(
                f"addr add {VIP6}/128 dev lo nodad",
                f"addr add fd00::10.2.0.{i}/120 dev back nodad",
                f"route add fd00::{CLIENT}/128 {to_switches}",
            )
        to_switches = " ".join(f"nexthop via fd00::10.2.0.{250 + j}" for j in SWITCHES)
        for number, server in enumerate(self.real_servers, 101):
            server.ip(
                f"addr add fd00::10.2.0.{number}/120 dev eth0 nodad",
                f"route add fd00::10.200.0.0/112 {to_switches}",
            )
        self.route_ipv6(*self.numbers)

    def route_ipv6(self, *nodes: int) -> None:
        """Set the switches' static IPv6 routes as if only these nodes were up. This stands in for BGP.

        The virtual address is spread over the nodes that are up, and so are the local addresses of a node
        that is down. With `route_ipv6(1, 3)`, fd00::10.200.1.0/120 goes to node 1, and fd00::10.200.2.0/120
        to nodes 1 and 3.
        """
        for j, switch in self.switches.items():
            next_hops = {i: f"nexthop via fd00::10.{j}.{i}.2" for i in nodes}
            every_node = " ".join(next_hops.values())
            switch.ip(
                f"route replace {VIP6}/128 {every_node}",
                *(
                    f"route replace fd00::10.200.{i}.0/120 {next_hops.get(i, every_node)}"
                    for i in self.numbers
                ),
            )

    # Failures, each until the end of its block.

    @contextlib.contextmanager
    def cut_links(self, i: int, *switches: int) -> Iterator[None]:
        """Take down the links between node i and these switches."""
        for j in switches:
            self.switches[j].ip(f"link set n{i} down")
        try:
            yield
        finally:
            for j in switches:
                self.switches[j].ip(f"link set n{i} up")

    @contextlib.contextmanager
    def cut_all_links(self, i: int) -> Iterator[None]:
        """Take down all links of node i, as if it had lost its power."""
        with self.cut_links(i, *SWITCHES):
            self.bridge.ip(f"link set node{i} down")
            self.route_ipv6(*(number for number in self.numbers if number != i))
            try:
                yield
            finally:
                self.bridge.ip(f"link set node{i} up")
        self.route_ipv6(*self.numbers)

    @contextlib.contextmanager
    def drop_output(self, i: int, match: str = "") -> Iterator[None]:
        """Drop the packets that node i sends, with its links up: all, or those that an expression of nft(8)
        matches."""
        rules = f"chain output {{ type filter hook output priority 0; {match} drop; }}"
        self.nodes[i].output(["nft", f"table {DROP_TABLE} {{ {rules}; }}"])
        try:
            yield
        finally:
            self.nodes[i].output(["nft", f"delete table {DROP_TABLE}"])

    @contextlib.contextmanager
    def block_real_servers(self, i: int) -> Iterator[None]:
        """Make the real servers unreachable from node i."""
        routes = [f"unreachable 10.2.0.{number}" for number in (101, 102)]
        self.nodes[i].ip(*(f"route add {route}" for route in routes))
        try:
            yield
        finally:
            self.nodes[i].ip(*(f"route del {route}" for route in routes))
