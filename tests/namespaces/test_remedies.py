"""The commands that problems print as their remedies, with the nftables dataplane."""

import json
import re
import socket
from contextlib import closing

import pytest
from lab.debian import LONG, Machine
from lab.remedies import (
    BY_ROUTER,
    CASES,
    DENYING,
    DOCTOR,
    ON_SERVER,
    ROUTED_POOL,
    STATUS,
    ZONES,
    Case,
    V,
    Visit,
    check_remedy,
    faulty_site,
    firewall,
    names,
    rows_of,
)
from lab.setups import OTHER, Setup, running
from lab.site import service

from keepalive_py.lab.waiting import equal, eventually


# CI has one case for most kinds of remedy.
@pytest.mark.release(
    but=[
        "forwarding",
        "no default route",
        "a black hole for a server",
        "strict rp_filter",
        "no virtual address",
        "a prefix on lo",
        "a rule that drops the requests",
        "the policy of forward",
        "a rule of iptables",
        "NAT without a return route",
        "the server's firewall",
        "a deny list",
        "an allow list",
        "a limit",
    ]
)
@pytest.mark.parametrize("name", names("nftables"))
def test_the_printed_command_ends_the_problem_and_does_no_harm(tmp_path, name):
    check_remedy(tmp_path, name, "nftables")


@pytest.mark.parametrize("source", [STATUS, DOCTOR])
def test_no_command_passes_by_the_deny_list_of_a_shared_chain(tmp_path, source):
    rules = ZONES.format("tcp dport 25 accept; jump other", f"{DENYING}; drop")
    rules += firewall("forward", "ip saddr 10.9.0.0/16 jump zone; jump other")
    case = Case("firewall_drops", source, node=rules)
    with faulty_site(tmp_path, case, "nftables") as farm:
        printed = eventually(Visit(farm, case).reported, within=LONG, what=farm.daemon.tail)
    for _, problem in printed:
        assert problem["remedy"].startswith("accept the service in the chain other, behind its rules")


def test_no_command_of_status_passes_by_a_deny_list_behind_the_drop(tmp_path):
    case = Case("firewall_drops", STATUS, node=CASES["a deny list behind the drop"].node)
    with faulty_site(tmp_path, case, "nftables") as farm:
        ((_, problem),) = eventually(Visit(farm, case).reported, within=LONG, what=farm.daemon.tail)
    assert problem["remedy"].startswith("exempt the service from this drop without accepting it")


def test_the_command_for_a_daemon_that_does_not_run_starts_it(tmp_path):
    def doctor():
        return json.loads(node.shell("keepalive-ctl doctor --json --wait 0.1 || true"))

    with closing(Machine("node", tmp_path)) as node:
        node.write("/etc/default/keepalive-py", "DAEMON_ARGS=--dataplane=nftables\n")
        node.write("/etc/keepalived/keepalived.conf", service("NAT", servers=("10.2.0.1",), port=8080))
        node.namespace.ip("address add 10.2.0.1/32 dev lo", f"address add {V}/32 dev lo")
        with node.namespace.call(socket.create_server, ("10.2.0.1", 8080)):
            cause = doctor()["cause"]
            assert (cause["kind"], cause["severity"]) == ("not_in_table", "critical")
            node.shell(cause["remedy"])
            equal(lambda: doctor()["cause"], None, within=LONG, what="the doctor's cause")
            node.namespace.call(socket.create_connection, (V, 80), LONG).close()


@pytest.mark.parametrize("kind", ["address_missing", "address_hidden"])
def test_both_nodes_of_a_pair_are_not_told_to_add_the_same_address(tmp_path, kind):
    hiding = f"ip address add {V}/32 dev lo; sysctl -w net.ipv4.conf.all.arp_ignore=1"
    with running(tmp_path, Setup(vrrp=OTHER, nodes=hiding if kind == "address_hidden" else "")) as pair:
        cause = pair.doctor()["cause"]
        assert (cause["kind"], "ip address" in cause["remedy"]) == (kind, False)
        assert f"put {V} into the virtual_ipaddress" in cause["remedy"]
        for daemon in (pair.backup, pair.daemon):
            daemon.config.write_text(daemon.config.read_text().replace(OTHER, f"{OTHER}\n{V}"))
            daemon.reload_and_wait()
        equal(lambda: (pair.ask(), pair.problems()), (True, set()), within=LONG, what=pair.daemon.tail)


def test_with_bgp_no_remedy_adds_a_static_route(tmp_path):
    """The node's link `kalocal` shows that BGP brings the answers to its local addresses."""
    announcer = (
        f'bgp_announcer {{\nprefix 192.0.2.0/24\nlearn_default_route\nstate_directory "{tmp_path}"\n}}\n'
    )
    far = service("NAT", servers=("10.4.0.11",)).replace(f"{V} 80", f"{V} 81")
    links = "; ".join(
        f"ip link add {name} up type bridge" for name in ("kavip", "kadrain", "kahold", "kalocal")
    )
    case = Case(
        "no_return_route", DOCTOR, "FNAT", config=announcer + ROUTED_POOL + far,
        node=f"{links}; ip route del default", servers="ip route del default",
    )  # fmt: skip
    with faulty_site(tmp_path, case, "nftables") as farm:
        visit = Visit(farm, case)
        remedies = {row["kind"]: row["remedy"] for row in rows_of(farm.doctor())}
        on_server = [row["remedy"] for _, row in visit.problems(ON_SERVER)]
    assert remedies["no_return_route"].startswith("on the server: restore its route back")
    assert "BGP sessions" in remedies["no_route"]
    assert on_server
    assert not [text for text in (*remedies.values(), *on_server) if re.search("route (add|replace)", text)]


def test_the_servers_are_not_blamed_while_the_routing_daemon_is_dead(tmp_path):
    lines = f'prefix 192.0.2.0/24\nrouting_daemon bird {tmp_path}/none.ctl\nstate_directory "{tmp_path}"'
    links = "; ".join(
        f"ip link add {name} up type bridge" for name in ("kavip", "kadrain", "kahold", "kalocal")
    )
    case = Case(
        "routing_daemon_silent", DOCTOR, "FNAT", config=f"bgp_announcer {{\n{lines}\n}}\n{ROUTED_POOL}",
        node=links, servers="ip route del default",
    )  # fmt: skip
    with faulty_site(tmp_path, case, "nftables") as farm:
        farm.wait_problem("routing_daemon_silent")
        result = farm.doctor()
    assert result["cause"]["kind"] == "routing_daemon_silent"
    assert "no_return_route" not in {row["kind"] for row in rows_of(result)}


def test_the_router_of_the_clients_is_not_told_to_route_everything_to_the_node(tmp_path):
    case = Case(
        "no_return_route", DOCTOR, config=service("NAT", servers=("10.4.0.11",)),
        servers=f"ip address add 10.4.0.11/32 dev lo; {BY_ROUTER}",
        router="ip route add 10.4.0.11 via 10.2.0.11",
    )  # fmt: skip
    with faulty_site(tmp_path, case, "nftables") as farm:
        ((_, problem),) = eventually(Visit(farm, case).reported, within=LONG, what=farm.daemon.tail)
    assert problem["remedy"].startswith("use FNAT, or let the routers send the packets from 10.4.0.11")
