"""What two switches get from each routing daemon with its rendered file. One is in the AS of the node,
and the other sends the node a route to a virtual address."""

import os
import re
import signal
import tempfile
from pathlib import Path

import pytest
from lab.routing_daemons import PROCESSES

from keepalive_py.announcer.routing import client_class
from keepalive_py.config.routing_daemons import ROUTING_DAEMONS
from keepalive_py.lab.cluster import rendered
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.routing import BirdProcess
from keepalive_py.lab.waiting import equal

TIMEOUT = 20.0  # s
PLAIN, OWN, DRAINING = "192.0.2.10", "192.0.2.11", "192.0.2.12"
LOCAL_ROUTES = ["10.200.0.0/16", "10.200.1.1", "10.200.1.2/31"]
OWN_ATTRIBUTES = "community 65000:2\n large_community 4200000000:1:2\n local_preference 300\n med 7\n"
CONFIG = f"""
bgp_announcer {{
    prefix 192.0.2.0/24
    local_as 65101
    community 65000:1
    med 50
    origin egp
    vip {OWN} {{\n {OWN_ATTRIBUTES} }}
    vip {DRAINING} {{\n {OWN_ATTRIBUTES} }}
    peer outer {{\n address 10.1.1.1\n local 10.1.1.2\n remote_as 65000\n bfd off\n }}
    peer inner {{\n address 10.1.2.1\n local 10.1.2.2\n remote_as 65101\n bfd off\n }}
}}
session_replication {{
    member 10.1.1.2\n member 10.1.1.3\n local_range 10.200.0.0/16\n certificate /c.pem\n key /c.key
}}
local_address_group local {{\n 10.200.1.1-10.200.1.3\n }}
virtual_server {PLAIN} 80 {{
    lvs_sched rr\n lvs_method FNAT\n laddr_group_name local\n protocol TCP\n real_server 10.3.0.1 80 {{\n }}
}}
"""
SWITCH = """
router id 10.1.{n}.1;
protocol device {{ }}
protocol static {{ ipv4; route 192.0.2.10/32 blackhole; }}
protocol bgp node {{
    local 10.1.{n}.1 as {asn}; neighbor 10.1.{n}.2 as 65101; direct;
    connect delay time 1; connect retry time 1; error wait time 1, 2;
    ipv4 {{ import all; export {export}; }};
}}
"""


class Lab:
    def __init__(self, kind, directory):
        self.kind, self.node, self.switches = kind, Namespace("node"), []
        for number, asn, export in ((1, 65000, "where source = RTS_STATIC"), (2, 65101, "none")):
            namespace, home = Namespace(f"switch{number}"), directory / str(number)
            home.mkdir()
            link(self.node, f"up{number}", namespace, "eth1")
            self.node.ip(f"addr add 10.1.{number}.2/24 dev up{number}")
            namespace.ip(f"addr add 10.1.{number}.1/24 dev eth1")
            self.switches.append(
                BirdProcess(namespace, home, SWITCH.format(n=number, asn=asn, export=export))
            )
        for name in ("kavip", "kadrain"):
            link(self.node, name, self.node, f"{name}-end")
        text = rendered(CONFIG, kind) + ("ip route 0.0.0.0/0 10.1.1.1\n" if kind == "frr" else "")
        self.daemon = PROCESSES[kind](self.node, directory, text)
        self.location = PROCESSES[kind].location(directory)
        self.client = client_class(kind)(self.location)

    def routes(self, number, *names):
        """Return these attributes of each route of a switch."""
        text = self.switches[number].query("show route protocol node all")
        parts = re.split(r"(?m)^(\d\S+?)(?:/32)? +unicast", text)[1:]
        return {
            prefix: tuple("".join(re.findall(f"(?i)bgp[._](?:as_)?{name}: (.*)", rest)) for name in names)
            for prefix, rest in zip(parts[::2], parts[1::2], strict=True)
        }

    def sessions(self):
        return self.node.run(self.client.sessions())

    def exported(self):
        exports = self.node.run(self.client.exported(self.sessions()))
        return [sorted(map(str, addresses)) for addresses in exports.values()]


@pytest.fixture(params=ROUTING_DAEMONS)
def lab(request):
    # FRR, which drops root, has a directory in it; and names of sockets must be short.
    with tempfile.TemporaryDirectory(prefix="routes.", dir="/run") as directory:
        Path(directory).chmod(0o755)
        made = Lab(request.param, Path(directory))
        try:
            for process in (*made.switches, made.daemon):
                process.start()
            yield made
        finally:
            for process in (made.daemon, *made.switches):
                process.kill()
            for namespace in (made.node, *(switch.namespace for switch in made.switches)):
                namespace.close()


def test_the_switches_get_our_addresses_with_their_attributes_and_nothing_else(lab):
    def wait(read, expected):
        equal(read, expected, within=TIMEOUT, what=lab.kind)

    wait(lambda: ["Established" in each.query("show protocols node") for each in lab.switches], [True, True])
    for address, interface in (
        (PLAIN, "kavip"),
        (OWN, "kavip"),
        (DRAINING, "kadrain"),
        ("10.7.7.7", "kavip"),
    ):
        lab.node.ip(f"addr add {address}/32 dev {interface}")
    large = "(4200000000, 1, 2)"
    wait(
        lambda: lab.routes(0, "community", "large_community", "med", "path"),
        {
            PLAIN: ("(65000,1)", "", "50", "65101"),
            OWN: ("(65000,1) (65000,2)", large, "7", "65101"),
            DRAINING: ("(65000,1) (65000,2) (65535,0)", large, "7", "65101 65101 65101"),
        },
    )
    inner = {PLAIN: ("100", ""), OWN: ("300", ""), DRAINING: ("0", "")}
    wait(lambda: lab.routes(1, "local_pref", "path"), inner)
    wait(lambda: [PLAIN, OWN, DRAINING] in lab.exported(), True)

    link(lab.node, "kalocal", lab.node, "kalocal-end")
    everything = [*LOCAL_ROUTES, PLAIN, OWN, DRAINING]
    wait(lambda: sorted(lab.routes(0)), everything)
    wait(lambda: everything in lab.exported(), True)
    assert {lab.routes(0, "community", "path")[route] for route in LOCAL_ROUTES} == {("", "65101")}
    assert set(lab.routes(0, "origin").values()) == {("EGP",)}  # which no routing daemon sends by itself
    lab.node.ip("link set kalocal down")
    wait(lambda: sorted(lab.routes(0)), [PLAIN, OWN, DRAINING])

    if lab.kind == "exabgp":  # the address goes while the feed cannot tell
        feed = feed_of(lab.daemon.children[0].pid)
        os.kill(feed, signal.SIGSTOP)
    lab.node.ip(f"addr del {OWN}/32 dev kavip")
    if lab.kind == "exabgp":
        os.kill(feed, signal.SIGKILL)
    wait(lambda: sorted(lab.routes(0)), [PLAIN, DRAINING])
    if lab.kind == "frr":
        bfdd = next(process for process in lab.daemon.processes if any(map(is_bfdd, process.args)))
        bfdd.kill()
        bfdd.wait()
        assert [session.established for session in lab.sessions()] == [True, True]


def is_bfdd(word):
    return word.endswith("/bfdd")


def feed_of(parent):
    for process in Path("/proc").glob("[0-9]*"):
        status = process / "status"
        try:
            if (
                f"PPid:\t{parent}\n" in status.read_text()
                and b"feed" in status.with_name("cmdline").read_bytes()
            ):
                return int(status.parent.name)
        except OSError:
            continue  # it has ended
    raise AssertionError("ExaBGP has no feed")


@pytest.mark.parametrize("lab", ["bird"], indirect=True)
def test_bird_finds_the_addresses_whose_notifications_it_has_lost(lab):
    """Its socket holds those of about 128 addresses, and a drain or a stop moves all at once."""
    equal(
        lambda: "Established" in lab.switches[0].query("show protocols node"),
        True,
        within=TIMEOUT,
        what="BGP",
    )
    lab.daemon.process.send_signal(signal.SIGSTOP)
    lab.node.ip(*(f"addr add 192.0.2.{number}/32 dev kavip" for number in range(1, 251)))
    lab.daemon.process.send_signal(signal.SIGCONT)
    equal(lambda: len(lab.routes(0)), 250, within=TIMEOUT, what="the routes")
