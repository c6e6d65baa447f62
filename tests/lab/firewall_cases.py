"""firewalld and ufw with their default rules: the advice, and that the manual's commands work."""

import re
import textwrap
from functools import partial
from pathlib import Path

import pytest

from keepalive_py.lab.waiting import equal, eventually
from lab.firewalls import FIREWALLS
from lab.remedies import DOCTOR, STATUS, Case, Visit, faulty_site, shell
from lab.site import TIMEOUT

__all__ = ["test_a_node_behind_the_default_rules"]

MANUAL = (Path(__file__).parents[2] / "docs/firewalls.md").read_text()
TRACKING = "sysctl -w net.ipv4.vs.conntrack=1"
PROGRAMS = {"firewalld": "firewall-cmd", "ufw": "ufw"}


def commands_of_manual(program, *roles):
    """Return the program's lines of the manual that have no comment, or one with any of the roles."""
    section = MANUAL.partition("## firewalld and ufw")[2].partition("\n##")[0]
    lines = re.findall(rf"(?m)^    {PROGRAMS[program]} .*\n", section)
    chosen = [
        line for line in lines if "#" not in line or any(role in line.partition("#")[2] for role in roles)
    ]
    assert any("#" in line for line in chosen)
    return textwrap.dedent("".join(chosen)).replace("10.0.0.", "10.2.0.")


def require_advice(problem, program):
    assert problem["severity"] == "critical"
    assert PROGRAMS[program] in problem["remedy"]
    assert not re.search(r"\b(nft|ip6?tables)\b", problem["remedy"])


def remedies_of(visit):
    return {problem["remedy"] for _, problem in visit.reported()}


def require_service(visit, *sources):
    eventually(lambda: all(visit.ask() for _ in range(8)), within=TIMEOUT, what=visit.farm.daemon.tail)

    def critical(source):
        return [row for row in visit.remaining(source) if row["severity"] == "critical"]

    for source in sources:
        equal(partial(critical, source), [], within=TIMEOUT, what=f"the critical problems of {source}")


@pytest.mark.release(but=["NAT-firewalld", "FNAT-ufw"])  # CI has each program once
@pytest.mark.parametrize("program", FIREWALLS)
@pytest.mark.parametrize("method", ["NAT", "FNAT"])
def test_a_node_behind_the_default_rules(tmp_path, dataplane, method, program):
    case = Case("firewall_drops", STATUS, method)
    with (
        faulty_site(tmp_path, case, dataplane) as farm,
        FIREWALLS[program](farm.node, tmp_path / "wall") as wall,
    ):
        visit = Visit(farm, case)
        farm.warm_up()
        wall.start()
        # firewalld forwards each connection whose destination was translated.
        if (program, dataplane) == ("firewalld", "nftables"):
            wall.shell("firewall-cmd --zone=trusted --add-source=10.2.0.0/24")
            farm.daemon.reload_and_wait()
            farm.wait_problem("filter_bypassed")
            require_service(visit, STATUS, DOCTOR)
        else:
            assert not visit.ask()
            for source in (STATUS, DOCTOR):
                reported = Visit(farm, Case("firewall_drops", source, method)).reported
                for _, problem in eventually(reported, within=TIMEOUT, what=farm.daemon.tail):
                    require_advice(problem, program)
        wall.shell(commands_of_manual(program, "node", dataplane))
        if (dataplane, method) == ("ipvs", "NAT"):
            equal(partial(remedies_of, visit), {TRACKING}, within=TIMEOUT, what="the remedy for the answers")
            assert f"    {TRACKING}\n" in MANUAL
            shell(farm.node, TRACKING)
        require_service(visit, STATUS, DOCTOR)
        wall.reload()
        require_service(visit, STATUS)
