"""Mistakes in the set-up of a site: what `status` shows by itself, and what `doctor` names as the cause."""

import socket
from dataclasses import dataclass
from functools import partial
from random import Random

import pytest
from lab import generated_setups, scanners
from lab.needs import load
from lab.site import VIP, Site, outcomes, service
from lab.visitors import visiting

from keepalive_py.lab.waiting import eventually

CHAIN = "nft 'add table inet f; add chain inet f c { type filter hook %s priority 0; policy %s; }; %s'"
STRICT = "global_defs {\nvrrp_strict\n}\nvrrp_instance a {\ninterface eth0\nvirtual_router_id 5\n"
STRICT += f"virtual_ipaddress {{\n{VIP[4]}\n}}\n}}\n"


@dataclass
class Mistake:
    """`node`, `servers` and `router` are commands that make it. `shown` is the problem in the status,
    `cause` that of the doctor, `seen_on_server` that on a real server. `remedy_on` says where its remedy
    can run."""

    method: str
    cause: str
    shown: str = ""
    node: str = ""
    servers: str = ""
    router: str = ""
    config: str = ""
    client: str = "client"
    version: int = 4
    port: int = 80
    own_address: bool = False
    seen_on_server: str = ""
    remedy_on: str = ""


MISTAKES = {
    "NAT without forwarding": Mistake(
        "NAT", "forwarding_off", "forwarding_off", node="sysctl -w net.ipv4.ip_forward=0", remedy_on="node"
    ),
    "address not on the node": Mistake(
        "NAT", "address_missing", "address_missing", node=f"ip address del {VIP[4]}/32 dev lo"
    ),
    "address hidden on the node": Mistake(
        "DR", "address_hidden", "address_hidden", node="sysctl -w net.ipv4.conf.all.arp_ignore=1"
    ),
    "NAT without return route, before the first client": Mistake(
        "NAT", "no_return_route", servers="ip route replace default via 10.2.0.254",
        node="ip address add 10.9.0.1/32 dev lo", router="ip route add 10.9.0.1 via 10.2.0.1",
        config=service("NAT").replace(VIP[4], "10.9.0.1"),
    ),
    "NAT without return route": Mistake(
        "NAT", "no_return_route", "half_open", servers="ip route replace default via 10.2.0.254",
        seen_on_server="no_return_route",
    ),
    "NAT with a client in the LAN": Mistake("NAT", "client_beside_server", "half_open", client="router"),
    "NAT behind a firewall that needs conntrack": Mistake(
        "NAT", "firewall_drops", "firewall_drops", remedy_on="node",
        node=CHAIN % ("forward", "drop", "add rule inet f c ct state established accept"),
    ),
    "FULLNAT with forward policy drop": Mistake(
        "FNAT", "firewall_drops", "firewall_drops", node=CHAIN % ("forward", "drop", ""), version=6
    ),
    "input rejects": Mistake(
        "DR", "firewall_drops", "firewall_drops", remedy_on="node",
        node=CHAIN % ("input", "accept", "add rule inet f c tcp dport 80 reject"),
    ),
    "FULLNAT without return route": Mistake(
        "FNAT", "no_return_route", "half_open", config=service("FNAT", local="10.200.0.1-4")
    ),
    "local addresses on no interface": Mistake(
        "FNAT", "local_address_unbound", "local_address_unbound", config=service("FNAT", local="10.2.0.50-51")
    ),
    "DR without the address on the servers": Mistake(
        "DR", "server_lacks_address", "half_open", servers=f"ip address del {VIP[6]}/128 dev lo", version=6,
        seen_on_server="server_lacks_address", remedy_on="servers",
    ),
    "DR servers answer ARP": Mistake(
        "DR", "server_answers_arp", servers="sysctl -w net.ipv4.conf.all.arp_ignore=0",
        seen_on_server="server_answers_arp", remedy_on="servers",
    ),
    "DR servers listen on their own address": Mistake(
        "DR", "not_listening", "half_open", own_address=True, seen_on_server="not_listening"
    ),
    "DR server behind a router": Mistake(
        "DR", "not_on_link", "not_on_link", config=service("DR", servers=("10.3.0.11",))
    ),
    "DR server that is not there": Mistake(
        "DR", "no_neighbour", config=service("DR", servers=("10.2.0.13",))
    ),
    "DR servers with a smaller MTU": Mistake(
        "DR", "mtu_black_hole",
        servers="ip link set eth0 mtu 1400; ip route change 10.2.0.0/24 dev eth0 advmss 1460",
    ),
    "TUN with rp_filter": Mistake(
        "TUN", "tunnel_filtered", "half_open", servers="sysctl -w net.ipv4.conf.all.rp_filter=1",
        seen_on_server="tunnel_filtered", remedy_on="servers",
    ),
    "TUN without tunnel": Mistake(
        "TUN", "no_tunnel", servers="ip link set tunl0 down", seen_on_server="no_tunnel"
    ),
    "DR with another port": Mistake(
        "DR", "port_not_mapped", "port_not_mapped", config=service("DR", port=8080), port=8080
    ),
    "vrrp_strict": Mistake("NAT", "vrrp_no_accept", "vrrp_no_accept", config=STRICT + service("NAT")),
}  # fmt: skip


@pytest.fixture
def build(tmp_path):
    sites = []

    def built(method):
        load("ipip", "ip6_tunnel", "ip_gre", "fou")
        sites.append(Site(tmp_path, method))
        return sites[-1]

    yield built
    for site in sites:
        site.close()


def on_server(site, method, version=4):
    where = f"[{VIP[version]}]:80" if version == 6 else f"{VIP[version]}:80"
    return site.doctor("--real-server", "--method", method, "--node", "10.2.0.1", where, host=site.servers[0])


@pytest.mark.parametrize("method", ["NAT", "FNAT", "DR", "TUN"])
def test_a_correct_site_has_no_problem_and_stays_as_it_is(build, method):
    site = build(method)
    site.listen()
    site.start(service(method) + service(method, 6))
    for version in (4, 4, 6, 6):
        site.connect(version=version, wait=True).sendall(bytes(4000))
    connections = len(site.node.proc_net("ip_vs_conn").splitlines())
    result = site.doctor()
    assert (result["state"], result["daemon_problems"]) == ("unknown", []), result["summary"]
    assert outcomes(result, 0)["client"] == outcomes(result, 1)["client"] == "untested"
    assert len(site.node.proc_net("ip_vs_conn").splitlines()) == connections
    assert " 03 " not in site.servers[0].proc_net("tcp6")  # no probe was left in SYN_RECV
    with visiting(lambda: all(site.connect(version=version, wait=True) for version in VIP)):
        result = site.doctor("--wait", "30")
    # These clients send nothing, so with DR and TUN only their handshakes are seen.
    unseen = dict.fromkeys(("way back", "mtu") if method in ("DR", "TUN") else (), "untested")
    for index in (0, 1):
        assert {step: word for step, word in outcomes(result, index).items() if word != "ok"} == unseen, (
            result
        )
    assert on_server(site, method)["state"] == "ok"
    assert site.doctor("--real-server", "-f", str(site.daemon.config), host=site.servers[0])["state"] == "ok"


@pytest.mark.release  # CI has this subject with nftables
@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake(build, name):
    mistake = MISTAKES[name]
    site = build(mistake.method)
    places = {"node": [site.node], "servers": site.servers, "router": [site.router]}
    for place, hosts in places.items():
        for host in hosts if getattr(mistake, place) else ():
            host.output(["sh", "-ec", getattr(mistake, place)])
    site.listen(mistake.port, is_own_address=mistake.own_address)
    site.start(mistake.config or service(mistake.method, mistake.version))
    if mistake.shown:
        for _ in range(4 if mistake.shown == "half_open" else 0):
            site.connect(site.hosts[mistake.client], mistake.version)
        site.wait_problem(mistake.shown)
    cause = site.doctor()["cause"]
    assert cause["kind"] == mistake.cause, cause
    if mistake.seen_on_server:
        assert on_server(site, mistake.method, mistake.version)["cause"]["kind"] == mistake.seen_on_server
    if mistake.remedy_on:
        for host in places[mistake.remedy_on]:
            host.output(["sh", "-ec", cause["remedy"].removeprefix("on the server: ")])
        for _ in site.servers:
            site.connect(version=mistake.version, wait=True)
    if mistake.remedy_on and mistake.shown != "firewall_drops":  # the next inspection may be seconds away
        eventually(lambda: not site.problems(), within=60, what=site.daemon.tail, every=0.2)


def test_clients_that_do_not_learn_the_mtu_of_the_tunnel(build):
    site = build("TUN")
    site.router.output(
        ["sh", "-ec", CHAIN % ("forward", "accept", "add rule inet f c ip protocol icmp drop")]
    )
    site.client.ip("link set eth0 gso_max_segs 1")
    site.listen()
    site.start(service("TUN"))
    site.connect(wait=True).sendall(bytes(4000))
    cause = eventually(lambda: site.doctor()["cause"], within=60, what="a cause")
    assert (cause["kind"], cause["remedy"].split()[-2:]) == ("tunnel_mtu", ["advmss", "1440"])


@pytest.mark.parametrize(
    ("tunnel", "command"),
    [("type gre", "link set gre0 up"), ("type gue port 6080", "fou add port 6080 gue")],
)
def test_other_tunnels_and_udp_without_a_daemon(build, tunnel, command):
    site = build("TUN")
    site.daemon.config.write_text(service(f"TUN {tunnel}", protocol="protocol UDP"))

    def kinds():
        steps = site.doctor("-f", str(site.daemon.config))["services"][0]["steps"]
        return [problem["kind"] for step in steps for problem in step["problems"]]

    assert kinds() == ["not_in_table", "no_tunnel"]
    for host in site.servers:
        host.ip(command)
    assert kinds() == ["not_in_table", "not_listening"]
    first, second = (host.call(socket.socket, type=socket.SOCK_DGRAM) for host in site.servers)
    with first, second:
        first.bind(("", 80))
        second.bind(("", 80))
        assert kinds() == ["not_in_table"]


def test_the_rule_that_drops_icmp_errors_is_named_with_dr():
    setup = partial(generated_setups.narrow_way, place="node input")
    trial = generated_setups.run_setup("ipvs", setup, "DR", 4, scanners.QUIET, Random(0))
    cause = trial.result["cause"]
    assert (any(trial.served), cause["severity"], cause["kind"]) == (False, "critical", "firewall_drops"), (
        cause
    )
    assert "chain c of table inet narrow" in cause["evidence"]
    assert "ok" not in [outcomes(trial.result)[step] for step in ("firewall", "way back", "mtu")]


@pytest.mark.parametrize("method", ["NAT", "DR"])
def test_forged_syns_at_a_quiet_service_are_a_warning(method):
    setup = generated_setups.quiet_service
    trial = generated_setups.run_setup("ipvs", setup, method, 4, scanners.FORGED, Random(0))
    assert (all(trial.served), trial.result["state"]) == (True, "warning"), trial.result["summary"]
    assert "no_return_route" not in str(trial.result)


def test_mh_with_dr_needs_sloppy_tcp_to_take_connections_over(build):
    site = build("DR")
    site.listen()
    site.start(service("DR").replace("lvs_sched rr", "lvs_sched mh"))
    (problem,) = site.doctor()["services"][0]["steps"][0]["problems"]
    assert (problem["kind"], problem["severity"]) == ("sloppy_tcp_off", "note")
    site.node.output(["sh", "-ec", problem["remedy"].partition(": ")[2]])
    assert outcomes(site.doctor())["configuration"] == "ok"
