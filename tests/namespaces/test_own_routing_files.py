"""Files of routing daemons that the operator wrote, beside a switch that sends routes and requires a
community."""

import contextlib
import json
import re
import tempfile
import textwrap
from dataclasses import dataclass
from pathlib import Path

import pytest
from lab.announcements.routers import Router
from lab.announcements.site import TIMEOUT, Setup, Site

from keepalive_py.announcer.routing import client_class
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.routing import PROCESSES, BirdProcess, kill_processes, spawn
from keepalive_py.lab.waiting import equal, eventually

MANUAL = (Path(__file__).parents[2] / "docs/bgp-own-file.md").read_text().partition("## Lower the routes")[2]
SWITCH = """
router id 10.2.0.254;
protocol device {{ }}
protocol kernel {{ ipv4 {{ export where source = RTS_BGP; }}; merge paths on; }}
protocol static {{ ipv4; route 0.0.0.0/0 unreachable; }}
template bgp node {{
    local 10.2.0.254 as {asn}; passive; direct; graceful restart off; error wait time 1, 2;
    ipv4 {{
        import filter {{
            if (65101, 100) !~ bgp_community then reject;
            if (65535, 0) ~ bgp_community then bgp_local_pref = 0;
            accept;
        }};
        export all;
    }};
}}
protocol bgp from node {{ neighbor 10.2.0.1 as 65101; }}
protocol bgp from node {{ neighbor 10.2.0.2 as 65101; }}
"""
SESSIONS = {
    "bird": """
router id $router_id;
protocol device {{ }}
protocol bgp uplink {{
    local $own as 65101; neighbor $switch as {asn}; direct; connect delay time 1; connect retry time 2;
    ipv4 {{ import all; export filter anycast; }};
}}
""",
    "frr": """
router bgp 65101
 bgp router-id $router_id
 no bgp ebgp-requires-policy
 coalesce-time 0
 neighbor $switch remote-as {asn}
 neighbor $switch update-source $own
 neighbor $switch timers connect 2
""",
}


def lines_of_manual(kind):
    first = {"bird": "protocol direct loopback", "frr": "ip prefix-list VIPS"}[kind]
    return textwrap.dedent(re.search(rf"^    {first}.*\n(    .*\n)*", MANUAL, re.MULTILINE)[0])


@dataclass(frozen=True)
class OwnSetup(Setup):
    lines: str = ""
    switch_as: int = 65000

    @property
    def file(self):
        return Router(self.router, "lo", self.lines + SESSIONS[self.router].format(asn=self.switch_as))


class TaggedSite(Site):
    def _start_router(self, kind, machine, text):
        if machine is self.switch:
            text = SWITCH.format(asn=self.setup.switch_as)
        return super()._start_router(kind, machine, text)

    def _fill(self, text, number=0, **more):
        text = text.replace("bgp_announcer {", "bgp_announcer {\npoll 0.2\nconfirm_time 2")
        return super()._fill(text, number, **more)

    def exported_to(self):
        status = json.loads((self.directory / "node1/state/status.json").read_text())
        return status["vips"][self.vip]["exported_to"]

    def problems(self, kind):
        return [each for each in self.daemons[1].status()["problems"] if each["kind"] == kind]


@pytest.mark.release(but=["bird-eBGP", "frr-iBGP"])  # CI has other cases
@pytest.mark.parametrize("switch_as", [65000, 65101], ids=["eBGP", "iBGP"])
@pytest.mark.parametrize("kind", ["bird", "frr"])
def test_the_lines_of_the_manual_lower_a_route_and_keep_it(kind, switch_as):
    lines = lines_of_manual(kind)
    if switch_as == 65101:
        lines = re.sub(r".*prepend.*\n", "", lines)
    with TaggedSite(OwnSetup(kind, lines=lines, switch_as=switch_as)) as site:
        site.start()
        site.set_dead_pools({(1, 443)})
        site.wait_next_hops(2)
        site.set_dead_pools({(1, 443), (2, 443)})
        site.wait_next_hops(1, 2)
        assert site.serves_all(80)
        drain = site.drain(1)
        assert (drain.returncode, "not verified" in drain.stdout + drain.stderr) == (0, False), drain
        site.wait_next_hops(2)


@pytest.mark.parametrize(
    ("kind", "switch_as", "mistake", "evidence", "next_hops"),
    [
        ("frr", 65000, ("permit 5", "permit 15"), "without a lower preference", {1}),
        ("frr", 65101, ("", ""), "with the node's AS in its path", set()),
        ("bird", 65101, ("", ""), "with the node's AS in its path", set()),
        (
            "bird",
            65000,
            ("bgp_community.add((65101", 'if proto = "loopback" then bgp_community.add((65101'),
            "without its usual communities",
            set(),
        ),
    ],
)
def test_status_reports_a_route_that_is_lowered_wrongly(kind, switch_as, mistake, evidence, next_hops):
    lines = lines_of_manual(kind).replace(*mistake)
    with TaggedSite(OwnSetup(kind, nodes=1, lines=lines, switch_as=switch_as)) as site:
        site.start()
        eventually(site.exported_to, within=TIMEOUT, what="a reading of the usual route")
        site.set_dead_pools({(1, 443)})
        (problem,) = eventually(lambda: site.problems("lowering_failed"), within=TIMEOUT, what=site.tails)
        assert evidence in problem["evidence"]
        site.wait_next_hops(*next_hops)
        site.set_dead_pools(())
        equal(lambda: site.problems("lowering_failed"), [], within=TIMEOUT, what=site.tails)


NEIGHBOUR = """
router id 10.1.{n}.1;
protocol device {{ }}
protocol static {{ ipv4; route 0.0.0.0/0 blackhole; route 192.0.2.10/32 blackhole; }}
protocol bgp node {{
    local 10.1.{n}.1 as 6500{n}; neighbor 10.1.{n}.2 as 65101; connect delay time 1; connect retry time 1;
    error wait time 1, 2; ipv4 {{ import all; export {export}; }};
}}
"""
# Each originates 192.0.2.11, and passes the routes of one neighbour on to the other.
TRANSIT = {
    "bird": """
router id 10.1.1.2;
protocol device { }
protocol direct { ipv4; interface "lo"; }
template bgp tor { local as 65101; connect delay time 1; ipv4 { import all; export all; }; }
protocol bgp one from tor { neighbor 10.1.1.1 as 65001; }
protocol bgp two from tor { neighbor 10.1.2.1 as 65002; }
""",
    "frr": """
route-map LEARNED permit 10
 set weight 32768
route-map OWN permit 10
 match interface lo
 set weight 0
router bgp 65101
 bgp router-id 10.1.1.2
 no bgp ebgp-requires-policy
 neighbor 10.1.1.1 remote-as 65001
 neighbor 10.1.2.1 remote-as 65002
 address-family ipv4 unicast
  redistribute connected route-map OWN
  neighbor 10.1.1.1 route-map LEARNED in
""",
    "gobgp": """
[global.config]
as = 65101
router-id = "10.1.1.2"
[[neighbors]]
config = { neighbor-address = "10.1.1.1", peer-as = 65001 }
[[neighbors]]
config = { neighbor-address = "10.1.2.1", peer-as = 65002 }
""",
}


def start_transit(kind, node, directory, stack):
    """Return the location of the routing daemon."""
    if kind != "gobgp":
        node.ip("address add 192.0.2.11/32 dev lo")
        process = PROCESSES[kind](node, directory, TRANSIT[kind])
        stack.callback(process.kill)
        process.start()
        return process.location(directory)
    (directory / "gobgp.toml").write_text(TRANSIT[kind])
    argv = ["gobgpd", "-f", f"{directory}/gobgp.toml", "--api-hosts", "127.0.0.1:50051", "--pprof-disable"]
    stack.callback(kill_processes, [spawn(node, argv)])
    return "127.0.0.1:50051"


@pytest.mark.parametrize("kind", TRANSIT)
def test_a_route_that_the_node_passes_on_is_not_its_announcement(kind):
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/run")))
        directory.chmod(0o755)  # FRR has its own user
        node = stack.enter_context(contextlib.closing(Namespace("node")))
        for number, export in ((1, "where source = RTS_STATIC"), (2, "none")):
            machine = stack.enter_context(contextlib.closing(Namespace(f"neighbour{number}")))
            link(node, f"up{number}", machine, "eth1")
            node.ip(f"address add 10.1.{number}.2/24 dev up{number}")
            machine.ip(f"address add 10.1.{number}.1/24 dev eth1")
            home = directory / str(number)
            home.mkdir()
            neighbour = BirdProcess(machine, home, NEIGHBOUR.format(n=number, export=export))
            stack.callback(neighbour.kill)
            neighbour.start()
        client = client_class(kind)(start_transit(kind, node, directory, stack))

        def passed_on():
            return set(re.findall(r"^(\S+/\d+)", neighbour.query("show route protocol node"), re.MULTILINE))

        eventually(lambda: "192.0.2.10/32" in passed_on(), within=TIMEOUT, what="the learned route")
        if kind == "gobgp":
            node.output(["gobgp", "global", "rib", "add", "192.0.2.11/32"])
        equal(passed_on, {"0.0.0.0/0", "192.0.2.10/32", "192.0.2.11/32"}, within=TIMEOUT, what=kind)
        exports = node.run(client.exported(node.run(client.sessions())))
        assert {str(route) for routes in exports.values() for route in routes} == {"192.0.2.11"}
