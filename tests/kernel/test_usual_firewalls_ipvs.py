"""firewalld and ufw on a node with IPVS."""

import pytest
from lab.firewall_cases import *  # noqa: F403
from lab.firewall_cases import commands_of_manual, require_service
from lab.firewalls import FIREWALLS
from lab.remedies import DOCTOR, STATUS, Case, Visit, faulty_site


@pytest.fixture
def dataplane():
    return "ipvs"


@pytest.mark.release  # CI has NAT and FULLNAT
@pytest.mark.parametrize("program", FIREWALLS)
def test_direct_routing_needs_only_the_port(tmp_path, program):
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
