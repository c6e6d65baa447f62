"""firewalld and ufw on a node with IPVS."""

import textwrap
from functools import partial

import pytest
from lab.firewall_cases import *  # noqa: F403
from lab.firewall_cases import MANUAL, PROGRAMS, TRACKING, commands_of_manual, require_service
from lab.firewalls import FIREWALLS
from lab.remedies import DOCTOR, STATUS, Case, V, Visit, faulty_site, firewall, rows_of, shell
from lab.site import TIMEOUT, service

from keepalive_py.lab.waiting import eventually


@pytest.fixture
def dataplane():
    return "ipvs"


def drops(visit, source):
    return [row for _, row in visit.problems(source) if row["kind"] == "firewall_drops"]


@pytest.mark.release  # CI has NAT and FULLNAT
@pytest.mark.parametrize("program", FIREWALLS)
def test_direct_routing_without_and_with_conntrack(tmp_path, program):
    case = Case("firewall_drops", STATUS, "DR")
    with (
        faulty_site(tmp_path, case, "ipvs") as farm,
        FIREWALLS[program](farm.node, tmp_path / "wall") as wall,
    ):
        visit = Visit(farm, case)
        wall.start()
        assert not visit.ask()
        wall.shell(commands_of_manual(program, "node"))
        wall.reload()
        require_service(visit, STATUS, DOCTOR)

        shell(farm.node, TRACKING)  # as for another service with NAT
        assert not visit.ask()
        farm.daemon.reload_and_wait()
        for source, severity in ((STATUS, "warning"), (DOCTOR, "critical")):  # simulated, and seen
            (drop,) = eventually(partial(drops, visit, source), within=TIMEOUT, what=farm.daemon.tail)
            assert drop["severity"] == severity
            assert PROGRAMS[program] in drop["remedy"]
            assert "DR and TUN" in drop["remedy"]
        blocks = MANUAL.partition("### DR and TUN")[2].partition("\n## ")[0].split("\n\n")
        (commands,) = (block for block in blocks if f"    {PROGRAMS[program]} " in block)
        wall.shell(textwrap.dedent(commands).replace("192.0.2.10", V))
        require_service(visit, STATUS, DOCTOR)

        def sees_the_end():
            return visit.ask() and "FIN_WAIT" in farm.node.output(["ipvsadm", "-Lnc"])

        eventually(sees_the_end, within=TIMEOUT, what="a connection that has ended")


@pytest.mark.release
@pytest.mark.parametrize("beside", ["NAT", "FNAT"])
def test_beside_fullnat_the_packets_of_direct_routing_are_not_called_invalid(tmp_path, beside):
    config = service("DR") + service(beside).replace(f"{V} 80", f"{V} 81")
    case = Case(
        "firewall_drops", DOCTOR, "DR", config=config, node=firewall("input", "ct state invalid drop")
    )
    with faulty_site(tmp_path, case, "ipvs") as farm:
        shell(farm.node, TRACKING)
        is_reported = "firewall_drops" in {row["kind"] for row in rows_of(farm.doctor())}
        assert (Visit(farm, case).ask(), is_reported) == (beside == "FNAT", beside == "NAT")
