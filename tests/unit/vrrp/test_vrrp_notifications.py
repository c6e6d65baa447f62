"""Notify scripts, FIFO lines and mails of VRRP."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.sync_group import SyncGroup
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.script_failures import ScriptFailures
from keepalive_py.vrrp.messages import GroupChanged, LowerPriorityReceived, PriorityChanged, StateChanged
from keepalive_py.vrrp.notifications import Notifications

MASTER, BACKUP, ANY = Script(("/m",), "/m"), Script(("/b",), "/b"), Script(("/any", "x"), "/any x")


class Scripts:
    """Started scripts, which end when the test says so."""

    def __init__(self) -> None:
        self.started: list[tuple[str, ...]] = []
        self.ends: list[Callable[[], None]] = []
        self.failure = ""
        self.was_held_up = False
        self.is_starting = False
        self.failures = ScriptFailures()

    def start_now(self, script: Script, on_exit: Callable[[], None]) -> Any:
        self.started.append(script.argv)
        self.ends.append(on_exit)
        return self

    def end(self) -> None:
        self.ends.pop(0)()


class Notifier:
    def __init__(self) -> None:
        self.scripts = Scripts()
        self.lines: list[str] = []
        self.subjects: list[str] = []

    def write_vrrp_line(self, line: str) -> None:
        self.lines.append(line)

    def send_mail(self, subject: str, body: str) -> None:
        self.subjects.append(subject)


@pytest.fixture
def notifier() -> Notifier:
    return Notifier()


def notifications(notifier: Notifier, defs: GlobalDefs | None = None, **instance: Any) -> Notifications:
    made = Notifications(notifier)  # type: ignore[arg-type]
    block = VrrpInstance(name="V", virtual_router_id=1, interface="eth0", **instance)
    made.configure(
        Config(
            global_defs=defs or GlobalDefs(router_id="node"),
            vrrp_instances={"V": block},
            vrrp_groups={"G": SyncGroup(name="G", members=("V",), notify=ANY)},
        )
    )
    return made


def state(name: str, priority: int = 100) -> StateChanged:
    return StateChanged("V", name, priority, "start")


@pytest.mark.parametrize(("own", "lines"), [(None, ['INSTANCE "V" MASTER_PRIORITY 90']), (False, [])])
def test_a_group_is_the_default_for_changes_of_priority(
    notifier: Notifier, own: bool | None, lines: list[str]
) -> None:
    made = notifications(notifier, notify_priority_changes=own)
    group = SyncGroup(name="G", members=("V",), notify_priority_changes=True)
    made.configure(Config(vrrp_instances=made.config.vrrp_instances, vrrp_groups={"G": group}))
    made.on_priority(PriorityChanged("V", "MASTER", 90))
    assert notifier.lines == lines


async def test_scripts_of_a_state_run_one_after_the_other(notifier: Notifier) -> None:
    made = notifications(notifier, notify_master=MASTER, notify=ANY)
    made.on_state(state("MASTER"))
    assert notifier.scripts.started == [("/m",)]
    notifier.scripts.end()
    assert notifier.scripts.started[1:] == [("/any", "x", "INSTANCE", "V", "MASTER", "100")]


async def test_a_script_of_an_outdated_state_is_dropped(notifier: Notifier) -> None:
    made = notifications(notifier, notify_master=MASTER, notify_backup=BACKUP)
    for name in ("BACKUP", "MASTER", "BACKUP"):
        made.on_state(state(name))
    notifier.scripts.end()
    notifier.scripts.end()
    assert notifier.scripts.started == [("/b",), ("/b",)]


async def test_fifo_lines_are_those_of_keepalived(notifier: Notifier) -> None:
    made = notifications(notifier, notify_priority_changes=True)
    made.on_state(state("BACKUP"))
    made.on_priority(PriorityChanged("V", "BACKUP", 80))
    made.on_priority(PriorityChanged("V", "FAULT", 70))
    made.on_lower_priority(LowerPriorityReceived("V", 80))
    made.on_group(GroupChanged("G", "BACKUP"))
    assert notifier.lines == [
        'INSTANCE "V" BACKUP 100',
        'INSTANCE "V" BACKUP_PRIORITY 80',
        'INSTANCE "V" BACKUP_PRIORITY 70',
        'INSTANCE "V" MASTER_RX_LOWER_PRI 80',
        'GROUP "G" BACKUP 0',
    ]
    assert notifier.scripts.started == [("/any", "x", "GROUP", "G", "BACKUP", "0")]


async def test_one_mail_for_each_change(notifier: Notifier) -> None:
    made = notifications(notifier, GlobalDefs(router_id="node", no_email_faults=True), smtp_alert=True)
    for name in ("BACKUP", "MASTER", "MASTER", "FAULT", "STOP"):
        made.on_state(state(name))
    assert notifier.subjects == [
        "[node] VRRP Instance V - Entering BACKUP state",
        "[node] VRRP Instance V - Entering MASTER state",
        "[node] VRRP Instance V - Stopping",
    ]


async def test_a_removed_instance_without_its_own_script_reports_a_fault(notifier: Notifier) -> None:
    made = notifications(notifier, notify_fault=BACKUP)
    made.configure(Config())
    made.on_state(state("DELETED"))
    assert notifier.scripts.started == [("/b",)]


@pytest.mark.slow
async def test_a_script_that_keeps_running_does_not_hold_back_that_of_a_fault(notifier):
    made = notifications(notifier, notify_master=MASTER, notify_fault=BACKUP)
    made.on_state(state("MASTER"))
    made.on_state(state("FAULT"))
    await asyncio.sleep(0.6)
    assert notifier.scripts.started == [("/m",), ("/b",)]


async def test_scripts_of_a_master_do_not_run_after_its_end(notifier):
    made = notifications(notifier, notify_master=MASTER, notify_master_rx_lower_pri=ANY)
    made.on_state(state("MASTER"))
    for _ in range(9):
        made.on_lower_priority(LowerPriorityReceived("V", 100))
    notifier.scripts.end()
    made.on_lower_priority(LowerPriorityReceived("V", 100))

    made.on_state(state("FAULT"))
    notifier.scripts.end()

    assert notifier.scripts.started == [MASTER.argv, ANY.argv]


async def test_notify_backup_still_runs_if_a_fault_without_a_script_follows(notifier):
    made = notifications(notifier, notify_master=MASTER, notify_backup=BACKUP)
    for name in ("MASTER", "BACKUP", "FAULT"):
        made.on_state(state(name))

    notifier.scripts.end()

    assert notifier.scripts.started == [MASTER.argv, BACKUP.argv]


async def test_a_failed_script_is_a_problem_while_its_state_lasts(notifier):
    made = notifications(notifier, notify_master=MASTER)
    made.on_state(state("MASTER"))
    notifier.scripts.failure = "exit status 1"
    notifier.scripts.end()
    assert [(each.kind, each.evidence) for each in made.problems()] == [
        ("vrrp_notify_failed", "/m: exit status 1")
    ]

    made.on_state(state("BACKUP"))

    assert list(made.problems()) == []


@pytest.mark.parametrize("ends", ["by success", "with the state"])
async def test_notify_retry_repeats_a_failed_script(notifier, ends):
    made = notifications(notifier, notify_master=MASTER, notify_retry=0.001)
    made.on_state(state("MASTER"))
    notifier.scripts.failure = "exit status 1"
    notifier.scripts.end()
    await asyncio.sleep(0.01)
    assert notifier.scripts.started == [MASTER.argv] * 2

    notifier.scripts.failure *= ends != "by success"
    notifier.scripts.end()
    if ends == "with the state":
        made.on_state(state("BACKUP"))
    await asyncio.sleep(0.01)

    assert (len(notifier.scripts.started), list(made.problems())) == (2, [])


@pytest.mark.parametrize("state_lasts", [True, False])
async def test_a_script_that_a_stalled_disk_held_up_runs_later_in_its_state(
    notifier, monkeypatch, state_lasts
):
    monkeypatch.setattr("keepalive_py.vrrp.script_queue.HELD_UP_RETRY", 0.0)
    made = notifications(notifier, notify_master=MASTER)
    made.on_state(state("MASTER"))
    notifier.scripts.failure = "/m: the disk does not answer"
    notifier.scripts.was_held_up = True
    notifier.scripts.end()
    if not state_lasts:
        made.on_state(state("BACKUP"))
    await asyncio.sleep(0.01)
    assert notifier.scripts.started == [MASTER.argv] * (2 if state_lasts else 1)


async def test_no_script_overtakes_one_that_is_still_starting(notifier, monkeypatch):
    monkeypatch.setattr("keepalive_py.vrrp.script_queue.URGENT_WAIT", 0.0)
    monkeypatch.setattr("keepalive_py.vrrp.script_queue.START_POLL_INTERVAL", 0.0)
    made = notifications(notifier, notify_master=MASTER, notify_backup=BACKUP)
    notifier.scripts.is_starting = True
    made.on_state(state("MASTER"))
    made.on_state(state("BACKUP"))
    await asyncio.sleep(0.01)
    assert notifier.scripts.started == [MASTER.argv]
    notifier.scripts.is_starting = False
    await asyncio.sleep(0.01)
    assert notifier.scripts.started == [MASTER.argv, BACKUP.argv]


async def test_nothing_is_kept_of_removed_instances(notifier):
    made = notifications(notifier)
    made.on_state(state("MASTER"))
    for _ in range(2):
        made.configure(Config())
    assert (made._queues, made._last_mailed_state) == ({}, {})
