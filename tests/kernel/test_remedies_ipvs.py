"""The commands that problems print as their remedies, with IPVS."""

import subprocess
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from lab.load import fill_table
from lab.remedies import (
    CASES,
    CHECKED,
    DOCTOR,
    STATUS,
    Case,
    Visit,
    check_remedy,
    commands_of,
    faulty_site,
    firewall,
    names,
    rows_of,
    shell,
)
from lab.setups import instance, rule
from lab.site import TIMEOUT, VIP, service

from keepalive_py.lab.waiting import equal, eventually

IN_CI = ("DR without the address, on the server", "checks from the virtual address")
LIMIT = Path("/proc/sys/net/netfilter/nf_conntrack_max")


@pytest.mark.parametrize("name", IN_CI)
def test_a_sample_of_the_commands(tmp_path, name):
    check_remedy(tmp_path, name, "ipvs")


@pytest.mark.release  # CI has such remedies with nftables
@pytest.mark.parametrize("name", [name for name in names("ipvs") if name not in IN_CI])
def test_the_printed_command_ends_the_problem_and_does_no_harm(tmp_path, name):
    check_remedy(tmp_path, name, "ipvs")


@pytest.mark.release  # CI has such remedies with nftables
def test_the_command_for_a_full_conntrack_table_makes_room(tmp_path, request):
    request.addfinalizer(partial(LIMIT.write_text, LIMIT.read_text()))
    case = Case(
        "conntrack_full", STATUS, "FNAT", config="global_defs {\nconntrack_memory 0\n}\n" + service("FNAT")
    )
    with faulty_site(tmp_path, case, "ipvs") as farm:
        visit = Visit(farm, case)
        fill_table(farm.node, 1000, timeout=500_000)  # no timeout fits, so none is known to be idle
        LIMIT.write_text("900")
        ((_, problem),) = eventually(
            lambda: not visit.ask() and visit.reported(), within=TIMEOUT, what=farm.daemon.tail
        )
        _, command = commands_of(problem["remedy"], choice=1)
        subprocess.run(command, shell=True, check=True)  # "on the host"
        assert all(visit.ask() for _ in range(4))
        # Each look sends a client, so frequent ones would fill the small table again.
        eventually(lambda: not visit.remaining(STATUS), within=3 * TIMEOUT, what=farm.daemon.tail, every=2)


@pytest.mark.release  # CI has such remedies with nftables
def test_checks_from_an_address_of_vrrp_are_named_and_a_host_prefix_ends_that(tmp_path):
    checked = CASES["checks from the virtual address"].config
    case = Case(
        "check_from_virtual_address", STATUS, "DR", 6, instance(150, f"{VIP[6]}/64") + checked,
        node=f"ip address del {VIP[6]}/128 dev lo",
    )  # fmt: skip
    with faulty_site(tmp_path, case, "ipvs") as farm:
        equal(farm.problems, {case.kind, "no_server"}, within=TIMEOUT, what=farm.daemon.tail)
        cause = farm.doctor()["cause"]
        assert (cause["kind"], cause["severity"]) == (case.kind, "critical")
        _, address = commands_of(cause["remedy"])
        _, line = commands_of(cause["remedy"], choice=1)
        for config in (
            instance(150, f"{VIP[6]}/64") + checked.replace("retry 0", f"retry 0\n{line}"),
            instance(150, address) + checked,
        ):
            farm.daemon.config.write_text(config)
            farm.daemon.reload_and_wait()
            equal(farm.problems, set(), within=TIMEOUT, what=farm.daemon.tail)
            farm.warm_up()
        assert "deprecated" in shell(farm.node, f"ip address show to {VIP[6]}")


def test_a_real_server_that_stays_as_the_sorry_server_shows_no_passing_check(tmp_path):
    usual = CASES["checks from the virtual address"]
    case = replace(
        usual, config=usual.config.replace("lvs_sched rr", "lvs_sched rr\nsorry_server fd02::11 80")
    )
    with faulty_site(tmp_path, case, "ipvs") as farm:
        eventually(
            lambda: farm.daemon.status()["servers"]["alive"] == 0, within=TIMEOUT, what=farm.daemon.tail
        )
        assert case.kind in {row["kind"] for row in rows_of(farm.doctor())}


GATEWAY = "fd02::f0"
CHECKED_PORT = CHECKED.replace("retry 0", "retry 0\nconnect_port 80")
BY_MARK = service("DR", 6).replace(f"{VIP[6]} 80 {{", "fwmark 7 {\nip_family inet6")
WORKING_SOURCES = {
    "a gateway address of VRRP": Case(
        "check_from_virtual_address", STATUS, "DR", 6,
        instance(150, f"{GATEWAY}/64") + BY_MARK.replace("weight 1", CHECKED_PORT),
        node=firewall("prerouting", f"ip6 daddr {VIP[6]} meta mark set 7"),
    ),
    "servers that redirect": Case(
        "check_from_virtual_address", STATUS, "DR", 4,
        service("DR").replace(VIP[4], "10.2.0.1").replace("weight 1", CHECKED_PORT),
        servers=rule("nat", "prerouting", -100, "ip daddr 10.2.0.1 tcp dport 80 redirect"),
    ),
}  # fmt: skip


@pytest.mark.release(only=["servers*"])  # CI has the other case
@pytest.mark.parametrize("name", WORKING_SOURCES)
def test_a_check_that_passes_refutes_the_warning_about_its_source(tmp_path, name):
    case = WORKING_SOURCES[name]
    with faulty_site(tmp_path, case, "ipvs") as farm:

        def is_reported(source):
            rows = farm.daemon.status()["problems"] if source == STATUS else rows_of(farm.doctor())
            return case.kind in {row["kind"] for row in rows}

        # While no check passes, the source is suspect. One server that answers is enough to clear it.
        for host in farm.servers:
            shell(host, firewall("input", "tcp dport 80 drop"))
        eventually(lambda: is_reported(STATUS), within=3 * TIMEOUT, what=farm.daemon.tail)
        shell(farm.servers[0], "nft delete table inet wall")
        eventually(lambda: not is_reported(STATUS), within=3 * TIMEOUT, what=farm.daemon.tail)
        assert not is_reported(DOCTOR)
        # A server with weight 0 can still pass its check.
        farm.daemon.config.write_text(farm.daemon.config.read_text().replace("weight 1", "weight 0"))
        farm.daemon.reload_and_wait()
        assert not is_reported(DOCTOR)


def test_the_only_real_server_refutes_the_warning_although_it_is_the_sorry_server(tmp_path):
    usual = WORKING_SOURCES["servers that redirect"]
    with_one_server = usual.config.partition("real_server 10.2.0.12")[0]
    case = replace(usual, config=f"{with_one_server}sorry_server 10.2.0.11 80\n}}\n")
    with faulty_site(tmp_path, case, "ipvs") as farm:
        assert farm.daemon.status()["servers"]["alive"] == 1
        assert case.kind not in {row["kind"] for row in rows_of(farm.doctor())}
