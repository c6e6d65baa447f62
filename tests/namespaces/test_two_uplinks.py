"""The files of the routing daemons in a network with two switches, without keepalive-py: a test moves the
addresses itself. A router is above the switches, and a real server beside them."""

import contextlib
import json
import re
import tempfile
import textwrap
from dataclasses import replace
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from keepalive_py.announcer.render import Switch
from keepalive_py.lab.cluster import rendered
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.routing import PROCESSES
from keepalive_py.lab.waiting import equal

MANUAL = (Path(__file__).parents[2] / "docs/bgp-own-file.md").read_text()
TIMEOUT = 60.0  # s
NODE_AS, ROUTER, SERVER = 65101, 8, 9  # the last two number their links, like the nodes
NEIGHBOUR = """
router id 10.0.0.{number};
protocol device {{ }}
protocol bfd {{ }}
protocol static {{ ipv{version}; route {default} unreachable; }}
protocol kernel {{ merge paths on; ipv{version} {{ export where source = RTS_BGP; }}; }}
template bgp switches {{
    local as 6490{number}; bfd on; connect delay time 1; connect retry time 1; error wait time 1, 2;
    ipv{version} {{ import all; export where source = RTS_STATIC; }};
}}
"""
OWN_FILES = {
    "bird": """
router id 10.0.0.{n};
protocol device {{ }}
protocol direct loopback {{ ipv{version}; interface "lo"; }}
{0}
filter anycast {{
    {1}
    if proto != "loopback" then reject;
    accept;
}}
protocol bgp tor {{
    local as 65101; neighbor {switch} as 65000; connect delay time 1; connect retry time 1;
    ipv{version} {{ import none; export filter anycast; }};
}}
""",
    "frr": """
router bgp 65101
 bgp router-id 10.0.0.{n}
 no bgp ebgp-requires-policy
 neighbor {switch} remote-as 65000
 neighbor {switch} timers connect 1
 address-family ipv{version} unicast
  neighbor {switch} activate
 exit-address-family
exit
{2}
""",
}


class Network(contextlib.ExitStack):
    def __init__(self, version, switch_as=65000):
        super().__init__()
        self.version, self.switch_as = version, switch_as
        self.vip = "192.0.2.10" if version == 4 else "2001:db8::10"
        self.range = "10.200.0.0/16" if version == 4 else "fd00:200::/32"
        # FRR, which drops root, has a directory in it; and names of sockets must be short.
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="uplinks.", dir="/run")))
        self.directory.chmod(0o755)
        self.routers = {}
        self.switch = {s: self._machine(f"switch{s}") for s in (1, 2)}
        self.host = {n: self._machine(f"host{n}") for n in (1, 2, ROUTER, SERVER)}
        for s, switch in self.switch.items():
            for n, host in self.host.items():
                self._connect(switch, f"eth{n}", host, f"eth{s}", (s, n))
        self._connect(self.switch[1], "mate", self.switch[2], "mate", (3, 3))
        for n in (1, 2):
            for name in ("kavip", "kadrain", "kalocal"):
                link(self.host[n], name, self.host[n], f"{name}-end")
            self.host[n].ip(f"addr add {self.vip} dev kavip")

    def _machine(self, name):
        machine = self.enter_context(contextlib.closing(Namespace(name)))
        machine.sysctl("net.ipv6.conf.default.accept_dad", 0)
        return machine

    def _connect(self, one, its_port, other, other_port, numbers):
        link(one, its_port, other, other_port)
        length = 24 if self.version == 4 else 64
        one.ip(f"addr add {self.address(*numbers, 1)}/{length} dev {its_port}")
        other.ip(f"addr add {self.address(*numbers, 2)}/{length} dev {other_port}")

    def address(self, a, b, c):
        return f"10.{a}.{b}.{c}" if self.version == 4 else f"fd00:{a}:{b}::{c}"

    def config(self, n, lines):
        peers = "".join(
            f"uplink up{s} {{\ninterface eth{s}\n}}\npeer switch{s} {{\naddress {self.address(s, n, 1)}\n"
            f"local {self.address(s, n, 2)}\nremote_as {self.switch_as}\nuplink up{s}\n}}\n"
            for s in (1, 2)
        )
        return (
            f"bgp_announcer {{\nprefix {self.vip}\nlocal_as {NODE_AS}\nrouter_id 10.0.0.{n}\n"
            f"hold_time 240\nbfd_interval 600\n{lines}\n{peers}}}\n"  # only BFD is quick enough for TIMEOUT
            f"session_replication {{\nmember 10.3.0.1\nmember 10.3.0.2\nlocal_range {self.range}\n"
            "certificate /c.pem\nkey /c.key\n}\n"
            f"local_address_group local {{\n{self.address(200, n, 1)}\n}}\n"
        )

    def start(self, kind, machine, text):
        home = self.directory / machine.name
        home.mkdir()
        process = PROCESSES[kind](machine, home, text)
        self.callback(process.kill)
        process.start()
        self.routers[machine] = kind, process

    def start_switches(self, kind, lines, *, has_router=True):
        for s, machine in self.switch.items():
            switch = Switch(
                f"switch{s}",
                others=(ip_address(self.address(s, 2, 2)),),
                mates=(ip_address(self.address(3, 3, 3 - s)),),
                router_id=ip_address(f"10.0.1.{s}"),
                routers=(ip_address(self.address(s, ROUTER, 2)),) * has_router,
                server_networks=(ip_network(self.address(s, SERVER, 2)).supernet(2),),
            )
            self.start(kind, machine, rendered(self.config(1, lines), kind, switch))

    def start_neighbours(self):
        for number in (ROUTER, SERVER):
            default = "0.0.0.0/0" if self.version == 4 else "::/0"
            text = NEIGHBOUR.format(number=number, version=self.version, default=default)
            for s in (1, 2):
                neighbour = f"neighbor {self.address(s, number, 1)} as {self.switch_as};"
                text += f"protocol bgp switch{s} from switches {{ {neighbour} }}\n"
            self.start("bird", self.host[number], text)

    def routes(self, machine):
        """Return the interfaces of each route that a routing daemon has learnt."""
        listed = json.loads(machine.output(["ip", f"-{self.version}", "-j", "route"]))
        return {
            route["dst"]: {hop["dev"] for hop in route.get("nexthops", [route])}
            for route in listed
            if route.get("protocol") in ("bird", "bgp")
        }

    def expect(self, machine, routes):
        equal(lambda: self.routes(machine), routes, within=TIMEOUT, what=f"the routes of {machine.name}")

    def wait_for_bfd(self, machine, sessions):
        """BFD comes up after BGP, and reports only the loss of a session that was up."""
        kind, process = self.routers[machine]
        command = "show bfd sessions" if kind == "bird" else "show bfd peers brief"

        def count_up():
            return len(re.findall(r"(?i)\sup\b", process.query(command)))

        equal(count_up, sessions, within=TIMEOUT, what=f"the sessions of BFD on {machine.name}")

    def silence(self, s, n):
        for machine, port in ((self.switch[s], f"eth{n}"), (self.host[n], f"eth{s}")):
            machine.output(["tc", "qdisc", "add", "dev", port, "root", "pfifo", "limit", "0"])


@pytest.mark.release(only=["frr-4-*"])  # CI has other cases
@pytest.mark.parametrize(("version", "switch_as"), [(4, 65000), (4, NODE_AS), (6, 65000)])
@pytest.mark.parametrize("kind", PROCESSES)
def test_each_direction_leaves_a_silent_link(kind, version, switch_as):
    with Network(version, switch_as) as net:
        net.start_switches(kind, "learn_default_route")
        net.start_neighbours()
        for n in (1, 2):
            net.start(kind, net.host[n], rendered(net.config(n, "learn_default_route"), kind))
        both, first, second = {"eth1", "eth2"}, net.address(200, 1, 1), net.address(200, 2, 1)
        net.expect(net.host[1], {"default": both})
        net.expect(net.host[ROUTER], {net.vip: both})
        net.expect(net.host[SERVER], {net.range: both})
        routes = {"default": {"eth8"}, net.vip: both, net.range: both, first: {"eth1"}, second: {"eth2"}}
        net.expect(net.switch[1], routes)

        for host in net.host.values():
            net.wait_for_bfd(host, 2)
        net.wait_for_bfd(net.switch[1], 4)

        net.silence(1, 1)
        net.expect(net.host[1], {"default": {"eth2"}})
        net.expect(net.switch[1], routes | {net.vip: {"eth2"}, net.range: {"eth2"}, first: {"mate"}})
        net.silence(1, ROUTER)
        net.expect(net.host[2], {"default": {"eth2"}})
        net.expect(net.host[ROUTER], {net.vip: {"eth2"}})
        net.silence(1, SERVER)
        net.expect(net.host[SERVER], {net.range: {"eth2"}})


def test_retiring_the_node_that_has_rendered_a_switch_keeps_the_session_of_another():
    with Network(4) as net:
        alone = Switch("switch1")
        first = replace(alone, others=(ip_address(net.address(1, 2, 2)),))
        net.start("bird", net.switch[1], rendered(net.config(1, ""), "bird", first))
        for n in (1, 2):
            net.start("bird", net.host[n], rendered(net.config(n, ""), "bird"))
        equal(
            lambda: net.routes(net.switch[1]).get(net.vip), {"eth1", "eth2"}, within=TIMEOUT, what="sessions"
        )
        sockets = ["ss", "-Htn", "state", "established", "dst", net.address(1, 2, 2)]
        ports = net.switch[1].output(sockets).split()[2:]
        _, switch = net.routers[net.switch[1]]
        switch.config.write_text(rendered(net.config(2, ""), "bird", alone))
        switch.query("configure")
        equal(lambda: net.routes(net.switch[1]).get(net.vip), {"eth2"}, within=TIMEOUT, what="one session")
        assert net.switch[1].output(sockets).split()[2:] == ports != []


@pytest.mark.parametrize("kind", PROCESSES)
def test_only_a_node_with_the_keyword_takes_the_static_default_route_of_a_switch(kind):
    with Network(4) as net:
        net.switch[1].ip(f"route add default via {net.address(1, ROUTER, 2)}")
        net.start_switches(kind, "learn_default_route", has_router=False)
        net.start(kind, net.host[1], rendered(net.config(1, ""), kind))
        equal(lambda: net.routes(net.switch[1]).get(net.vip), {"eth1"}, within=TIMEOUT, what="a session")
        net.start(kind, net.host[2], rendered(net.config(2, "learn_default_route"), kind))
        net.expect(net.host[2], {"default": {"eth1"}})
        assert net.routes(net.host[1]) == {}


@pytest.mark.parametrize("kind", PROCESSES)
def test_a_local_address_is_exported_although_it_is_on_an_interface(kind):
    with Network(4) as net:
        net.host[1].ip("addr add 10.200.1.1 dev lo", "addr add 10.7.7.7 dev lo")
        net.start("bird", net.switch[1], rendered(net.config(1, ""), "bird", Switch("switch1")))
        net.start(kind, net.host[1], rendered(net.config(1, ""), kind))
        net.expect(net.switch[1], {prefix: {"eth1"} for prefix in (net.vip, net.range, "10.200.1.1")})


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("kind", PROCESSES)
def test_the_local_routes_of_the_manual_follow_their_interface(kind, version):
    section = re.search(r"(?s)## Local routes in your own file\n(.*)", MANUAL)[1]
    if version == 6:
        section = re.sub(r"\bip(v4)?\b", "ipv6", section).replace("le 32", "le 128")
        section = re.sub(r"\b(local_routes|LOCAL)\b", r"\g<1>6", section)
        section = section.replace("10.200.1.0/24", "fd00:200:1::/48").replace(
            "10.200.0.0/16", "fd00:200::/32"
        )
    blocks = [textwrap.dedent(block) for block in re.findall(r"(?m)(?:^    .*\n)+", section)]
    with Network(version) as net:
        text = rendered(net.config(1, ""), "bird", Switch("switch1", router_id=ip_address("10.0.1.1")))
        net.start("bird", net.switch[1], text)
        text = OWN_FILES[kind].format(*blocks, n=1, version=version, switch=net.address(1, 1, 1))
        net.start(kind, net.host[1], text)
        own = "10.200.1.0/24" if version == 4 else "fd00:200:1::/48"
        net.expect(net.switch[1], {own: {"eth1"}, net.range: {"eth1"}})
        net.host[1].ip("link set kalocal down")
        net.expect(net.switch[1], {})
        net.host[1].ip("link set kalocal up")
        net.expect(net.switch[1], {own: {"eth1"}, net.range: {"eth1"}})
