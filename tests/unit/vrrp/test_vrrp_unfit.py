"""Nodes that cannot forward come after all others, keep their order, and never leave the address unserved."""

from ipaddress import IPv4Address
from random import Random

import pytest

from keepalive_py.net import Family
from keepalive_py.vrrp.protocol.groups import SyncGroup
from keepalive_py.vrrp.protocol.router import VirtualRouter
from keepalive_py.vrrp.protocol.settings import RouterSettings
from keepalive_py.vrrp.protocol.states import RouterState

DELAY = 0.0002  # s on the wire


class Lan:
    """`nodes` has the routers of each node: one for each interval, in a sync group if there are several."""

    def __init__(self, priorities, unfit, intervals=(1.0,), **settings):
        self.now, self.packets, self.changes, self.nodes = 0.0, [], 0, []
        for number, priority in enumerate(priorities):
            routers = tuple(
                VirtualRouter(
                    RouterSettings(
                        name=f"r{index}", family=Family.INET, virtual_router_id=index, interface="eth0",
                        priority=priority, source=IPv4Address(f"10.0.0.{number + 1}"),
                        advert_interval=interval, starts_as_owner=priority == 255, **settings,
                    ),
                    self,
                )
                for index, interval in enumerate(intervals)
            )  # fmt: skip
            self.nodes.append(routers)
            self.set_unfit(number, number in unfit)
        for routers in self.nodes:
            (SyncGroup("g", self, routers) if len(routers) > 1 else routers[0]).start(0.0)

    def send_advert(self, router, priority):
        self.packets.append((self.now + DELAY, router, priority))

    def on_state(self, router, reason, detail):
        self.changes += 1

    def __getattr__(self, name):
        return lambda *arguments, **options: None

    def set_unfit(self, number, is_unfit):
        for router in self.nodes[number]:
            router.set_unfit(is_unfit, self.now)

    def masters(self):
        return [number for number, (first, *_) in enumerate(self.nodes) if first.state is RouterState.MASTER]

    def run(self, seconds, *, needs_master=True):
        end, routers = self.now + seconds, [router for node in self.nodes for router in node]
        while True:
            due = min(routers, key=lambda each: each.wake_at)
            arrival = self.packets[0][0] if self.packets else end + 1
            self.now = max(self.now, min(due.wake_at, arrival, end))
            if self.now == end:
                return self.masters()
            if arrival > due.wake_at:
                due.on_timer(self.now)
            else:
                _, sender, priority = self.packets.pop(0)
                for other in routers:
                    if other is not sender and other.settings.name == sender.settings.name:
                        other.on_advert(priority, sender.source, sender.settings.advert_interval, self.now)
            assert self.masters() or not needs_master


def settled(*arguments, **options):
    lan = Lan(*arguments, **options)
    lan.run(20, needs_master=False)
    return lan


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("priorities", [(150, 100), (101, 100), (254, 1), (255, 254), (2, 1)])
@pytest.mark.parametrize("phase", [0.1, 1.1, 2.1])
def test_a_fit_partner_takes_over_whatever_its_priority(version, priorities, phase):
    lan = settled(priorities, {0, 1}, version=version)
    assert lan.run(phase) == [0]
    lan.set_unfit(1, False)
    assert lan.run(4) == [1]
    changes = lan.changes
    assert (lan.run(60), lan.changes) == ([1], changes)
    lan.set_unfit(0, False)
    assert lan.run(5) == [0]
    lan.set_unfit(0, True)
    assert lan.run(1.01) == [1]


@pytest.mark.parametrize("settings", [{"preempt": False}, {"preempt_delay": 600.0}])
def test_only_a_fit_partner_passes_nopreempt(settings):
    lan = settled((150, 100), {0, 1}, **settings)
    lan.nodes[1][0].set_priority(200, lan.now)
    assert lan.run(30) == [0]
    lan.set_unfit(1, False)
    assert lan.run(4) == [1]


def test_an_unfit_backup_takes_over_from_a_master_that_stops():
    lan = settled((150, 100), {1})
    lan.nodes[0][0].stop()
    assert lan.run(3, needs_master=False) == [1]


def test_an_unfit_owner_does_not_take_the_address_at_its_start():
    assert Lan((255, 100), {0}).masters() == []


@pytest.mark.parametrize("seed", range(40))
def test_the_master_is_the_best_of_the_fit_or_else_the_best_of_all(seed):
    random = Random(seed)
    version = random.choice((2, 3))
    intervals = random.choice(((1.0,), (1.0, 1.0), (1.0, 2.0), (0.2,) if version == 3 else (3.0,)))
    priorities, unfit = random.sample(range(1, 255), random.choice((1, 2, 3))), set()
    lan = settled(priorities, unfit, intervals, version=version)
    for _ in range(12):
        number = random.randrange(len(priorities))
        if random.random() < 0.6:
            unfit ^= {number}
            lan.set_unfit(number, number in unfit)
        else:  # a tracker
            priorities[number] = random.choice([each for each in range(1, 255) if each not in priorities])
            for router in lan.nodes[number]:
                router.set_priority(priorities[number], lan.now)
        best = max(range(len(priorities)), key=lambda each: (each not in unfit, priorities[each]))
        assert lan.run(30 + random.random()) == [best]
        changes = lan.changes
        assert (lan.run(20), lan.changes) == ([best], changes)


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("intervals", [(1.0,), (1.0, 2.0)])
@pytest.mark.parametrize("priorities", [(100, 150), (150, 100), (1, 254), (100, 255), (255, 1)])
def test_a_master_that_is_to_be_drained_hands_over_only_to_a_fit_partner(version, intervals, priorities):
    lan = settled(priorities, {1}, intervals, version=version)
    changes = lan.changes
    for router in lan.nodes[0]:
        router.set_unfit(False, lan.now, is_leaving=True)
    assert (lan.run(30.1), lan.changes) == ([0], changes)
    lan.set_unfit(1, False)
    assert lan.run(8) == [1]
