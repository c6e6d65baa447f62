"""firewalld and ufw on a node with the nftables dataplane, on a real server, and on a pair."""

import subprocess
import sys
from pathlib import Path

import pytest
from lab.firewall_cases import *  # noqa: F403
from lab.firewall_cases import commands_of_manual, require_advice, require_service
from lab.firewalls import FIREWALLS
from lab.remedies import DOCTOR, ON_SERVER, Case, Visit, faulty_site, firewall
from lab.setups import OTHER, Setup, rule, running
from lab.site import TIMEOUT

from keepalive_py.lab.waiting import equal, eventually

CTL = str(Path(sys.executable).with_name("keepalive-ctl"))


@pytest.fixture
def dataplane():
    return "nftables"


@pytest.mark.parametrize("program", FIREWALLS)
def test_a_real_server_behind_the_default_rules(tmp_path, program):
    case = Case("firewall_drops", ON_SERVER)
    with faulty_site(tmp_path, case, "nftables") as farm:
        visit = Visit(farm, case)
        with FIREWALLS[program](farm.servers[0], tmp_path / "wall") as wall:
            wall.start()
            assert not all(visit.ask() for _ in range(2))
            ((_, problem),) = visit.reported()
            require_advice(problem, program)
            assert "open 80/tcp" in problem["remedy"]
            wall.shell(commands_of_manual(program, "server"))
            wall.reload()
            require_service(visit, ON_SERVER)


@pytest.mark.parametrize("program", FIREWALLS)
def test_the_commands_of_the_manual_let_adverts_pass(tmp_path, program):
    def hears_master():
        return "10.2.0.1 " in pair.partner.output([CTL, "vrrp", "--control", str(pair.backup.control)])

    with (
        running(tmp_path, Setup(vrrp=OTHER)) as pair,
        FIREWALLS[program](pair.backup.namespace, tmp_path / "wall") as wall,
    ):
        wall.start()
        equal(pair.masters, [pair.node, pair.partner], within=TIMEOUT, what="a second master")
        wall.shell(commands_of_manual(program, "VRRP"))
        wall.reload()
        pair.partner.output(["conntrack", "-F"])  # so that no advert passes as part of an old flow
        pair.backup.stop()
        pair.backup.start_and_wait()
        eventually(hears_master, within=TIMEOUT, what=pair.backup.tail)
        assert pair.masters() == [pair.node]


@pytest.mark.release
def test_a_zone_that_lacks_a_public_port_is_a_warning_and_a_denied_client_is_critical(tmp_path):
    case = Case("filter_bypassed", DOCTOR)
    rich = "rich-rule='rule family=ipv4 source address=10.9.0.0/24 port port=80 protocol=tcp reject'"
    steps = [
        (["--add-port=80/tcp", "--zone=internal --add-source=10.2.0.0/24"], "warning"),
        ([f"--add-{rich}"], "critical"),
        ([f"--remove-{rich}", "--zone=drop --add-source=10.9.0.0/24"], "critical"),
        # The service is for the zone `internal` alone.
        (["--zone=drop --remove-source=10.9.0.0/24", "--remove-port=80/tcp",
          "--zone=internal --add-port=80/tcp"], "critical"),
    ]  # fmt: skip
    with (
        faulty_site(tmp_path, case, "nftables") as farm,
        FIREWALLS["firewalld"](farm.node, tmp_path / "wall") as wall,
    ):
        wall.start()
        for changes, severity in steps:
            wall.shell("\n".join(f"firewall-cmd {change}" for change in changes))
            rows = Visit(farm, case).remaining(DOCTOR)
            assert [row["severity"] for row in rows if row["kind"] == case.kind] == [severity], changes


def test_a_table_that_a_process_owns_gets_no_command(tmp_path):
    case = Case("firewall_drops", ON_SERVER)
    rules = (
        "table inet wall { flags owner; chain c { type filter hook input priority 0; tcp dport 80 drop; }; }"
    )
    with faulty_site(tmp_path, case, "nftables") as farm:
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "text": True}
        with farm.servers[0].call(subprocess.Popen, ["nft", "-i"], **options) as owner:
            print(rules, file=owner.stdin, flush=True)
            ((_, problem),) = eventually(Visit(farm, case).reported, within=TIMEOUT, what="the drop")
    assert problem["remedy"] == "allow 80/tcp in the program that owns the table wall"


def test_a_port_that_a_rule_redirects_may_pass_by_its_status(tmp_path):
    nat = rule("nat", "prerouting", -100, "tcp dport 80 dnat ip to 10.9.0.1")
    redirect = f"ip address add 10.9.0.1/32 dev lo; {nat}"
    wall = firewall("input", "policy drop; ct state established accept; ct status dnat accept")
    case = Case("firewall_drops", ON_SERVER, servers=f"{redirect}; {wall}")
    with faulty_site(tmp_path, case, "nftables") as farm:
        require_service(Visit(farm, case), ON_SERVER)
