"""The commands that problems print as their remedies, with IPVS."""

import subprocess
from functools import partial
from pathlib import Path

import pytest
from lab.load import fill_table
from lab.remedies import CASES, STATUS, Case, Visit, check_remedy, commands_of, faulty_site, names, shell
from lab.setups import instance
from lab.site import TIMEOUT, VIP, service

from keepalive_py.lab.waiting import equal, eventually

IN_CI = ("DR without the address, on the server", "checks from the virtual address")
LIMIT = Path("/proc/sys/net/netfilter/nf_conntrack_max")


@pytest.mark.parametrize("name", IN_CI)
def test_a_sample_of_the_commands(tmp_path, name):
    check_remedy(tmp_path, name, "ipvs")


@pytest.mark.parametrize("name", [name for name in names("ipvs") if name not in IN_CI])
def test_the_printed_command_ends_the_problem_and_does_no_harm(tmp_path, name):
    check_remedy(tmp_path, name, "ipvs")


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
        equal(lambda: visit.remaining(STATUS), [], within=3 * TIMEOUT, what="the problems")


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
