"""The state machine on a virtual clock, with the times that were measured with keepalived."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address
from typing import Any

import pytest

from keepalive_py.net import Family
from keepalive_py.vrrp.protocol.groups import SyncGroup
from keepalive_py.vrrp.protocol.router import VirtualRouter
from keepalive_py.vrrp.protocol.settings import RouterSettings, Tracked
from keepalive_py.vrrp.protocol.states import NEVER, Reason, RouterState
from keepalive_py.vrrp.protocol.trackers import effect_of

OWN, OTHER, LOWER = IPv4Address("10.0.0.2"), IPv4Address("10.0.0.3"), IPv4Address("10.0.0.1")
MASTER, BACKUP, FAULT = RouterState.MASTER, RouterState.BACKUP, RouterState.FAULT


class Recorder:
    """A host that writes down what routers cause."""

    def __init__(self) -> None:
        self.actions: list[Any] = []
        self.lines: list[str] = []

    def send_advert(self, router: VirtualRouter, priority: int) -> None:
        self.actions.append(("advert", priority))

    def add_state(self, router: VirtualRouter) -> None:
        self.actions.append("add")

    def remove_state(self, router: VirtualRouter) -> None:
        self.actions.append("remove")

    def send_gratuitous(self, router: VirtualRouter, repeat: int) -> None:
        self.actions.append(("gratuitous", repeat))

    def on_state(self, router: VirtualRouter, reason: Reason, detail: str) -> None:
        self.actions.append((router.settings.name, router.state.name, reason.name))

    def on_lower_priority(self, router: VirtualRouter) -> None:
        self.actions.append("lower")

    def on_priority(self, router: VirtualRouter) -> None:
        self.actions.append(("priority", router.priority))

    def on_group_state(self, group: SyncGroup) -> None:
        self.actions.append((f"group {group.name}", group.state.name))

    def log(self, router: VirtualRouter | None, text: str, *, detail: bool = False) -> None:
        self.lines.append(text)

    def take(self) -> list[Any]:
        taken, self.actions = self.actions, []
        return taken


class Clock:
    """Calls timers at their time."""

    def __init__(self, *routers: VirtualRouter) -> None:
        self.routers = routers
        self.now = 0.0

    def run(self, until: float) -> None:
        while (router := min(self.routers, key=lambda each: each.wake_at)).wake_at <= until:
            self.now = max(self.now, router.wake_at)
            router.on_timer(self.now)
        self.now = until


def set_fault(router, key, detail, now):
    """Begin a fault, or end it (None)."""
    router.faults.pop(key, None)
    router.faults.update({key: detail} if detail else {})
    router.follow_faults(now)


def build(**changes: Any) -> tuple[VirtualRouter, Recorder, Clock]:
    settings = RouterSettings(
        name="V", family=Family.INET, virtual_router_id=51, interface="eth0", group=OTHER, source=OWN
    )  # fmt: skip
    host = Recorder()
    router = VirtualRouter(replace(settings, **changes), host)
    router.start(0.0)
    return router, host, Clock(router)


# From the measurements with keepalived: version, interval and priority give the time until MASTER.
@pytest.mark.parametrize(
    ("changes", "seconds"),
    [
        ({}, 3.609),
        ({"priority": 150}, 3.414),
        ({"priority": 1}, 3.996),
        ({"version": 3, "advert_interval": 0.1}, 0.3609),
        ({"priority": 255}, 3.004),
        ({"down_timer_adverts": 7}, 7.609),
    ],
)
def test_a_backup_takes_over_after_the_master_down_time(changes: Any, seconds: float) -> None:
    router, host, _clock = build(**changes)
    assert host.take() == [("V", "BACKUP", "START")]
    assert router.wake_at == pytest.approx(seconds, abs=0.001)
    router.on_timer(router.wake_at)
    assert host.take() == [
        ("advert", router.priority), "add", ("gratuitous", 5), ("V", "MASTER", "NO_ADVERTS"),
    ]  # fmt: skip


def test_the_owner_of_the_addresses_starts_as_master() -> None:
    _, host, _clock = build(priority=255, starts_as_owner=True)
    assert host.take() == [("advert", 255), "add", ("gratuitous", 5), ("V", "MASTER", "START")]


def test_a_master_sends_adverts_and_gratuitous_arp_again_after_five_seconds() -> None:
    router, host, clock = build()
    clock.run(3.7)
    host.take()
    clock.run(8.7)
    assert host.take() == [*[("advert", 100)] * 4, ("gratuitous", 5), ("advert", 100)]
    assert router.as_master.gratuitous_at == float("inf")


@pytest.mark.parametrize(
    ("before", "after", "sent"),
    [(0, 2, [3] * 5), (600, 2, [3] * 5), (2, 2, [3] * 5), (2, 0, []), (2, 600, [3])],
)
def test_a_reload_changes_the_refresh_of_a_master(before: int, after: int, sent: list[int]) -> None:
    router, host, clock = build(garp_refresh=before)
    clock.run(20)
    host.take()
    for _ in range(11):  # more often than the refresh
        router.configure(replace(router.settings, garp_refresh=after, garp_refresh_repeat=3), clock.now)
        clock.run(clock.now + 0.95)
    assert [action[1] for action in host.take() if action[0] == "gratuitous"] == sent


def test_a_reload_changes_a_running_preempt_delay() -> None:
    router, _host, clock = build(preempt_delay=600.0)
    while router.state is BACKUP and clock.now < 60:
        router.on_advert(50, OTHER, 1.0, clock.now)
        router.configure(replace(router.settings, preempt_delay=3.0), clock.now)
        clock.run(clock.now + 0.1)
    assert clock.now == pytest.approx(6.609, abs=0.3)


def test_adverts_of_a_better_master_keep_a_backup() -> None:
    router, host, clock = build()
    for second in range(1, 20):
        clock.run(second)
        router.on_advert(150, OTHER, 1.0, clock.now)
    assert router.state is BACKUP
    assert (router.as_backup.master, router.as_backup.master_priority) == (OTHER, 150)
    router.on_advert(0, OTHER, 1.0, clock.now)
    assert router.wake_at - clock.now == pytest.approx(0.609, abs=0.001)


def test_a_lower_priority_is_preempted_unless_forbidden_or_delayed() -> None:
    for changes, seconds in (({}, 3.609), ({"preempt": False}, 60), ({"preempt_delay": 3.0}, 6.609)):
        router, _host, clock = build(**changes)
        while router.state is BACKUP and clock.now < 60:
            router.on_advert(50, OTHER, 1.0, clock.now)
            clock.run(clock.now + 0.1)
        assert clock.now == pytest.approx(seconds, abs=0.3)


def test_a_master_meets_another() -> None:
    router, host, clock = build()
    clock.run(4)
    host.take()
    router.on_advert(50, OTHER, 1.0, 4.0)
    assert host.take() == [("advert", 100), ("gratuitous", 5), "lower"]
    router.on_advert(100, LOWER, 1.0, 4.0)  # the higher address wins
    assert router.state is MASTER
    host.take()
    router.on_advert(0, OTHER, 1.0, 4.0)
    assert host.take() == [("advert", 100)]
    router.on_advert(100, OTHER, 1.0, 4.0)
    assert host.take() == ["remove", ("V", "BACKUP", "HIGHER_PRIORITY")]  # without an advert of priority 0
    assert router.wake_at == pytest.approx(7.609, abs=0.001)


def test_a_fault_gives_up_mastership_and_all_faults_must_end() -> None:
    router, host, clock = build()
    clock.run(4)
    host.take()
    set_fault(router, "eth0", "interface eth0 down", 4.0)
    assert host.take() == [("advert", 0), "remove", ("V", "FAULT", "FAULT")]
    set_fault(router, "chk", "script chk failed", 4.0)
    set_fault(router, "eth0", None, 5.0)
    assert router.state is FAULT
    assert router.wake_at == float("inf")
    set_fault(router, "chk", None, 6.0)
    assert router.wake_at == pytest.approx(9.609, abs=0.001)


def test_a_removed_address_shortens_the_timer() -> None:
    router, host, clock = build(priority=150)
    clock.run(4)
    host.take()
    router.lose_state("IP 192.0.2.1", 4.0)
    assert host.take() == [("advert", 0), "remove", ("V", "BACKUP", "STATE_LOST")]
    assert router.wake_at == pytest.approx(4.414, abs=0.001)


def test_a_late_backup_waits_once_for_another_advert() -> None:
    router, host, clock = build()
    router.on_advert(150, OTHER, 1.0, 0.0)
    router.on_timer(10.0)
    assert router.state is BACKUP
    assert "late" in host.lines[-1]
    assert router.wake_at == pytest.approx(11.609, abs=0.001)
    router.on_timer(20.0)
    assert router.state is MASTER


def test_a_changed_priority_moves_the_timer_of_a_backup() -> None:
    router, _host, _clock = build()
    router.set_priority(254, 1.0)
    assert router.wake_at == pytest.approx(3.008, abs=0.001)


def group_of(*priorities: int) -> tuple[SyncGroup, Recorder, Clock]:
    host = Recorder()
    settings = RouterSettings(name="", family=Family.INET, virtual_router_id=1, interface="eth0", source=OWN)
    routers = tuple(
        VirtualRouter(replace(settings, name=f"V{number}", priority=priority), host)
        for number, priority in enumerate(priorities, 1)
    )
    group = SyncGroup("G", host, routers)
    group.start(0.0)
    return group, host, Clock(*routers)


def states(group: SyncGroup) -> set[RouterState]:
    return {router.state for router in group.members()}


def test_members_of_a_group_become_master_together() -> None:
    group, host, clock = group_of(100, 150)
    assert host.take()[0] == ("group G", "BACKUP")
    clock.run(3.5)
    assert states(group) == {BACKUP}  # V2 waits for V1
    clock.run(3.7)
    assert states(group) == {MASTER}
    assert host.take()[-1] == ("group G", "MASTER")
    first, second = group.members()
    first.on_advert(200, OTHER, 1.0, 4.0)
    assert states(group) == {BACKUP}
    assert ("advert", 0) not in host.take()
    first.on_advert(200, OTHER, 1.0, 7.0)
    clock.run(9.0)
    assert states(group) == {BACKUP}  # V2 alone hears nothing, but V1 has a master


def test_a_removed_member_does_not_follow_its_group() -> None:
    group, _host, clock = group_of(100, 100)
    removed, other = group.members()
    group.leave(removed)
    removed.stop()
    clock.run(4.0)
    assert (removed.state, other.state) == (RouterState.INIT, MASTER)
    set_fault(other, "x", "interface x down", 4.0)
    assert removed.state is RouterState.INIT


def test_a_fault_of_one_member_is_a_fault_of_all() -> None:
    group, host, clock = group_of(100, 100, 100)
    clock.run(4.0)
    host.take()
    set_fault(group.members()[1], "x", "interface x down", 4.0)
    assert states(group) == {FAULT}
    assert host.take().count(("advert", 0)) == 3
    set_fault(group.members()[0], "y", "script y failed", 4.0)
    set_fault(group.members()[1], "x", None, 5.0)
    assert states(group) == {FAULT}
    set_fault(group.members()[0], "y", None, 5.0)
    assert states(group) == {BACKUP}


def test_only_adverts_of_an_accepted_master_may_repeat_without_a_decision() -> None:
    router, _, _ = build()
    router.on_advert(150, OTHER, 1.0, 1.0)
    assert router.as_backup.on_repeated_advert(2.0)
    assert router.deadline == pytest.approx(5.609, abs=0.001)
    router.on_advert(90, OTHER, 1.0, 3.0)
    assert not router.as_backup.on_repeated_advert(4.0)
    assert router.deadline == pytest.approx(5.609, abs=0.001)
    router.on_advert(150, OTHER, 1.0, 5.0)
    router.set_priority(160, 5.5)
    assert not router.as_backup.on_repeated_advert(6.0)


INIT = RouterState.INIT
EVENTS = {
    "timer": lambda router: router.on_timer(min(router.deadline, 9.0)),
    "early timer": lambda router: router.on_timer(0.5),
    "priority 0": lambda router: router.on_advert(0, OTHER, 1.0, 0.5),
    "lower": lambda router: router.on_advert(99, OTHER, 1.0, 0.5),
    "equal, lower address": lambda router: router.on_advert(100, LOWER, 1.0, 0.5),
    "equal, our address": lambda router: router.on_advert(100, OWN, 1.0, 0.5),
    "equal, higher address": lambda router: router.on_advert(100, OTHER, 1.0, 0.5),
    "higher": lambda router: router.on_advert(101, LOWER, 1.0, 0.5),
    "fault": lambda router: set_fault(router, "y", "y failed", 0.5),
    "end of fault": lambda router: set_fault(router, "x", None, 0.5),
    "address lost": lambda router: router.lose_state("IP", 0.5),
    "reload": lambda router: router.configure(router.settings, 0.5),
    "stop": lambda router: router.stop(),
}
# The state, the time of the timer, and adverts and changes of addresses. All other pairs change nothing.
RESULTS = {
    (BACKUP, "timer"): (MASTER, 4.609, [("advert", 100), "add"]),
    (BACKUP, "priority 0"): (BACKUP, 1.109, []),
    (BACKUP, "equal, lower address"): (BACKUP, 4.109, []),
    (BACKUP, "equal, our address"): (BACKUP, 4.109, []),
    (BACKUP, "equal, higher address"): (BACKUP, 4.109, []),
    (BACKUP, "higher"): (BACKUP, 4.109, []),
    (BACKUP, "fault"): (FAULT, NEVER, []),
    (BACKUP, "stop"): (INIT, NEVER, []),
    (MASTER, "timer"): (MASTER, 2.0, [("advert", 100)]),
    (MASTER, "priority 0"): (MASTER, 1.5, [("advert", 100)]),
    (MASTER, "lower"): (MASTER, 1.5, [("advert", 100)]),
    (MASTER, "equal, lower address"): (MASTER, 1.5, [("advert", 100)]),
    (MASTER, "equal, higher address"): (BACKUP, 4.109, ["remove"]),
    (MASTER, "higher"): (BACKUP, 4.109, ["remove"]),
    (MASTER, "fault"): (FAULT, NEVER, [("advert", 0), "remove"]),
    (MASTER, "address lost"): (BACKUP, 1.109, [("advert", 0), "remove"]),
    (MASTER, "reload"): (MASTER, 0.5, []),
    (MASTER, "stop"): (INIT, NEVER, [("advert", 0), "remove"]),
    (FAULT, "end of fault"): (BACKUP, 4.109, []),
    (FAULT, "stop"): (INIT, NEVER, []),
}


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("state", RouterState, ids=lambda state: state.name)
def test_each_event_in_each_state(state, event):
    router, host, _ = build()
    if state is INIT:
        router.stop()
    elif state is MASTER:
        router.become_master(0.0, Reason.NO_ADVERTS, "")
    elif state is FAULT:
        set_fault(router, "x", "x failed", 0.0)
    host.take()
    expected = RESULTS.get((state, event), (state, round(router.deadline, 3), []))
    EVENTS[event](router)
    actions = [action for action in host.take() if action in ("add", "remove") or action[0] == "advert"]
    assert (router.state, round(router.deadline, 3), actions) == expected


def test_no_member_is_a_backup_for_a_moment_while_its_group_has_a_fault():
    group, host, _ = group_of(100, 100)
    for router in group.members():
        set_fault(router, "x", "x failed", 1.0)
    host.take()
    set_fault(group.members()[0], "x", None, 2.0)
    assert host.take() == []


@pytest.mark.parametrize("failed", range(3))
def test_a_group_that_starts_with_a_fault_recovers(failed):
    group, host, clock = group_of(100, 100, 100)
    for router in group.members():
        router.stop()
    set_fault(group.members()[failed], "x", "x failed", 0.0)
    host.take()
    group.start(0.0)
    assert [action[1] for action in host.take()] == ["FAULT"] * 4
    set_fault(group.members()[failed], "x", None, 0.0)
    clock.run(4.0)
    assert states(group) == {MASTER}


def test_a_new_member_joins_its_masters():
    group, host, clock = group_of(100, 100)
    clock.run(4.0)
    new = VirtualRouter(replace(group.members()[0].settings, name="new"), host)
    group = SyncGroup("G", host, (*group.members(), new))
    group.settle(4.0)
    new.start(4.0)
    assert states(group) == {MASTER}
    assert "remove" not in host.take()


@pytest.mark.parametrize(
    ("other", "pause", "state", "repeats_arp"),
    [
        (None, 2.0, MASTER, False),
        (None, 4.0, MASTER, True),
        (50, 3.5, MASTER, True),
        (50, 4.0, BACKUP, False),
    ],
)
def test_a_master_after_a_pause(other, pause, state, repeats_arp):
    router, host, _ = build(yields_after_pause_to=other)
    router.become_master(0.0, Reason.NO_ADVERTS, "")
    host.take()
    router.on_timer(pause)
    assert (router.state, ("gratuitous", 5) in host.take()) == (state, repeats_arp)


@pytest.mark.parametrize(("weight", "value", "priority"), [(-254, 0, 1), (-100, 0, 1), (254, 1, 254)])
def test_a_tracked_priority_is_never_one_with_a_meaning_of_its_own(weight, value, priority):
    router, _, _ = build(trackers=(Tracked("script", "s", weight),))
    assert effect_of(router.settings, {("script", "s"): value}).priority == priority


def test_a_master_takes_a_claimed_address_back_ever_later():
    router, host, clock = build()
    clock.run(20.0)
    delays = []
    for _ in range(6):
        for _ in range(5):
            router.as_master.on_claim(OWN, "02:00:00:00:00:09", clock.now)
        delays.append(router.as_master.gratuitous_at - clock.now)
        host.take()
        clock.run(router.as_master.gratuitous_at)
        assert host.take().count(("gratuitous", 5)) == 1
    assert delays == [1, 2, 4, 8, 16, 16]


def test_a_claim_of_a_better_master_is_not_answered():
    router, host, clock = build()
    clock.run(20.0)
    router.as_master.on_claim(OWN, "02:00:00:00:00:09", clock.now)
    router.on_advert(200, OTHER, 1.0, clock.now)
    host.take()
    clock.run(22.0)
    assert host.take() == []


@pytest.mark.parametrize(
    ("weight", "reverse", "if_good", "if_bad"),
    [(10, False, 10, 0), (-10, False, 0, -10), (10, True, -10, 0), (-10, True, 0, 10)],
)
def test_the_sign_of_a_weight_says_when_it_counts_and_reverse_negates_it(weight, reverse, if_good, if_bad):
    router, _, _ = build(trackers=(Tracked("script", "s", weight, reverse),))
    priorities = [effect_of(router.settings, {("script", "s"): value}).priority for value in (1, 0)]
    assert priorities == [router.settings.priority + amount for amount in (if_good, if_bad)]


@pytest.mark.parametrize(("value", "reverse"), [(1000, False), (-1000, True)])
def test_a_tracked_file_adds_at_most_253(value, reverse):
    router, _, _ = build(trackers=(Tracked("file", "f", 1, reverse), Tracked("script", "s", -200)))
    effect = effect_of(router.settings, {("file", "f"): value, ("script", "s"): 0})
    assert effect.priority == router.settings.priority + 253 - 200
