"""The real detector, on a model of the kernel's counters and of a bad network.

KEEPALIVE_HISTORIES sets the number of seeded histories. tests/namespaces/test_dying_servers.py has some with
real packets."""

import asyncio
import math
import os
import random
from collections import Counter, defaultdict
from ipaddress import ip_address

import pytest

from keepalive_py.config.model import Config, Forwarding, RealServer, VirtualServer
from keepalive_py.health.events import ServerEjected
from keepalive_py.health.lifecycle import start
from keepalive_py.health.verdict import PASSED, Failed, Reason
from keepalive_py.net import Endpoint, Protocol
from keepalive_py.observer import rules
from keepalive_py.observer.kernel_source import POLL_INTERVAL
from keepalive_py.observer.source import Counts
from keepalive_py.observer.targets import Members, Target, names_of
from keepalive_py.observer.watch import Pools, Watch

VIP = Endpoint(ip_address("192.0.2.1"), 80)
# Servers drop a forged source and refuse a denied one. A mute client never answers.
ILL_BEHAVED = ("forged", "denied", "mute")


class Network:
    """A source of the detector. Each server has a link with its own loss and round trip time."""

    def __init__(self, seed):
        chance = self.chance = random.Random(seed)
        self.loop = asyncio.get_running_loop()
        method = chance.choice((Forwarding.NAT, Forwarding.DR))
        ends = [Endpoint(ip_address("10.0.0.1") + number, 80) for number in range(chance.randint(2, 5))]
        vs = VirtualServer(
            endpoint=VIP, protocol=Protocol.TCP, scheduler=chance.choice(("rr", "sh")), observe_clients=True,
            real_servers=tuple(RealServer(endpoint=each, forwarding=method) for each in ends),
        )  # fmt: skip
        (self.service,), _ = start(Config(virtual_servers=(vs,)), 0.0)
        virtual = VIP.address.packed * (method is Forwarding.DR)
        names = [name for rs in vs.real_servers for name in names_of(self.service, rs)]
        self.targets = [Target(mode, name[:4] + virtual + name[4:]) for mode, name in names]
        self.loss = {each: chance.choice((0, 0, 0.01, 0.05, 0.2)) for each in self.targets}
        self.delay = {each: chance.choice((0.001, 0.001, 0.03, 0.08, 0.3, 0.8)) for each in self.targets}
        self.cut_until = dict.fromkeys(self.targets, 0.0)
        self.counted, self.asked_at, self.completed_at = defaultdict(Counter), {}, {}
        self.answered, self.crashed, self.turn, self.events = set(), set(), 0, []

    def round_trip(self, target):
        """Return its time, or None if a packet is lost."""
        is_lost = min(self.chance.random(), self.chance.random()) < self.loss[target]
        if is_lost or self.loop.time() < self.cut_until[target]:
            return None
        return self.delay[target] * self.chance.uniform(0.8, 1.2)

    def send_syn(self, client, target, tries):
        self.counted[target].update(begun=1, known=client in self.answered and target.mode.sees_answers)
        self.asked_at[target] = self.loop.time()
        delay = self.round_trip(target)
        if delay is None and tries < 3 and client not in ILL_BEHAVED:
            self.loop.call_later(1, self.send_syn, client, target, tries + 1)
        if delay is None or client in ("forged", "denied") or target in self.crashed:
            return
        if target.mode.sees_answers:
            self.loop.call_later(delay, self.complete, client, target)
        elif client != "mute":
            self.loop.call_later(delay + self.chance.choice((0.01, 0.1, 0.6)), self.complete, client, target)

    def complete(self, client, target):
        self.counted[target]["completed"] += 1
        self.completed_at[target] = self.loop.time()
        self.asked_at.pop(target, None)
        self.answered.add(client)

    async def visit(self, clients, rate):
        while True:
            await asyncio.sleep(self.chance.expovariate(rate))
            client, self.turn = self.chance.choice(clients), self.turn + 1
            place = self.turn if self.service.vs.scheduler == "rr" else clients.index(client)
            self.send_syn(client, self.targets[place % len(self.targets)], 0)

    async def cut_off(self):
        """The node loses all servers. After a long time they return one by one, as ARP finds them."""
        await asyncio.sleep(self.chance.uniform(1, 40))
        lasts = self.chance.choice((0.2, 0.5, 1, 5))
        for target in self.targets:
            self.cut_until[target] = self.loop.time() + lasts + self.chance.random() * (lasts > 3)

    async def waiting(self):
        await asyncio.sleep(POLL_INTERVAL)
        ages = {target: self.loop.time() - at for target, at in self.asked_at.items()}
        return {target: age for target, age in ages.items() if age < rules.WAIT_TIME}

    def refusing(self):
        return []

    async def local_waits(self, _usual_wait):
        return []

    def counts(self, target):
        return Counts(
            **self.counted[target], idle=self.loop.time() - self.completed_at.get(target, -math.inf)
        )

    async def connect(self, target, rs):
        if (delay := self.round_trip(target)) is None:
            await asyncio.sleep(1)
            return await self.connect(target, rs)
        await asyncio.sleep(delay)
        return Failed(Reason.REFUSED) if target in self.crashed else PASSED

    async def play(self, clock):
        """Return the servers that are ejected within 20 s."""
        watch = Watch(self, Pools(list, lambda _, events: self.events.extend(events), None), lambda: None)
        watch.configure(Members([self.service]), sees_all_answers=True)

        async def poll():
            while True:
                await watch.poll()

        chance = self.chance
        work = [poll(), self.cut_off(), self.visit(range(chance.choice((1, 50))), chance.choice((1, 5, 50)))]
        work += [self.visit([kind], chance.choice((2, 50))) for kind in ILL_BEHAVED if chance.random() < 0.4]
        tasks = [asyncio.create_task(each) for each in work]
        await clock.advance(20)
        assert not tasks[0].done()
        for task in tasks:
            task.cancel()
        await watch.close()
        return [str(each.rs.endpoint) for each in self.events if isinstance(each, ServerEjected)]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(int(os.environ.get("KEEPALIVE_HISTORIES", 20))))
async def test_healthy_servers_are_never_ejected(virtual_clock, seed):
    network = Network(seed)
    assert await network.play(virtual_clock) == [], (network.loss, network.delay, network.cut_until)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", [31, 90, 109])
async def test_a_slow_answer_from_before_a_fault_of_the_node_is_no_witness(virtual_clock, seed):
    assert await Network(seed).play(virtual_clock) == []


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
async def test_in_the_same_histories_a_crashed_server_is_ejected(virtual_clock, seed):
    network = Network(seed)
    network.crashed.add(network.targets[0])
    assert await network.play(virtual_clock) == ["10.0.0.1:80"]
