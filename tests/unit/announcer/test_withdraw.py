"""What becomes of the routes when the daemon is gone: the command, with a systemd that follows a script."""

import os
import subprocess
from dataclasses import asdict
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepalive_py.announcer.left_addresses import LeftAddresses
from keepalive_py.announcer.status_file import STATUS_FILE, LeftRoutes, stop_record
from keepalive_py.cli import ctl
from keepalive_py.cli.commands.announcer import next_daemon, vips
from keepalive_py.dataplane.table_managers import OURS, Manager
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement
from keepalive_py.system import stored_files
from keepalive_py.testing.network import MemoryNetwork

UNITS = Path(__file__).parents[3] / "examples" / "systemd"
VIP = ip_address("192.0.2.10")
ROUTES = LeftRoutes("kavip", "kadrain", pid=7)
STOP = {"running": False, "stop": stop_record(ROUTES, 0), "on_end": asdict(ROUTES)}
CRASH = {"running": True, "on_end": asdict(ROUTES)}
KEEP = {"on_end": {**asdict(ROUTES), "keeps": True}}
# What `systemctl show` prints: ActiveState, SubState, Result and ExecMainCode.
STATES = {
    "stopped": "inactive dead success 1",
    "forgotten": "inactive dead success 0",
    "pause": "activating auto-restart signal 2",
    "failed": "failed failed signal 2",
    "checking": "activating start-pre success 0",
    "starting": "activating start success 0",
    "ready": "active running success 0",
}


class Node:
    """`script` has the unit's states, each with its time and pid. `managers` are those of the table."""

    def __init__(self, directory, monkeypatch):
        self.directory = str(directory)
        self.now = 0.0
        self.script = []
        self.managers = []
        self.kernel = MemoryNetwork()
        self.placement = AddressPlacement(
            self.kernel, Ownership(self.directory), {name: name for name in ("kavip", "kadrain", "kahold")}
        )
        self.placement.prepare()
        self.placement.place({VIP: "kavip"})
        monkeypatch.setattr(vips, "LeftAddresses", lambda path: LeftAddresses(path, lambda: self.kernel))
        for module in (vips, next_daemon):
            monkeypatch.setattr(
                module, "find_managers", lambda: [each for at, each in self.managers if at <= self.now]
            )
        monkeypatch.setattr(
            next_daemon, "time", SimpleNamespace(monotonic=lambda: self.now, sleep=self._sleep)
        )
        monkeypatch.setattr(next_daemon, "run_blocking", self._show)

    def _sleep(self, seconds):
        self.now += seconds
        assert self.now < 200

    def _show(self, *_):
        _, state, *pid = [step for step in self.script if step[0] <= self.now][-1]
        if state == "silent":
            raise subprocess.TimeoutExpired("systemctl", 5)
        values = zip(
            ("ActiveState", "SubState", "Result", "ExecMainCode"), STATES[state].split(), strict=True
        )
        lines = [*map("=".join, values), f"MainPID={pid[0] if pid else 0}"]
        return SimpleNamespace(stdout="\n".join(lines))

    def run(self, status, *options):
        """Return the interface of the address afterwards, and the seconds that the command has taken."""
        stored_files.save(self.directory, STATUS_FILE, status)
        assert ctl.main(["announcer", "withdraw", "--state-directory", self.directory, *options]) == 0
        return "".join(self.kernel.links_with(VIP)), round(self.now)


@pytest.fixture
def node(tmp_path, monkeypatch):
    return Node(tmp_path, monkeypatch)


def loop(life, state="starting"):
    """Return a crash, after which each start lives for `life` seconds."""
    steps = [(n * (life + 1), "pause") for n in range(40)]
    return sorted(steps + [(at + 1, state, 100 + n) for n, (at, _) in enumerate(steps)])


NO_PID = 2**22 + 1  # beyond Linux's limit
# On a busy host, the next start has begun before the command first asks systemd.
LATE_LOOP = [(at - 1, *rest) for at, *rest in loop(14)]
SILENT_START = [
    (0, "starting", os.getpid()),
    (15, "silent"),
    (20, "starting", os.getpid()),
    (60, "ready", os.getpid()),
]
ENDS = {
    "stop": (STOP, [(0, "stopped")], ("kadrain", 10)),
    "restart": (STOP, [(0, "starting", 8), (2, "ready", 8)], ("kavip", 5)),
    "slow restart": (STOP, [(0, "checking"), (30, "starting", 8), (60, "ready", 8)], ("kavip", 63)),
    "restart that fails": (STOP, [(0, "starting", 8), (2, "failed")], ("kadrain", 10)),
    "crash after a restart": (STOP, [(0, "starting", 8), (2, "ready", 8), (4, "failed")], ("kadrain", 24)),
    "crash": (CRASH, [(0, "pause"), (1, "starting", 8), (2, "ready", 8)], ("kavip", 5)),
    "crash without a restart": (CRASH, [(0, "failed")], ("kadrain", 20)),
    "slow start": (CRASH, [(0, "pause"), (1, "starting", 8), (50, "ready", 8)], ("kavip", 53)),
    "slow start that fails": (CRASH, loop(40), ("kadrain", 41)),
    "loop": (CRASH, loop(1.5), ("kadrain", 20)),
    "slow loop": (CRASH, loop(14), ("kadrain", 20)),
    "loop without a pause": (CRASH, [(n, "starting", 8 + n) for n in range(40)], ("kadrain", 20)),
    "loop of ready daemons": (CRASH, loop(1, "ready"), ("kadrain", 20)),
    "stop within a loop": (CRASH, [*loop(1.5)[:12], (15, "stopped")], ("kadrain", 20)),
    "end of a loop": (CRASH, [*loop(1.5)[:14], (18, "ready", 9)], ("kavip", 21)),
    "keep, and a stop": ({**KEEP, "running": False}, [(0, "stopped")], ("kavip", 0)),
    "keep, and an unsaved stop": ({**KEEP, "running": True}, [(0, "stopped")], ("kavip", 0)),
    "keep, and a stop after a crash": ({**KEEP, "running": True}, [(0, "forgotten")], ("kadrain", 20)),
    "keep, and a crash": ({**KEEP, "running": True}, loop(1.5), ("kadrain", 20)),
    "keep, and an unsaved start": ({**KEEP, "running": False}, loop(1.5), ("kadrain", 20)),
    "keep, and a loop that is seen late": ({**KEEP, "running": False}, LATE_LOOP, ("kadrain", 34)),
    "keep, and a restart": ({**KEEP, "running": False}, [(0, "starting", 8), (2, "ready", 8)], ("kavip", 2)),
    "slow restart, and a silent systemd": (STOP, SILENT_START, ("kavip", 63)),
    "failed start, and a silent systemd": (STOP, [(0, "starting", NO_PID), (5, "silent")], ("kadrain", 10)),
    "no lowering": ({**CRASH, "on_end": {"interface": "kavip"}}, loop(1.5), ("", 20)),
    "stop of 0.11.0": ({"running": False, "stop": STOP["stop"]}, [(0, "stopped")], ("kadrain", 10)),
    "keep of 0.11.0": ({"running": False}, [(0, "stopped")], ("kavip", 0)),
    "crash of 0.11.0": ({"running": True}, [(0, "failed")], ("", 20)),
}


@pytest.mark.parametrize("end", ENDS)
def test_the_routes_give_way_unless_a_daemon_is_ready_in_time(node, end):
    status, node.script, expected = ENDS[end]
    assert node.run(status, "--unless-restarted=a.service") == expected


def test_a_daemon_under_another_unit_keeps_the_routes(node, monkeypatch):
    """It has claimed the table before the command began, and writes its status later."""

    def sleep(seconds):
        node.now += seconds
        stored_files.save(
            node.directory, STATUS_FILE, {**CRASH, "on_end": {**CRASH["on_end"], "pid": os.getpid()}}
        )

    monkeypatch.setattr(next_daemon.time, "sleep", sleep)
    node.script = [(0, "forgotten")]
    node.managers = [(0, Manager(OURS, os.getpid()))]
    assert node.run(STOP, "--unless-restarted=a.service") == ("kavip", 10)


def test_a_start_that_has_only_claimed_the_table_keeps_no_route(node):
    node.script = loop(14)
    node.managers = [(17, Manager(OURS, 101))]
    assert node.run(CRASH, "--unless-restarted=a.service") == ("kadrain", 20)


@pytest.mark.parametrize(
    ("status", "manager", "since", "interface"),
    [
        (STOP, Manager(OURS, 8), 0, "kadrain"),  # it has run beside the stopped one
        (CRASH, Manager(OURS, 8), 0, "kadrain"),
        (CRASH, Manager(OURS, 7), 0, "kavip"),  # the unit has refused to start beside the recorded daemon
        (CRASH, Manager(OURS, 8), 5, "kavip"),
        (STOP, Manager("keepalived", 8), 0, "kavip"),
    ],
)
def test_only_a_program_that_has_the_services_keeps_the_routes(node, status, manager, since, interface):
    node.script = [(0, "failed")]
    node.managers = [(since, manager)]
    assert node.run(status, "--unless-restarted=a.service")[0] == interface


@pytest.mark.parametrize(
    ("managers", "expected"), [([], ("kadrain", 10)), ([(4, Manager(OURS, 8))], ("kavip", 7))]
)
def test_a_stop_without_systemd(node, managers, expected):
    node.managers = managers
    assert node.run(STOP, "--unless-restarted") == expected


@pytest.mark.parametrize(
    ("result", "options", "goes"),
    [
        ("success", [], True),
        ("success", ["--after-crash"], False),
        ("", ["--after-crash"], False),
        ("signal", ["--after-crash"], True),
        ("watchdog", ["--after-crash"], True),
    ],
)
def test_withdraw_after_a_crash_or_always(node, monkeypatch, result, options, goes):
    if result:
        monkeypatch.setenv("SERVICE_RESULT", result)
    else:
        monkeypatch.delenv("SERVICE_RESULT", raising=False)
    assert node.run(CRASH, *options) == ("" if goes else "kavip", 0)


def test_the_record_of_a_daemon_in_another_network_namespace_stays(node):
    node.kernel = MemoryNetwork()
    assert node.run(STOP, "--unless-restarted") == ("", 0)
    ownership = Ownership(node.directory)
    ownership.load()
    assert ownership.owns(VIP, "kavip")


@pytest.mark.parametrize("marks", [False, True])
def test_an_address_that_has_moved_while_the_disk_was_full_is_found(node, marks):
    node.kernel.marks = marks
    node.placement.place({VIP: "kahold"})
    record = Path(node.directory, "announcer.json")
    outdated = record.read_text()
    node.placement.place({VIP: "kavip"})
    record.write_text(outdated)
    node.script = [(0, "failed")]
    assert node.run(CRASH, "--unless-restarted=a.service") == ("kadrain", 20)


def settings(unit):
    lines = (UNITS / unit).read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))


@pytest.mark.slow
def test_the_units_call_what_there_is():
    daemon, withdrawal = (settings(f"keepalive-py{more}.service") for more in ("", "-withdraw"))
    assert daemon["ExecStopPost"].endswith(" start keepalive-py-withdraw.service")
    assert withdrawal["ProtectHome"] == daemon["ProtectHome"]
    program, *words = withdrawal["ExecStart"].partition("' sh ")[2].split()
    assert program == "keepalive-ctl"
    given = ctl.argument_parser().parse_args([word for word in words if not word.startswith("$")])
    assert given.run is not None
