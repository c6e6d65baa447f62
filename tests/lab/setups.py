"""Unusual set-ups that serve their clients, and mistakes that do not, each on two nodes with equal files."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from keepalive_py.lab.waiting import equal, eventually
from lab.chain import _Answer
from lab.daemons import PreloadedKeepalivePy
from lab.site import TIMEOUT, VIP, Site, service
from lab.visitors import request, visiting

V = VIP[4]
OTHER = "10.2.0.99"  # VRRP's address where the set-up places the virtual address itself
NO_FORWARDING = "sysctl -w net.ipv4.ip_forward=0"
PER_INTERFACE = f"{NO_FORWARDING} net.ipv4.conf.eth0.forwarding=1"
FAR = ("10.4.0.11", "10.4.0.12")
FAR_ADDRESS = "ip address add 10.4.0.$N/32 dev lo"
SORRY = "sorry_server 10.2.0.77 80"
FAILING = "weight 1\nTCP_CHECK {\nconnect_port 81\nretry 0\nwarmup 0\n}"


def rule(kind: str, hook: str, priority: int, text: str) -> str:
    head = f"type {kind} hook {hook} priority {priority}"
    return f"nft 'table ip own {{ chain {hook} {{ {head}; {text}; }}; }}'"


@dataclass
class Setup:
    """`nodes`, `servers`, `router` and `clients` are commands, in which $N is the host's number. `cause` is
    the doctor's for a mistake, and `words` a part of its text. `program`: a port that the nodes serve.
    `problems`: what the status rightly says of a set-up whose clients are served. `backup_problems`: what
    only the backup says, which has no clients."""

    method: str = "NAT"
    config: str = ""
    nodes: str = ""
    servers: str = ""
    router: str = ""
    clients: str = ""
    vrrp: str = V
    target: str = V
    port: int = 80
    protocol: str = "TCP"
    client: str = "client"
    server_port: int = 80
    server_address: str = ""
    program: int = 0
    needs_ipvs: bool = False
    cause: str = ""
    words: str = ""
    problems: tuple[str, ...] = ()
    backup_problems: tuple[str, ...] = ()


WORKING = {
    "one-way UDP without forwarding": Setup(
        config=service("NAT", protocol="protocol UDP"), nodes=NO_FORWARDING, protocol="UDP", needs_ipvs=True,
    ),
    "a program and a disused service": Setup(
        config=service("NAT").replace("weight 1", FAILING), nodes=NO_FORWARDING, port=443, program=443,
        server_port=82, problems=("no_server",),
    ),
    "NAT for the node's own programs": Setup(
        nodes=NO_FORWARDING, client="node", backup_problems=("forwarding_off", "vrrp_unfit")
    ),
    "DR to the node itself": Setup(
        "DR", service("DR", servers=("10.2.0.1",)), NO_FORWARDING, program=80, needs_ipvs=True
    ),
    "FULLNAT with forwarding per interface": Setup("FNAT", nodes=PER_INTERFACE),
    "policy routing": Setup(
        config=service("NAT", servers=FAR), servers=FAR_ADDRESS,
        nodes="for n in 11 12; do ip route add 10.4.0.$n via 10.2.0.$n table 9; done; "
        "ip route add 10.1.0.0/24 via 10.2.0.254 table 9; ip route del default; "
        "ip rule add iif eth0 lookup 9; [ ! -e /proc/net/ip_vs ] || ip rule add iif lo lookup 9",
    ),
    "SYNs from an unanswerable address": Setup(
        clients="ip address add 10.7.0.9/32 dev lo", router="ip route add blackhole 10.7.0.0/24"
    ),
    "servers admit only clients": Setup(
        servers=rule("filter", "input", 0, "tcp dport 80 ip saddr != 10.1.0.0/24 drop")
    ),
    "a redirect on the servers": Setup(
        "FNAT", servers=rule("nat", "prerouting", -100, "tcp dport 80 redirect to :8080"), server_port=8080
    ),
    "address on lo, routed": Setup(
        nodes=f"ip address add {V}/32 dev lo; sysctl -w net.ipv4.conf.all.arp_ignore=1", vrrp=OTHER,
        router=f"ip route add {V} via 10.2.0.1",
    ),
    "DR to the servers' loopback addresses": Setup(
        "DR", service("DR", servers=FAR), "for n in 11 12; do ip route add 10.4.0.$n via 10.2.0.$n; done",
        FAR_ADDRESS, needs_ipvs=True,
    ),
    "DR servers with a redirect": Setup(
        "DR", needs_ipvs=True,
        servers=f"ip address del {V}/32 dev lo; " + rule("nat", "prerouting", -100, f"ip daddr {V} redirect"),
    ),
    "NAT with forwarding per interface": Setup(nodes=PER_INTERFACE),
    "a prefix as local route": Setup(
        config=service("NAT").replace(V, "10.9.0.7"), nodes="ip route add local 10.9.0.0/24 dev lo",
        router="ip route add 10.9.0.0/24 via 10.2.0.1", target="10.9.0.7",
    ),
    "a firewall that drops by default": Setup(
        "FNAT", nodes=rule(
            "filter", "forward", 0,
            "policy drop; ct state vmap { established : accept, related : accept }; ct status dnat accept",
        ),
    ),
    "a backup without the address": Setup("FNAT"),
    "masquerading without return route": Setup(
        nodes="[ ! -e /proc/net/ip_vs ] || sysctl -w net.ipv4.vs.conntrack=1; "
        + rule("nat", "postrouting", 100, "tcp dport 80 masquerade"),
        servers="ip route replace default via 10.2.0.254",
    ),
}  # fmt: skip

MISTAKES = {
    "notrack": Setup(
        "FNAT", nodes=rule("filter", "prerouting", -300, f"ip daddr {V} notrack"), cause="not_tracked",
        words="table ip own",
    ),
    "strict rp_filter with two arms": Setup(
        "FNAT", service("FNAT").replace(V, "10.3.0.100"), target="10.3.0.100", cause="rp_filter",
        words="eth1",
        nodes="[ $N = 2 ] || { ip link add eth1 up type veth peer name front netns $ROUTER; "
        "ip address add 10.3.0.1/24 dev eth1; ip address add 10.3.0.100/32 dev eth1; }; "
        "sysctl -w net.ipv4.conf.all.rp_filter=1",
        router="ip link set front up; ip address add 10.3.0.254/24 dev front",
    ),
    "another host has the virtual address": Setup(
        router=f"ip address add {V}/32 dev lan", cause="second_owner", words="virtual address"
    ),
    "no rule sets the mark": Setup(
        config=service("NAT").replace(f"{V} 80", "fwmark 7"), cause="mark_not_set", words="mark set 7"
    ),
    "a server on 127.0.0.1": Setup(
        config=service("NAT", servers=("127.0.0.1",), port=8080), program=8080, cause="loopback_server"
    ),
    "masquerading hides the clients": Setup(
        nodes=WORKING["masquerading without return route"].nodes, cause="client_address_hidden",
        words="table ip own",
    ),
    "the address on lo with /24": Setup(
        nodes=f"ip address add {V}/24 dev lo", vrrp=OTHER, cause="address_covers_server", words=f"{V}/32"
    ),
    "another host has the local address": Setup(
        "FNAT", service("FNAT", local="10.2.0.50 eth0"), router="ip address add 10.2.0.50/32 dev lan",
        servers="ip neighbour replace 10.2.0.50 dev eth0 lladdr $ROUTER_MAC", cause="second_owner",
        words="local address",
    ),
    "the servers admit only the node's address": Setup(
        "FNAT", servers=rule("filter", "input", 0, "tcp dport 80 ip saddr != 10.2.0.1 drop"),
        cause="local_address_filtered", words="firewall",
    ),
    "a published port": Setup(
        nodes="ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0; "
        + rule("nat", "prerouting", -100, "fib daddr type local tcp dport 80 dnat to 172.17.0.2:80"),
        cause="diverted", words="table ip own",
    ),
    "a wrong sorry server": Setup(
        config=service("NAT", protocol=f"protocol TCP\n{SORRY}").replace("weight 1", FAILING),
        cause="no_neighbour", words="sorry server 10.2.0.77",
    ),
    "the application listens on 127.0.0.1": Setup(server_address="127.0.0.1", cause="not_listening"),
    "no default route": Setup(nodes="ip route del default", cause="no_route_to_client"),
    "the forward rule names the virtual address": Setup(
        nodes=rule("filter", "forward", 0, f"policy drop; ip daddr {V} accept"), cause="firewall_drops",
        words="policy of chain forward",
    ),
    "IPv6 forwarding is off": Setup(
        config=service("NAT", 6), target=VIP[6], cause="forwarding_off",
        words="net.ipv6.conf.all.forwarding=1",
        nodes=f"ip address add {VIP[6]} dev lo; sysctl -w net.ipv6.conf.all.forwarding=0",
    ),
    "VRRP has another address": Setup(vrrp=OTHER, cause="address_missing"),
    "the node drops IPIP": Setup(
        "TUN", nodes=rule("filter", "output", 0, "ip protocol 4 drop"), needs_ipvs=True,
        cause="firewall_drops", words="table ip own",
    ),
    "DR servers have the node as gateway": Setup(
        "DR", servers="ip route replace default via 10.2.0.1", needs_ipvs=True, cause="own_source",
        words="accept_local",
    ),
}  # fmt: skip


def instance(priority: int, *addresses: str, more: str = "") -> str:
    settings = (
        f"interface eth0\nvirtual_router_id 7\nversion 3\nadvert_int 0.3\npriority {priority}\n{more}\n"
    )
    return f"vrrp_instance front {{\n{settings}virtual_ipaddress {{\n" + "\n".join(addresses) + "\n}\n}\n"


class Pair(Site):
    """A site whose two nodes run VRRP, `node` with the higher priority."""

    def __init__(self, directory: Path, setup: Setup) -> None:
        super().__init__(directory, setup.method)
        self.setup = setup
        (directory / "partner").mkdir()
        self.backup = PreloadedKeepalivePy(self.partner, directory / "partner", options=("-G",))
        self.node.ip(*(f"address del {address} dev lo" for address in VIP.values()))
        # Without an address of its own a bridge takes that of a port, which changes when one is added.
        self.router.ip("link set lan address 02:00:00:00:02:fe")
        variables = f"ROUTER={self.router.path.parts[4]} ROUTER_MAC=02:00:00:00:02:fe"
        for hosts, commands in (
            ({1: self.node, 2: self.partner}, setup.nodes),
            (dict(enumerate(self.servers, 11)), setup.servers),
            ({254: self.router}, setup.router), ({2: self.client}, setup.clients),
        ):  # fmt: skip
            for number, host in hosts.items() if commands else ():
                host.output(["sh", "-ec", f"N={number} {variables}; {commands}"])
        for host in self.servers:
            self._serve(host, setup.server_address, setup.server_port)
        for host in (self.node, self.partner) if setup.program else ():
            self._serve(host, "", setup.program)

    def _serve(self, host, address: str, port: int) -> None:
        transports = []
        answer = partial(_Answer, host.name, transports)
        server = host.run(host.loop.create_server(answer, address or None, port))
        self._stack.callback(host.call, lambda: [each.close() for each in (server, *transports)])

    def start_both(self) -> None:
        config = self.setup.config or service(self.setup.method)
        for daemon, priority in ((self.daemon, 150), (self.backup, 100)):
            own = (
                config
                if daemon is self.daemon
                else config.replace(".50-51", ".60-61").replace(".50 ", ".60 ")
            )
            daemon.config.write_text(instance(priority, self.setup.vrrp) + own)
            daemon.start_and_wait()
        self.wait_master(self.node)

    def masters(self) -> list:
        text = f" {self.setup.vrrp}/"
        return [host for host in (self.node, self.partner) if text in host.output(["ip", "-br", "address"])]

    def wait_master(self, host) -> None:
        eventually(lambda: self.masters() == [host], within=TIMEOUT, what=self.daemon.tail, every=0.1)

    def critical_problems(self) -> list[str]:
        return [each["kind"] for each in self.daemon.status()["problems"] if each["severity"] == "critical"]

    def ask(self, source: str = "") -> bool:
        setup = self.setup
        if setup.protocol == "TCP":
            return request(self.hosts[setup.client], setup.target, setup.port, source=source)
        with self.client.call(socket.socket, type=socket.SOCK_DGRAM) as client:
            return bool(client.sendto(b"a line", (setup.target, setup.port)))

    def close(self) -> None:
        if self.backup.child is not None:
            self.backup.stop()
        super().close()


@contextlib.contextmanager
def running(directory: Path, setup: Setup) -> Iterator[Pair]:
    with contextlib.closing(Pair(directory, setup)) as pair:
        pair.start_both()
        yield pair


def check_working(directory: Path, name: str) -> None:
    setup = WORKING[name]
    with running(directory, setup) as pair, contextlib.ExitStack() as stack:
        if setup.protocol == "UDP":
            sinks = [
                stack.enter_context(host.call(socket.socket, type=socket.SOCK_DGRAM)) for host in pair.servers
            ]
            for sink in sinks:
                sink.bind(("", 80))
                sink.settimeout(TIMEOUT)
        assert [pair.ask() for _ in range(4)] == [True] * 4
        if setup.protocol == "UDP":
            assert [sink.recv(99) for sink in sinks] == [b"a line"] * 2
        if setup.clients:
            with visiting(partial(pair.ask, "10.7.0.9")) as served:
                assert pair.doctor("--wait", "10")["state"] == "warning"
            assert not any(served)
        results = [pair.doctor(), pair.doctor("--control", str(pair.backup.control), host=pair.partner)]
        with visiting(pair.ask) as served:
            results.append(pair.doctor("--wait", "2"))
        if setup.protocol == "TCP" and not setup.program:
            results.append(pair.doctor("--real-server", "-f", str(pair.daemon.config), host=pair.servers[0]))
        assert all(served)
        assert not (critical := [each for each in results if each["state"] == "critical"]), critical
        equal(pair.critical_problems, [], within=TIMEOUT, what=pair.daemon.tail)  # it samples connections
        assert pair.masters() == [pair.node]
        with visiting(pair.ask):
            equal(
                lambda: [
                    {each["kind"] for each in daemon.status()["problems"]}
                    for daemon in (pair.daemon, pair.backup)
                ],
                [set(setup.problems), {*setup.problems, *setup.backup_problems}],
                within=TIMEOUT,
                what=pair.daemon.tail,
            )


def check_mistake(directory: Path, name: str) -> None:
    setup = MISTAKES[name]
    with running(directory, setup) as pair:
        if "TCP_CHECK" in setup.config:
            eventually(lambda: "Adding sorry" in pair.daemon.tail(), within=TIMEOUT, what=pair.daemon.tail)
        with visiting(pair.ask) as served:
            result = pair.doctor("--wait", "3")
        assert set(served) == {setup.cause == "client_address_hidden"}
        assert result["state"] in ("warning", "critical"), result["summary"]
        assert result["cause"]["kind"] == setup.cause, result["cause"]
        assert setup.words in " ".join(result["cause"].values()), result["cause"]
        assert "doctor" not in result["cause"]["remedy"]
        assert pair.masters() == [pair.node]
        print(f"{name}: {result['state']}: {result['summary']}; {result['cause']['remedy']}")
        later = pair.doctor()  # when the clients have given up
        print(f"  later: {later['state']}: {later['summary']}")
        assert later["state"] in ("warning", "critical")
