"""The comparison of the new daemon with what keepalived had reached."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from takeover_rig import INSTANCE, SERVICE, Clock, load_config

from keepalive_py.cli.takeover import baseline as module
from keepalive_py.cli.takeover.baseline import RESULT_TIME, Baseline, servers_at_weight_zero
from keepalive_py.cli.takeover.programs import KEEPALIVE_PY
from keepalive_py.client.api import RequestRejected
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.decision import decide
from keepalive_py.health.lifecycle import start
from keepalive_py.plan.desired import desired
from keepalive_py.plan.diff import diff

OLD = SimpleNamespace()
NEW = SimpleNamespace(program=KEEPALIVE_PY)
ONE_SERVER = SERVICE.replace("    real_server 10.0.0.2 80 {\n    }\n", "")
SCRIPT = "vrrp_script slow {\n script /bin/true\n interval 5\n timeout 20\n}\n"


class Host:
    """The table, the dumps of both programs, and the API of the new one. A dump that is a list changes with
    each reading, and its last entry stays."""

    def __init__(self, directory):
        self.directory = directory
        self.ipvs = MemoryDataplane()
        self.clock = Clock()
        self.old_facts = {}
        self.new_facts = [{}]
        self.servers = []
        self.services = []
        self.asked_to_check = []

    def set_table(self, text):
        config = load_config(self.directory, text)
        table = desired(config, map(decide, start(config, 0.0)[0]))
        present = self.ipvs.table()
        asyncio.run(self.ipvs.apply(diff(table, present, owned=present.keys())))

    def baseline(self, text):
        return Baseline(OLD, load_config(self.directory, text))

    def read_facts(self, program, _config):
        if program is NEW:
            return dict(self.new_facts.pop(0) if len(self.new_facts) > 1 else self.new_facts[0])
        if self.old_facts is None:
            raise KeepaliveError("no dump")
        return self.old_facts

    async def choose(self, *_, **__):
        return self.ipvs

    def get(self, _path):
        return {"servers": self.servers, "services": self.services}

    def post(self, _path, service):
        self.asked_to_check.append(service)
        raise RequestRejected.__new__(RequestRejected)


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    (tmp_path / "ip_vs").touch()
    replacements = {
        "thread_net": lambda: tmp_path,
        "vrrp_sockets": lambda: host.old_facts != {},
        "read_facts": host.read_facts,
        "choose": host.choose,
        "Client": lambda _: host,
        "time": host.clock,
        "nft_inventory": SimpleNamespace(generation=lambda _: None),
    }
    for name, value in replacements.items():
        monkeypatch.setattr(module, name, value)
    return host


def differences(host, baseline):
    """Return the lines of the refusal, and the seconds until it came."""
    began = host.clock.now
    try:
        baseline.compare(NEW, "control.sock")
    except KeepaliveError as error:
        return str(error).split("\n  ")[1:], host.clock.now - began
    return [], host.clock.now - began


def test_the_same_state_passes_at_once(host):
    host.old_facts = {"vrrp_instance web": "MASTER", "address 192.0.2.1": "", "track_file flag": "0"}
    host.new_facts = [{"vrrp_instance web": "MASTER", "address 192.0.2.1": "anything"}]
    host.set_table(SERVICE)
    baseline = host.baseline(SERVICE + INSTANCE)
    assert differences(host, baseline) == ([], 0)
    assert baseline.lost() == ["track_file flag"]
    assert list(baseline.table_changes()) == []


def test_a_difference_counts_when_it_is_seen_twice_in_a_row(host):
    good, bad = {"vrrp_script slow": "GOOD"}, {"vrrp_script slow": "BAD"}
    host.old_facts = good
    baseline = host.baseline(SCRIPT)
    host.new_facts = [bad, {}, bad, good]
    assert differences(host, baseline)[0] == []
    host.new_facts = [bad, bad, good]
    assert differences(host, baseline)[0] == ["vrrp_script slow is BAD, and was GOOD"]


def test_a_missing_result_is_awaited_as_long_as_the_slowest_script_may_take(host):
    host.old_facts = {"vrrp_script slow": "GOOD"}
    lines, seconds = differences(host, host.baseline(SCRIPT))
    assert lines == ["vrrp_script slow has no result, and was GOOD"]
    assert seconds == pytest.approx(RESULT_TIME + 20, abs=0.5)


def test_a_master_that_has_become_backup_is_a_difference(host):
    host.old_facts = {"vrrp_instance web": "MASTER", "address 192.0.2.1": ""}
    host.new_facts = [{"vrrp_instance web": ""}]
    assert differences(host, host.baseline(INSTANCE))[0] == [
        "vrrp_instance web is not MASTER, and was MASTER"
    ]


def test_without_a_dump_each_script_has_to_succeed(host):
    host.old_facts = None
    host.new_facts = [{"vrrp_script slow": "BAD", "vrrp_instance web": ""}]
    baseline = host.baseline(SCRIPT)
    assert (baseline.facts, baseline.lost()) == (None, [])
    assert differences(host, baseline)[0] == ["vrrp_script slow is BAD, and was GOOD"]


@pytest.mark.parametrize(
    ("before", "after", "difference"),
    [
        (SERVICE, ONE_SERVER, "no longer gets connections"),
        (SERVICE, SERVICE.replace("10.0.0.2 80 {", "10.0.0.2 80 {\nweight 0"), "no longer gets connections"),
        (ONE_SERVER, SERVICE, "gets connections, and did not"),
    ],
)
def test_the_same_servers_must_get_connections_and_the_table_can_be_restored(host, before, after, difference):
    host.set_table(before)
    table = host.ipvs.table()
    baseline = host.baseline(SERVICE)
    host.set_table(after)
    assert differences(host, baseline)[0] == [f"10.0.0.2:80 of TCP 192.0.2.10:80 {difference}"]
    baseline.restore()
    assert host.ipvs.table() == table


def test_a_service_that_has_vanished_loses_all_its_servers(host):
    host.set_table(SERVICE)
    baseline = host.baseline(SERVICE)
    host.set_table("")
    assert len(differences(host, baseline)[0]) == 2
    host.ipvs.refuse_next(22)
    with pytest.raises(KeepaliveError, match="the kernel refuses"):
        baseline.restore()


def test_a_foreign_service_is_named_and_left_alone(host):
    host.set_table(SERVICE + SERVICE.replace("192.0.2.10", "192.0.2.99"))
    baseline = host.baseline(SERVICE)
    assert list(baseline.table_changes()) == [
        "TCP 192.0.2.99:80 is not in the configuration, and gets no checks"
    ]
    assert list(host.baseline("").table_changes()) == []
    host.set_table(SERVICE)
    assert differences(host, baseline)[0] == []
    baseline.restore()
    assert len(host.ipvs.table()) == 1


FAILED = {"result": "failed", "detail": "", "reason": "refused"}


@pytest.mark.parametrize(
    ("kind", "last", "is_alive", "is_suspended", "expected"),
    [
        ("TCP_CHECK", {"result": "passed"}, True, False, []),
        ("TCP_CHECK", FAILED, True, False, ["TCP_CHECK of rs of vs is failed: refused"]),
        ("TCP_CHECK", None, True, False, ["TCP_CHECK of rs of vs has no result"]),
        ("TCP_CHECK", FAILED, False, False, []),
        ("TCP_CHECK", None, True, True, []),
        ("FILE_CHECK", None, True, False, []),
    ],
)
def test_checks_must_confirm_the_servers_in_the_table(host, kind, last, is_alive, is_suspended, expected):
    host.servers = [
        {"service": "vs", "server": "rs", "alive": is_alive, "checks": [{"kind": kind, "last": last}]}
    ]
    host.services = [{"service": "vs", "suspended": is_suspended}]
    lines, seconds = differences(host, host.baseline(SERVICE))
    assert lines == expected
    assert (seconds > RESULT_TIME) == (last is None and bool(expected))
    assert host.asked_to_check == ["vs"]


def test_an_undo_removes_only_the_tables_that_the_new_daemon_has_added(host, monkeypatch):
    inventory = Mock(named=Mock(side_effect=[["old", "gone"], ["old", "new"]]))
    monkeypatch.setattr(module, "nft_inventory", inventory)
    host.baseline(SERVICE).restore()
    inventory.remove.assert_called_once_with({"new"}, None)


def test_twenty_differences_are_shown_and_confirmed_within_a_second(host):
    host.old_facts = {f"vrrp_script s{number}": "GOOD" for number in range(25)}
    host.new_facts = [dict.fromkeys(host.old_facts, "BAD")]
    lines, seconds = differences(host, host.baseline(SCRIPT))
    assert (len(lines), 0 < seconds < 1) == (20, True)


def test_without_scripts_a_missing_result_is_awaited_for_half_a_minute(host):
    host.old_facts = {"address 192.0.2.1": ""}
    lines, seconds = differences(host, host.baseline(INSTANCE))
    assert (lines, seconds) == (
        ["address 192.0.2.1 has no result, and was there"],
        pytest.approx(30, abs=0.5),
    )
    assert host.asked_to_check == []


def test_a_script_that_has_recovered_is_a_difference_too(host):
    host.old_facts = {"vrrp_script slow": "BAD"}
    host.new_facts = [{"vrrp_script slow": "GOOD"}]
    assert differences(host, host.baseline(SCRIPT))[0] == ["vrrp_script slow is GOOD, and was BAD"]


@pytest.mark.parametrize("before", [SERVICE, ONE_SERVER])
def test_a_difference_in_the_table_is_not_awaited(host, before):
    host.set_table(before)
    baseline = host.baseline(SERVICE)
    assert len(list(baseline.table_changes())) == (before == ONE_SERVER)
    host.set_table(ONE_SERVER if before == SERVICE else SERVICE)
    assert differences(host, baseline)[1] < 1


def test_only_a_weight_of_zero_that_is_not_configured_is_named(host, tmp_path):
    one_idle = SERVICE.replace("10.0.0.2 80 {", "10.0.0.2 80 {\nweight 0")
    assert servers_at_weight_zero(load_config(tmp_path, SERVICE)) == []
    host.set_table(one_idle)
    assert servers_at_weight_zero(load_config(tmp_path, SERVICE)) == ["10.0.0.2:80 of TCP 192.0.2.10:80"]
    assert servers_at_weight_zero(load_config(tmp_path, one_idle)) == []
