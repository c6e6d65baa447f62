"""Run the commands that problems print as their remedies, and see what they do to clients.

Each case makes a fault on a site, and takes the remedy from the place where an operator would read it. After
the commands, the problem must be gone, no other may have come, each server must serve the client, everybody
who got through before must still do so, and a client that the firewall denies must still be denied.

    pytest tests/namespaces/test_remedies.py
    tests/kernel/run tests/kernel/test_remedies_ipvs.py
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import equal, eventually
from lab.generated_setups import LARGE, Farm
from lab.needs import load
from lab.setups import instance, rule
from lab.site import LAN, TIMEOUT, VIP, service
from lab.visitors import request, visiting

V, V6 = VIP[4], VIP[6]
ROUTER = "10.2.0.254"
DENIED = "10.1.0.66"  # a second address of the client, which the firewalls of some cases deny
FLOATING = "10.2.0.99"  # an address of VRRP
BOTH, IPVS, NFTABLES = ("nftables", "ipvs"), ("ipvs",), ("nftables",)
STATUS, DOCTOR, ON_SERVER = "status", "doctor", "doctor --real-server"
CHECKED = "weight 1\ndelay_loop 1\nTCP_CHECK {\nconnect_timeout 1\nretry 0\nwarmup 0\n}"
NO_FORWARDING = "sysctl -w net.ipv4.ip_forward=0"
BY_ROUTER = f"ip route replace default via {ROUTER}"
ROUTED_POOL = service("FNAT", local="10.200.0.1-6")
BY_MARK = service("NAT").replace(f"{V} 80", "fwmark 7")
MARKING = rule("filter", "prerouting", -150, f"ip daddr {V} tcp dport 80 meta mark set 7")
# These are warnings until a client that the doctor watches fails, and no client gets so far.
SUSPICIONS = ("address_missing", "address_hidden", "server_answers_arp")


@dataclass(frozen=True)
class Case:
    """A fault, and the problem `kind` as which `source` reports it.

    `node`, `servers` and `router` are the commands that make the fault. They run before the daemon starts,
    and `later` after that. `choice` counts the alternatives of the remedy, and `fill` has its placeholders.
    `denies` says that the firewall of the case keeps DENIED out. `verify` tests more after the remedy.
    """

    kind: str
    source: str
    method: str = "NAT"
    version: int = 4
    config: str = ""
    node: str = ""
    servers: str = ""
    router: str = ""
    later: Callable[[Farm], object] | None = None
    client: str = "client"
    choice: int = 0
    fill: Mapping[str, str] = field(default_factory=dict)
    denies: bool = False
    dataplanes: tuple[str, ...] = BOTH
    namespace: str = ""  # the name under which the daemon knows its namespace; commands then run outside it
    verify: Callable[[Farm], object] | None = None


def shell(host: Namespace, commands: str) -> str:
    return host.output(["sh", "-ec", commands])


def on_node(commands: str) -> Callable[[Farm], object]:
    return lambda farm: shell(farm.node, commands)


def learn_route_by_advertisement(farm: Farm) -> None:
    """Replace the node's IPv6 default route by one from a router advertisement."""
    shell(farm.node, "ip -6 route del default")
    farm.router.ip("address add fe80::fe/64 dev lan nodad")
    with farm.router.call(socket.socket, socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sender:
        index = farm.router.call(socket.if_nametoindex, "lan")
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 255)
        sender.bind(("fe80::fe", 0, 0, index))
        advertisement = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0)

        def has_learned() -> bool:
            sender.sendto(advertisement, ("fd02::1", 0))
            return "proto ra" in shell(farm.node, "ip -6 route show default")

        eventually(has_learned, within=TIMEOUT, what="the advertised route", every=0.2)
    farm.daemon.reload_and_wait()  # so that the remedy is not one from before the route


def narrow_the_way(farm: Farm) -> None:
    farm.warm_up()
    farm.size = LARGE
    farm.router.ip("route add 10.1.0.2 dev client mtu lock 1400")


def upload_without_icmp(farm: Farm) -> None:
    shell(farm.router, rule("filter", "forward", 0, "ip protocol icmp drop"))
    farm.client.ip("link set eth0 gso_max_segs 1")
    farm.question = bytes(4000)


def add_second_arm(farm: Farm) -> None:
    """Let clients arrive on eth1, while the answers leave on eth0."""
    farm.node.ip(f"link add eth1 up type veth peer name front netns {farm.router.path.parts[4]}")
    farm.node.ip("address add 10.3.0.1/24 dev eth1")
    farm.router.ip("link set front up", "address add 10.3.0.254/24 dev front", f"route add {V} via 10.3.0.1")
    shell(farm.node, "sysctl -w net.ipv4.conf.all.rp_filter=1")


def keeps_strict_filter(farm: Farm) -> None:
    assert shell(farm.node, "sysctl -n net.ipv4.conf.all.rp_filter") == "1\n"


def has_floating_gateway(farm: Farm) -> None:
    assert f"via {FLOATING} " in shell(farm.servers[0], "ip route show default")


def keeps_other_ports_closed(farm: Farm) -> None:
    with farm.node.call(socket.create_server, ("", 2222)), farm.client.call(socket.socket) as client:
        client.settimeout(1)
        assert client.connect_ex(("10.2.0.1", 2222)) != 0


def serves_another_client(farm: Farm) -> None:
    assert request(farm.client, V, source=DENIED)


def switch_off_conntrack(farm: Farm) -> None:
    farm.daemon.kill()  # which would set it again
    shell(farm.node, "sysctl -w net.ipv4.vs.conntrack=0")


def firewall(hook: str, rules: str) -> str:
    return f"nft 'table inet wall {{ chain {hook} {{ type filter hook {hook} priority -140; {rules}; }}; }}'"


DENYING = f"ip saddr {DENIED} drop"

CASES = {
    # ---- forwarding
    "forwarding": Case("forwarding_off", STATUS, node=NO_FORWARDING),
    "forwarding in a named namespace": Case(
        "forwarding_off", STATUS, node=NO_FORWARDING, namespace="remedies"
    ),
    "forwarding in a named namespace, by the doctor": Case(
        "forwarding_off", DOCTOR, node=NO_FORWARDING, namespace="remedies-doctor"
    ),
    "IPv6 forwarding with an advertised route": Case(
        "forwarding_off", STATUS, version=6, node="sysctl -w net.ipv6.conf.all.forwarding=0",
        servers="sysctl -w net.ipv6.conf.eth0.accept_redirects=0", later=learn_route_by_advertisement,
    ),
    "forwarding on one link": Case(
        "forwarding_off", DOCTOR,
        node="ip link add spare type bridge; sysctl -w net.ipv4.conf.eth0.forwarding=0",
    ),
    "FULLNAT without forwarding": Case("step_refused", STATUS, "FNAT", node=NO_FORWARDING),
    "FULLNAT without conntrack": Case(
        "conntrack_off", DOCTOR, "FNAT", later=switch_off_conntrack, dataplanes=IPVS
    ),
    "a deleted service": Case(
        "not_in_table", DOCTOR, config="reconcile {\ndrift report\n}\n" + service("NAT"),
        later=on_node(f"ipvsadm -D -t {V}:80"), dataplanes=IPVS,
    ),
    # ---- the node's routes and addresses
    "a required default route": Case(
        "no_route_to_client", STATUS, config="global_defs {\nrequire_default_route\n}\n" + service("NAT"),
        node="ip route del default", fill={"GATEWAY": ROUTER},
    ),
    "no default route": Case(
        "no_route_to_client", DOCTOR, node="ip route del default", fill={"GATEWAY": ROUTER}
    ),
    "no IPv6 default route": Case(
        "no_route_to_client", DOCTOR, "FNAT", 6, node="ip -6 route del default", fill={"GATEWAY": "fd02::254"}
    ),
    "a black hole for a server": Case(
        "no_route", STATUS, node="ip route add blackhole 10.2.0.12", fill={"GATEWAY": ROUTER}
    ),
    "strict rp_filter": Case("rp_filter", DOCTOR, later=add_second_arm, verify=keeps_strict_filter),
    "rp_filter without a route": Case(
        "rp_filter", DOCTOR, node="ip route del default; sysctl -w net.ipv4.conf.all.rp_filter=1",
        fill={"GATEWAY": ROUTER}, verify=keeps_strict_filter, dataplanes=NFTABLES,
    ),
    "no virtual address": Case("address_missing", STATUS, node=f"ip address del {V}/32 dev lo"),
    "no IPv6 virtual address, with DR": Case(
        "address_missing", STATUS, "DR", 6, service("DR", 6).replace("weight 1", CHECKED),
        node=f"ip address del {V6}/128 dev lo", dataplanes=IPVS,
    ),
    "a hidden address": Case("address_hidden", STATUS, node="sysctl -w net.ipv4.conf.all.arp_ignore=1"),
    "a prefix on lo": Case(
        "address_covers_server", STATUS, node=f"ip address del {V}/32 dev lo; ip address add {V}/24 dev lo"
    ),
    "checks from the virtual address": Case(
        "check_from_virtual_address", DOCTOR, "DR", 6, service("DR", 6).replace("weight 1", CHECKED),
        node=f"ip address del {V6}/128 dev lo; ip address add {V6}/64 dev eth0 nodad", dataplanes=IPVS,
    ),
    # ---- the node's firewall
    "a rule that drops the requests": Case(
        "firewall_drops", STATUS, node=firewall("prerouting", f"{DENYING}; ip daddr {V} drop"), denies=True
    ),
    "the policy of forward": Case(
        "firewall_drops", STATUS, "FNAT", node=firewall("forward", f"policy drop; {DENYING}")
    ),
    "the policy of forward, with IPv6, by the doctor": Case(
        "firewall_drops", DOCTOR, "NAT", 6, node=firewall("forward", "policy drop"), dataplanes=NFTABLES
    ),
    "a rule of iptables": Case(
        "firewall_drops", STATUS, denies=True,
        node=f"iptables -t raw -A PREROUTING -s {DENIED} -j DROP; "
        f"iptables -t raw -A PREROUTING -d {V} -j DROP",
    ),
    "the policy FORWARD of iptables": Case(
        "firewall_drops", STATUS, node=f"iptables -A FORWARD -s {DENIED} -j DROP; iptables -P FORWARD DROP",
        denies=True, dataplanes=NFTABLES,
    ),
    "the policy of input, for a mark": Case(
        "firewall_drops", STATUS, config=BY_MARK, denies=True, verify=keeps_other_ports_closed,
        node=f"{MARKING}; " + firewall("input", f"policy drop; {DENYING}"), dataplanes=IPVS,
    ),
    "a firewall that needs conntrack": Case(
        "firewall_drops", STATUS, node=firewall("forward", "policy drop; ct state established accept"),
        dataplanes=IPVS,
    ),
    "a rule that drops some answers": Case(
        "firewall_drops", DOCTOR, node=firewall("postrouting", "ip daddr 10.1.0.2 meta length > 0 drop")
    ),
    "a rule that drops ICMP errors": Case(
        "firewall_drops", DOCTOR, node=firewall("prerouting", "icmp type destination-unreachable drop"),
        later=narrow_the_way,
    ),
    # ---- the return path
    "NAT without a return route": Case("no_return_route", DOCTOR, servers=BY_ROUTER),
    "NAT without a return route, with VRRP": Case(
        "no_return_route", DOCTOR, config=instance(150, FLOATING) + service("NAT"), servers=BY_ROUTER,
        verify=has_floating_gateway,
    ),
    "NAT without a return route, on the server": Case("no_return_route", ON_SERVER, servers=BY_ROUTER),
    "FULLNAT without a return route": Case("no_return_route", DOCTOR, "FNAT", config=ROUTED_POOL),
    "FULLNAT without a return route, on the server": Case(
        "no_return_route", ON_SERVER, "FNAT", config=ROUTED_POOL, fill={"NODE": "10.2.0.1"},
        servers="ip route del default",
    ),
    "a client beside the servers": Case("client_beside_server", DOCTOR, client="router", choice=1),
    "DR with the node as gateway": Case(
        "own_source", DOCTOR, "DR", servers="ip route replace default via 10.2.0.1", fill={"ROUTER": ROUTER},
        dataplanes=IPVS,
    ),
    "DR with the node as gateway, accepted": Case(
        "own_source", DOCTOR, "DR", servers="ip route replace default via 10.2.0.1", choice=1, dataplanes=IPVS
    ),
    "DR with the node as gateway, on the server": Case(
        "answers_lost", ON_SERVER, "DR", servers="ip route replace default via 10.2.0.1",
        fill={"ROUTER": ROUTER}, dataplanes=IPVS,
    ),
    "clients that ignore the tunnel's MTU": Case(
        "tunnel_mtu", DOCTOR, "TUN", later=upload_without_icmp, choice=1, fill={"GATEWAY": ROUTER},
        dataplanes=IPVS,
    ),
    "the server's firewall": Case(
        "firewall_drops", ON_SERVER, servers=firewall("input", f"{DENYING}; tcp dport 80 drop"), denies=True
    ),
    "the virtual address on the server's eth0": Case(
        "server_answers_arp", ON_SERVER, "DR", dataplanes=IPVS, router=f"ip route add {V} via 10.2.0.1",
        servers=f"ip address del {V}/32 dev lo; ip address add {V}/32 dev eth0; "
        "sysctl -w net.ipv4.conf.all.arp_ignore=0",
    ),
}  # fmt: skip

# Firewalls whose packets pass several chains. The doctor traces what `status` finds by simulation.
ZONES = "nft 'table inet wall {{ chain zone {{ {}; }}; chain other {{ {}; }}; }}'; "
for name, rules in {
    "a goto before the policy": ZONES.format("tcp dport 22 accept", "counter")
    + firewall("forward", f"policy drop; {DENYING}; jump other; goto zone"),
    "a map of zones that deny": ZONES.format(f"{DENYING}; jump other", "counter")
    + firewall("forward", "policy drop; iifname vmap { eth0 : goto zone }"),
    "a return before the policy": f"iptables -P FORWARD DROP; iptables -A FORWARD -s {DENIED} -j DROP; "
    "iptables -A FORWARD -j RETURN",
    "a shared chain that drops": "iptables -N LOGDROP; iptables -A LOGDROP -j DROP; "
    f"iptables -A FORWARD -s {DENIED} -j LOGDROP; iptables -A FORWARD -j LOGDROP",
    "a reject with a limit": firewall("forward", f"policy drop; {DENYING}; limit rate 500/second reject"),
    "a deny list in another zone": ZONES.format(f"{DENYING}; drop", "ip saddr 10.9.0.0/16 drop")
    + firewall("forward", "meta l4proto tcp goto zone; goto other"),
    "a shared chain behind a zone": ZONES.format(
        f"ip saddr {DENIED} jump other; jump other", "limit rate 1/hour drop; drop"
    )
    + firewall("forward", "jump zone"),
}.items():  # fmt: skip
    CASES[name] = Case("firewall_drops", STATUS, node=rules, denies=True, dataplanes=NFTABLES)
    CASES[f"{name}, by the doctor"] = replace(CASES[name], source=DOCTOR)

# Firewalls that choose by address, and shut out both the client and DENIED. Only the client is to be let in.
CLIENTS = "10.1.0.0/24"
ALLOW_LIST = firewall("forward", "policy drop; ct state established accept; ip saddr 10.9.0.0/16 accept")
for name, rules in {
    "a deny list": firewall("prerouting", f"ip saddr {{ 10.1.0.2, {DENIED} }} drop"),
    "a deny list for answers": firewall("forward", f"ip daddr {CLIENTS} drop"),
    "a deny list of iptables": "iptables -N LOGDROP; iptables -A LOGDROP -j DROP; "
    "iptables -A FORWARD -m iprange --src-range 10.1.0.2-10.1.0.99 -j LOGDROP",
    "a deny list of conntrack": "iptables -A FORWARD -m conntrack --ctorigsrc 10.1.0.0/25 -j DROP",
    "an allow list": ALLOW_LIST,
    "an allow list by goto": ZONES.format("counter", "counter")
    + firewall("prerouting", f"ip saddr 10.9.0.0/16 goto zone; ip daddr {V} drop"),
    "a closed interface": firewall("prerouting", f"iifname eth0 ip daddr {V} drop"),
    "another open interface": firewall(
        "forward", "policy drop; ct state established accept; iifname lo accept"
    ),
    "a limit": firewall("prerouting", f"ip daddr {V} limit rate over 1 bytes/second drop"),
    "a limit of iptables": "iptables -N SYN; iptables -A FORWARD -p tcp --syn -j SYN; "
    "iptables -A SYN -m limit --limit 1/hour --limit-burst 1 -m mark --mark 7 -j RETURN; "
    "iptables -A SYN -j DROP",
    "a group of interfaces": firewall("prerouting", f"iifgroup 0 ip daddr {V} drop"),
    "an allow list behind the drop": ZONES.format("drop", "ip saddr 10.9.0.0/16 accept")
    + firewall("forward", "policy drop; jump zone; jump other"),
    "a deny list behind the drop": ZONES.format(f"ip daddr {V} drop", DENYING)
    + firewall("prerouting", "jump zone; jump other"),
}.items():
    CASES[name] = Case("firewall_drops", DOCTOR, node=rules, denies=True, dataplanes=NFTABLES)
CASES["an allow list, for a public service"] = replace(
    CASES["an allow list"], choice=1, denies=False, verify=serves_another_client
)

# Faults of DR and TUN servers, which the doctor finds both from the node and on the server.
ARP_DEFAULTS = "sysctl -w net.ipv4.conf.all.arp_ignore=0 net.ipv4.conf.all.arp_announce=0"
for name, kind, method, version, fault in (
    (
        "DR without the address",
        "server_lacks_address",
        "DR",
        4,
        f"ip address del {V}/32 dev lo; {ARP_DEFAULTS}",
    ),
    ("TUN without the IPv6 address", "server_lacks_address", "TUN", 6, f"ip address del {V6}/128 dev lo"),
    ("servers that answer ARP", "server_answers_arp", "DR", 4, ARP_DEFAULTS),
    ("TUN without a tunnel", "no_tunnel", "TUN", 4, "ip link set tunl0 down"),
    ("TUN with rp_filter", "tunnel_filtered", "TUN", 4, "sysctl -w net.ipv4.conf.all.rp_filter=1"),
):
    # The test kernel has its tunnels built in, and no directory of modules.
    make = partial(
        Case, kind, method=method, version=version, servers=fault, fill={"modprobe": ":"}, dataplanes=IPVS
    )
    CASES[name] = make(source=DOCTOR)
    CASES[f"{name}, on the server"] = make(source=ON_SERVER)


def names(dataplane: str) -> list[str]:
    return [name for name, case in CASES.items() if dataplane in case.dataplanes]


def commands_of(remedy: str, choice: int = 0, fill: Mapping[str, str] | None = None) -> tuple[bool, str]:
    """Return whether one alternative of a remedy is for the server, and its commands as they are typed."""
    text = re.split(r"[;,] or,? ", remedy)[choice]
    if quoted := re.search(r"`(.+?)`", text):
        text = quoted[1]
    place, commands = re.fullmatch(r"(?:(on the servers?|here): )?(.*)", text).groups("")
    for placeholder, value in (fill or {}).items():
        commands = commands.replace(placeholder, value)
    return "server" in place, commands


class Visit:
    """One case on its site."""

    def __init__(self, farm: Farm, case: Case) -> None:
        self.farm = farm
        self.case = case
        self.last: list[dict] = []  # the problems that `reported` has read last

    def ask(self) -> bool:
        if self.case.client == "client":
            return self.farm.download()
        return request(self.farm.hosts[self.case.client], VIP[self.case.version])

    def bystanders(self) -> set[str]:
        """Return who gets through, of those who do not use the service."""
        farm = self.farm
        probes = {
            "the node to a server": (farm.node, "10.2.0.11"),
            "the router to a server": (farm.router, f"{LAN[6]}12"),
            "the client to a server": (farm.client, "10.2.0.11"),
        }
        working = {name for name, (host, address) in probes.items() if request(host, address)}
        routes = {version: shell(farm.node, f"ip -{version} route show default") for version in VIP}
        return working | {f"the IPv{version} default route" for version, route in routes.items() if route}

    def problems(self, source: str) -> list[tuple[Namespace | None, dict]]:
        """Return the problems, each with the server on which it was printed, or None."""
        farm = self.farm
        if source == STATUS:
            rows = farm.daemon.status()["problems"] if farm.daemon.exit_status() is None else []
            return [(None, row) for row in rows]
        file = ("-f", str(farm.daemon.config))
        if source == ON_SERVER:
            words = ("--real-server", *file, "--node", "10.2.0.1")
            return [(host, row) for host in farm.servers for row in rows_of(farm.doctor(*words, host=host))]
        words = ("--namespace", self.case.namespace) if self.case.namespace else ()
        with visiting(self.ask):
            result = farm.doctor(
                "--wait", "3", *words, *(file if farm.daemon.exit_status() is not None else ())
            )
        return [(None, row) for row in rows_of(result)]

    def reported(self) -> list[tuple[Namespace | None, dict]]:
        found = self.problems(self.case.source)
        self.last = [row for _, row in found]
        of_kind = [(host, row) for host, row in found if row["kind"] == self.case.kind]
        is_critical = any(row["severity"] == "critical" for _, row in of_kind)
        return of_kind if is_critical or self.case.kind in SUSPICIONS else []

    def remaining(self, source: str) -> list[dict]:
        self.ask()  # a completed handshake ends the warning about those that are stuck
        return [row for _, row in self.problems(source) if row["severity"] != "note"]

    def obey(self, printed_on: Namespace | None, problem: dict) -> None:
        farm, case = self.farm, self.case
        is_for_server, commands = commands_of(problem["remedy"], case.choice, case.fill)
        print(f"{problem['severity']} {problem['kind']}: {problem['remedy']}")
        environment = (
            f"export KEEPALIVE_CONTROL={farm.daemon.control} PATH={Path(sys.executable).parent}:$PATH"
        )
        hosts = [printed_on or (farm.partner if case.namespace else farm.node)]
        if is_for_server:
            named = [
                host
                for number, host in enumerate(farm.servers, 11)
                if f"{number}:80 of" in problem["where"].replace("]", "")
            ]
            hosts = farm.servers if " more" in problem["where"] or not named else named
        for host in hosts:
            shell(host, f"{environment}; {commands}")


def rows_of(result: dict) -> list[dict]:
    steps = [step for report in (*result["services"], *result["instances"]) for step in report["steps"]]
    return [problem for step in steps for problem in step["problems"]]


@contextlib.contextmanager
def faulty_site(directory: Path, case: Case, dataplane: str) -> Iterator[Farm]:
    load("ipip", "ip6_tunnel")
    with contextlib.ExitStack() as stack:
        farm = stack.enter_context(contextlib.closing(Farm(directory, case.method, case.version, dataplane)))
        farm.client.ip(f"address add {DENIED}/24 dev eth0")
        for hosts, commands in (
            ([farm.node], case.node),
            (farm.servers, case.servers),
            ([farm.router], case.router),
        ):
            for host in hosts if commands else ():
                shell(host, commands)
        if case.namespace:
            farm.node.publish(case.namespace)
            stack.callback(subprocess.run, ["ip", "netns", "delete", case.namespace], check=True)
            farm.daemon.options += ("--namespace", case.namespace)
        farm.start(case.config or service(case.method, case.version))
        if case.later:
            case.later(farm)
        yield farm


def check_remedy(directory: Path, name: str, dataplane: str) -> None:
    case = CASES[name]
    if case.namespace:
        case = replace(case, namespace=f"{case.namespace}-{os.getpid()}")
    with faulty_site(directory, case, dataplane) as farm:
        visit = Visit(farm, case)
        printed = eventually(
            visit.reported, within=TIMEOUT, what=lambda: f"{case.kind} in {visit.last}", every=0.2
        )
        if case.kind != "server_answers_arp":  # such a server serves the clients that it attracts
            eventually(lambda: not visit.ask(), within=TIMEOUT, what="a client that fails")
        bystanders = visit.bystanders()
        for host, problem in printed:
            visit.obey(host, problem)

        def all_are_served() -> bool:
            return all(visit.ask() for _ in range(12))  # each server, and most local addresses

        eventually(all_are_served, within=TIMEOUT, what=farm.daemon.tail)
        for source in dict.fromkeys((case.source, STATUS, DOCTOR)):
            equal(partial(visit.remaining, source), [], within=TIMEOUT, what=f"the problems of {source}")
        assert visit.bystanders() >= bystanders
        assert not case.denies or not request(farm.client, V, source=DENIED)
        if case.verify:
            case.verify(farm)
