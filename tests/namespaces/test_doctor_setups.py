"""The verdicts of the doctor, of the status and of VRRP against real clients, with the nftables dataplane."""

import socket
import time
from contextlib import closing, suppress
from ipaddress import ip_address

import pytest
from lab.daemons import Keepalived
from lab.generated_faults import run_cases
from lab.remedies import commands_of
from lab.setups import (
    MISTAKES,
    NO_FORWARDING,
    WORKING,
    Pair,
    Setup,
    V,
    check_mistake,
    check_working,
    instance,
    rule,
    running,
)
from lab.site import TIMEOUT, VIP, outcomes, service
from lab.visitors import visiting

from keepalive_py.kernel.nft_tracer import Tracer
from keepalive_py.lab.waiting import eventually
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import ServiceKey

PREFIX_OF_ANOTHER_SUBNET = Setup(
    config=service("NAT", servers=("10.4.0.11",)).replace(V, "10.4.0.100"),
    nodes="ip address add 10.4.0.100/24 dev lo",
)


@pytest.mark.release(only=["*NAT*", "*server*", "SYNs*", "a backup*"])  # CI has other cases
@pytest.mark.parametrize("name", [name for name, setup in WORKING.items() if not setup.needs_ipvs])
def test_a_working_setup_keeps_its_address_and_raises_nothing_critical(tmp_path, name):
    check_working(tmp_path, name)


@pytest.mark.release(only=["*address*", "*server*", "a published port"])  # CI has other cases
@pytest.mark.parametrize("name", [name for name, setup in MISTAKES.items() if not setup.needs_ipvs])
def test_a_mistake_is_named_and_leaves_a_master(tmp_path, name):
    check_mistake(tmp_path, name)


def test_a_prefix_on_lo_stays_the_cause_when_the_partner_looks_like_a_second_master(tmp_path):
    """The partner answers the ARP probes of each run, and the daemon takes the answers for claims."""

    def is_taken_for_a_master():
        pair.doctor()
        return "vrrp_second_master" in pair.critical_problems()

    with running(tmp_path, MISTAKES["the address on lo with /24"]) as pair:
        eventually(is_taken_for_a_master, within=TIMEOUT, what=pair.daemon.tail)
        result = pair.doctor()
    assert (result["state"], result["cause"]["kind"]) == ("critical", "address_covers_server")


@pytest.mark.parametrize(
    ("setup", "denied"),
    [
        pytest.param(MISTAKES["the address on lo with /24"], ["partner"], id="its adverts arrive"),
        pytest.param(PREFIX_OF_ANOTHER_SUBNET, ["partner", "router"], id="the prefix lacks its address"),
    ],
)
def test_a_prefix_on_lo_does_not_hide_a_true_second_master(tmp_path, setup, denied):
    drops = {
        "partner": rule("filter", "input", 0, "ip protocol 112 drop"),
        "router": rule("filter", "forward", 0, "ip protocol 112 drop").replace("table ip", "table bridge"),
    }

    def is_known_to_the_daemon():
        pair.doctor()  # without adverts, the answers to its ARP probes are the quickest sign
        return "vrrp_second_master" in pair.critical_problems()

    with running(tmp_path, setup) as pair:
        for name in denied:
            pair.hosts[name].output(["sh", "-ec", drops[name]])
        eventually(lambda: len(pair.masters()) == 2, within=TIMEOUT, what=pair.daemon.tail)
        eventually(is_known_to_the_daemon, within=TIMEOUT, what=pair.daemon.tail)
        result = pair.doctor()
    problems = [problem for step in result["services"][0]["steps"] for problem in step["problems"]]
    assert "address_covers_server" in [problem["kind"] for problem in problems]
    assert (result["state"], result["cause"]["kind"]) == ("critical", "vrrp_second_master")


@pytest.mark.release  # too long for CI
@pytest.mark.parametrize("first", [0, 5])
def test_the_verdict_on_a_generated_change_is_that_of_the_clients(first):
    results = run_cases("nftables", range(first, first + 5))
    assert [each.text for each in results if not each.is_named] == []
    assert {each.clients_fail for each in results} == {True, False}


@pytest.mark.parametrize("version", [4, 6])
def test_forwarding_that_may_be_unused_is_a_problem_once_a_packet_is_lost(tmp_path, version):
    nodes = f"{NO_FORWARDING} net.ipv6.conf.all.forwarding=0; ip address add {VIP[6]} dev eth0 nodad"
    setup = Setup(
        config=service("NAT", version),
        nodes=f"[ $N = 2 ] || {{ {nodes}; }}",
        program=443,
        target=VIP[version],
    )
    with running(tmp_path, setup) as pair:
        assert not pair.problems()
        assert not pair.ask()
        pair.wait_problem("forwarding_off")


def test_a_node_without_its_required_default_route_gives_up_the_address(tmp_path):
    with running(
        tmp_path, Setup("FNAT", "global_defs {\nrequire_default_route\n}\n" + service("FNAT"))
    ) as pair:
        pair.node.ip("route del default")
        pair.wait_master(pair.partner)
        assert (pair.ask(), pair.critical_problems()) == (True, ["no_route_to_client"])
        pair.daemon.reload_and_wait()
        assert (pair.masters(), pair.critical_problems()) == ([pair.partner], ["no_route_to_client"])
        pair.daemon.stop()
        pair.daemon.start_and_wait()
        for _ in range(30):  # longer than an election
            assert (pair.masters(), pair.ask()) == ([pair.partner], True)
            time.sleep(0.1)
        pair.node.ip("route add default via 10.2.0.254")
        pair.wait_master(pair.node)
        assert pair.ask()


def test_vip_bind_dev_leaves_an_address_of_vrrp_alone(tmp_path):
    config = service("NAT", protocol="protocol TCP\nvip_bind_dev eth0")
    with running(tmp_path, Setup(config=config)) as pair:
        pair.wait_problem("vip_not_bound")
        assert (pair.ask(), pair.masters()) == (True, [pair.node])
        assert not [line for line in pair.backup.lines() if f"VIP {V} added" in line]


def test_the_remedy_for_a_watched_drop_works(tmp_path):
    setup = Setup(nodes=rule("filter", "postrouting", 300, "ip daddr 10.1.0.2 meta length > 0 drop"))
    with running(tmp_path, setup) as pair:
        with visiting(pair.ask):
            cause = pair.doctor("--wait", "30")["cause"]
        assert (cause["what"], pair.ask()) == ("the firewall drops the answers of the server", False)
        _, command = commands_of(cause["remedy"])
        pair.node.output(["sh", "-ec", command])
        assert pair.ask()


def test_old_connections_prove_nothing_and_findings_survive_a_reload(tmp_path):
    with running(tmp_path, Setup()) as pair:
        assert pair.ask()
        assert pair.doctor("--wait", "0.1")["state"] == "unknown"
        pair.node.output(["sh", "-ec", rule("filter", "prerouting", -200, f"ip daddr {V} drop")])
        eventually(pair.critical_problems, within=60, what="the problem")
        pair.daemon.reload()
        eventually(lambda: "Reload complete" in pair.daemon.tail(), within=60, what="the reload")
        assert "firewall_drops" in pair.critical_problems()


@pytest.mark.parametrize(
    ("setup", "kind"),
    [
        (Setup(clients=rule("filter", "input", 0, "tcp flags psh drop")), "data_unacknowledged"),
        (Setup(servers=rule("filter", "input", 0, "tcp flags psh drop")), "data_unacknowledged"),
        (
            Setup(servers=rule("filter", "input", 0, "tcp flags psh reject with tcp reset")),
            "closed_unanswered",
        ),
    ],
)
def test_a_handshake_is_not_taken_for_service(tmp_path, setup, kind):
    with running(tmp_path, setup) as pair, visiting(pair.ask) as served:
        result = pair.doctor("--wait", "30")
    assert (any(served), result["cause"]["kind"]) == (False, kind)


@pytest.mark.parametrize(("blocked", "state"), [("10.2.0.12/32", "warning"), ("10.2.0.8/29", "critical")])
def test_an_unexplained_loss_names_no_cause_and_is_critical_only_if_nobody_is_served(
    tmp_path, blocked, state
):
    setup = Setup(nodes=f"ip xfrm policy add src 10.1.0.0/24 dst {blocked} dir out action block")
    with running(tmp_path, setup) as pair, visiting(pair.ask):
        result = pair.doctor("--wait", "30")
    cause = result["cause"]
    assert (result["state"], cause["kind"]) == (state, "cause_unknown"), cause
    assert "the cause is unknown" in cause["what"]
    assert "iptables" not in cause["remedy"]


def test_a_service_by_mark_is_watched(tmp_path):
    marking = rule("filter", "prerouting", -150, f"ip daddr {V} tcp dport 80 meta mark set 7")
    with running(
        tmp_path, Setup(config=service("NAT").replace(f"{V} 80", "fwmark 7"), nodes=marking)
    ) as pair:
        with visiting(pair.ask):
            result = pair.doctor("--wait", "30")
        assert (result["state"], outcomes(result)["client"], outcomes(result)["firewall"]) == ("ok",) * 3


def test_a_lost_syn_whose_repetition_passes_is_a_warning(tmp_path):
    with running(tmp_path, Setup(nodes=rule("filter", "forward", 0, "ip daddr 10.2.0.12 drop"))) as pair:

        def patiently():
            with pair.client.call(socket.socket) as client:
                client.settimeout(30)
                return client.connect_ex((V, 80)) == 0

        with visiting(patiently) as served:
            result = pair.doctor("--wait", "30", "--timeout", "20")
        assert all(served)
        assert (result["state"], result["cause"]["kind"]) == ("warning", "firewall_drops")


def test_nft_can_load_its_listing_of_the_tracing_rules(tmp_path):
    keys = [
        ServiceKey(Family.INET, Protocol.TCP, Endpoint(ip_address(V), 80)),
        ServiceKey(Family.INET6, fwmark=3),
    ]
    with closing(Pair(tmp_path, Setup())) as pair:
        with closing(pair.node.call(Tracer, keys, None, ["eth0"], with_conntrack=True)):
            listing = pair.node.output(["nft", "list", "ruleset"])
        assert "nftrace" in listing
        pair.node.output(["nft", "-f", "-"], stdin=listing)
        assert pair.node.output(["nft", "list", "ruleset"]) == ""


def test_keepalived_takes_over_from_a_node_that_cannot_forward(tmp_path):
    with closing(Pair(tmp_path, Setup(nodes=NO_FORWARDING))) as pair:
        pair.start(instance(150, V) + service("NAT"))
        pair.wait_master(pair.node)
        pair.backup = Keepalived(pair.partner, tmp_path / "partner")
        pair.backup.config.write_text(instance(100, V, more="nopreempt"))
        pair.backup.start()
        pair.wait_master(pair.partner)
        pair.node.sysctl("net.ipv4.ip_forward", 1)
        pair.wait_master(pair.node)


@pytest.mark.parametrize("kind", ["bridge", "macvlan"])
def test_packets_are_followed_through_stacked_interfaces(tmp_path, kind):
    with closing(Pair(tmp_path, Setup())) as pair:
        if kind == "bridge":
            with suppress(FileNotFoundError):  # with it, a bridge does not send NAT back through its port
                pair.node.sysctl("net.bridge.bridge-nf-call-iptables", 0)
            pair.node.ip("link add top up type bridge", "link set eth0 master top")
        else:
            pair.node.ip("link add top up link eth0 type macvlan")
        addresses = (f"address add {each} dev top" for each in ("10.2.0.1/24", V))
        pair.node.ip("address flush dev eth0", *addresses, "route add default via 10.2.0.254")
        pair.start(service("NAT"))
        with visiting(pair.ask):
            assert set(outcomes(pair.doctor("--wait", "30")).values()) == {"ok"}
        pair.node.output(["sh", "-ec", rule("filter", "postrouting", 0, "tcp sport 80 drop")])
        with visiting(pair.ask):
            cause = pair.doctor("--wait", "30")["cause"]
        assert (cause["kind"], "came in on top" in cause["evidence"]) == ("firewall_drops", True), cause


def test_a_syn_proxy_raises_no_alarm(tmp_path):
    with running(tmp_path, Setup("FNAT", service("FNAT", protocol="protocol TCP\nsyn_proxy"))) as pair:
        with visiting(pair.ask) as served:
            result = pair.doctor("--wait", "30")
        assert all(served)
        assert (result["state"], outcomes(result)["client"]) == ("ok", "ok"), result["summary"]
