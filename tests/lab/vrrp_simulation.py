"""Two or three nodes with the speaker and the writer of the daemon, under seeded random events.

    PYTHONPATH=tests python -m lab.vrrp_simulation EVENTS [FIRST-SEED]

An event is a fault, a repair, a reload, a pause, a restart and so on; packets and timers do not count. After
each burst of events the nodes settle, with the faults that they have then, and `check` looks at them.
"""

from __future__ import annotations

import json
import sys
from collections import deque
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_address
from random import Random
from unittest.mock import patch

from keepalive_py.config.blocks.vrrp.interface_lines import VirtualMac
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.config.blocks.vrrp.sync_group import SyncGroup
from keepalive_py.config.blocks.vrrp.tracking import TrackedName
from keepalive_py.config.model import Config
from keepalive_py.kernel.codecs.rtnetlink import IFF_RUNNING, IFF_UP, AddressEntry
from keepalive_py.kernel.interface_table import address_key_of
from keepalive_py.system import log
from keepalive_py.testing.machine import Machine, parts_of
from keepalive_py.vrrp.actions import InterfaceSettings
from keepalive_py.vrrp.adverts.exchange import Accepted
from keepalive_py.vrrp.interface.host_interfaces import HostInterfaces
from keepalive_py.vrrp.interface.wanted import Claims
from keepalive_py.vrrp.messages import Configure
from keepalive_py.vrrp.routers.speaker import Speaker
from keepalive_py.vrrp.settings import build_settings
from lab.vrrp_host import instance
from lab.vrrp_model import Clock, Loop, ModelKernel

EVENTS_PER_SEED = 500
GAPS = (0.0, 0.0, 0.0, 0.001, 0.01, 0.03, 0.1, 0.4, 0.4, 3.5)  # s between events; an advert interval is 1 s
BURSTS = (1, 1, 2, 3, 5, 10, 40)  # events; in a long burst later ones can hide the fault of an earlier one
SETTLE_TIME = 16.0  # s
NETS = (0, 1)  # eth0 and eth1
SCRIPTS = ("hard", "soft")


class Violation(Exception):
    """The nodes have settled in a wrong state."""


def random_instance(random, number):
    """Most choices are the usual one, so that a reload changes a few things."""

    def rarely():
        return random.random() < 0.2

    net, host = (number + rarely()) % 2, 100 + 10 * rarely() + number
    addresses = [f"10.{net}.0.{host}/24", *[f"10.7.0.{host}/24 dev eth{1 - net}"] * rarely()]
    made = instance(
        *addresses,
        name=f"{'W' if rarely() else 'V'}{number}",
        virtual_router_id=number + 10 * (rarely() and rarely()),
        routes=[f"10.8.{host}.0/24 via 10.{net}.0.254 dev eth{net}"] * (not rarely())
        + [f"10.9.{host}.0/24 dev eth{1 - net}"] * rarely(),
        rules=[f"to 10.6.{host}.0/24 table 7 priority {host}"] * rarely(),
        virtual_mac=VirtualMac(interface=f"mac{number}" if rarely() else None) if rarely() else None,
        accept=not rarely(),
        nopreempt=rarely(),
        timer_expired_backup=254 if rarely() else None,
        track_script=tuple(TrackedName(name) for name in SCRIPTS if rarely()),
    )
    return replace(made, interface=f"eth{net}")


def random_settings(random, count):
    """Return the settings of each node for one configuration."""
    instances = [
        random_instance(random, number) for number in random.sample((1, 2, 3), random.choice((2, 3, 3)))
    ]
    members = tuple(each.name for each in instances if random.random() < 0.8) * (random.random() < 0.7)
    config = Config(
        vrrp_groups={"G": SyncGroup(name="G", members=members)},
        vrrp_scripts={"hard": TrackScript(name="hard"), "soft": TrackScript(name="soft", weight=-60)},
        static_routes=instance(routes=["10.5.0.0/24 dev eth1"]).virtual_routes * (random.random() < 0.2),
    )
    return [
        build_settings(
            replace(
                config, vrrp_instances={each.name: replace(each, priority=priority) for each in instances}
            )
        )
        for priority in random.choices((100, 150, 200), k=count)
    ]


class Wire:
    """Stands for the sockets of a process."""

    def __init__(self, node):
        self.node = node

    def open(self, endpoint):
        return ""

    def sender(self, endpoint):
        return endpoint

    def send(self, endpoint, writer, priority, sequence):
        world, net = self.node.world, self.node.net_of(endpoint.index)
        for other in world.nodes if net is not None else ():
            if other is not self.node and other.speaker and world.random.random() >= world.loss:
                advert = net, writer.settings.virtual_router_id, priority, writer.source
                other.loop.call_later(0.0005, other.receive, *advert)
        return []

    def keep(self, *arguments, **options):
        """There is nothing to close, to pace or to read."""

    set_pace = read_all = keep


class Node:
    """`speaker` is None while no process runs. `values` and `is_drained` are those of the main process."""

    def __init__(self, world, number):
        self.world, self.number = world, number
        self.machine = Machine()
        self.cables = {}  # index of the link, by network
        self.settings = world.configurations[0][number]
        self.values = {("script", name): 1 for name in SCRIPTS}
        self.is_drained = False
        self.speaker, self.loop = None, Loop(world.clock)
        self.repair()

    def own(self, net):
        return AddressEntry(ip_address(bytes((10, net, 0, self.number + 1))), 24, self.cables[net])

    def net_of(self, index):
        link = self.machine.links.get(index)
        if link is None or not link.flags & IFF_RUNNING:
            return None
        return int((link.base or index) == self.cables[1])

    def receive(self, net, router_id, priority, source):
        adverts = self.speaker.adverts if self.speaker else None
        for endpoint, ports in adverts._by_endpoint.items() if adverts else ():
            if router_id in ports and self.net_of(endpoint.index) == net:
                port = ports[router_id][0]
                advert = Accepted(port, priority, source, 1.0)
                adverts._on_repeated(
                    port.last_advert if advert == port.last_advert else advert, self.loop.time()
                )

    def states(self):
        return (
            {name: port.router.state.name for name, port in self.speaker.ports.items()}
            if self.speaker
            else {}
        )

    def masters(self):
        return tuple(name for name, state in self.states().items() if state == "MASTER")

    def _yielding(self):
        return {router.name: "drained" for router in self.settings.routers if self.is_drained}

    def _tell(self, method, argument):
        if self.speaker:
            self.loop.call_later(0.0, self._handle, method, argument)

    def _handle(self, method, argument):
        if self.speaker:
            self.loop.enter(getattr(self.speaker, method), argument)

    def _pick(self, items):
        return self.world.random.sample(sorted(items), min(len(items), 1))

    def _some_cable(self):
        return self._pick([index for index in self.cables.values() if index in self.machine.links])

    def _some_address(self):
        each = self.world.random.choice(self.settings.interfaces.instances)
        return each, each.virtual_addresses[0].address

    # ------------------------------------------------------------ events of processes

    def start(self, masters=(), saved=None):
        self.kill()
        loop = self.loop = Loop(self.world.clock)
        kernel = ModelKernel(self.machine, loop, self.world.random)
        interfaces = loop.enter(HostInterfaces, lambda event: speaker.on_interface_event(event), kernel)
        speaker = self.speaker = loop.enter(Speaker, interfaces, lambda message: None)
        speaker.adverts._transport = Wire(self)
        if saved:
            interfaces.resume(saved["host"])
        known = self.values if masters or saved else {}
        loop.enter(
            speaker.configure, Configure(self.settings, masters, "", self._yielding(), (), known), saved
        )
        loop.call_later(
            self.world.random.choice(GAPS[:-1]), lambda: self._tell("on_values", list(self.values.items()))
        )

    def kill(self):
        self.speaker, self.loop.is_dead = None, True

    def crash(self):
        self.start(self.masters())

    def upgrade(self):
        if self.speaker:
            saved = json.dumps({**self.speaker.export(), "host": self.speaker.interfaces.export()})
            self.start(saved=json.loads(saved))

    def stop(self):
        if self.speaker:
            speaker, self.speaker = self.speaker, None
            speaker.stop()
            speaker.interfaces.configure(InterfaceSettings())

    def reload(self, configuration=None):
        self.settings = (configuration or self.world.random.choice(self.world.configurations))[self.number]
        self._tell("configure", Configure(self.settings, yielding=self._yielding(), values=dict(self.values)))

    def reload_all(self):
        self.world.current = self.world.random.choice(self.world.configurations)
        for node in self.world.nodes:
            node.reload(self.world.current)

    def reload_at_takeover(self):
        for other in self.world.nodes:
            if other is not self and other.masters():
                other.stop()
        self.world.clock.run(0.01)
        routers = [port.router for port in self.speaker.ports.values()] if self.speaker else []
        if due := [router.deadline for router in routers if router.state.name == "BACKUP"]:
            self.world.clock.run(max(min(due) - self.loop.time() - 0.0005, 0.0))
        self.reload_all()

    def pause(self):
        self.loop.held = self.loop.held or []

    def resume(self):
        self.loop.resume()
        if not self.speaker:
            self.start()

    def flip_script(self):
        self.values["script", self.world.random.choice(SCRIPTS)] ^= 1
        self._tell("on_values", list(self.values.items()))

    def drain(self):
        self.is_drained = not self.is_drained
        self._tell("yield_mastership", self._yielding())

    def silence_main(self):
        self._tell("distrust_values", self.world.random.random() < 0.5)

    def lose_packets(self):
        self.world.loss = self.world.random.choice((0.0, 0.3, 0.7, 1.0))

    # ------------------------------------------------------------ events of the host

    def unplug(self):
        for index in self._some_cable():
            self.machine.unplugged.add(index)
            self.machine.set_link(index)

    def set_down(self):
        for index in self._pick(self.machine.links):
            self.machine.set_link(index, flags=0)

    def flap(self):
        for index in self._some_cable():
            self.machine.set_link(index, flags=0)
            self.machine.set_link(index, flags=IFF_UP)

    def delete_link(self):
        for index in self._pick(self.machine.links):
            self.machine.delete_link(index)

    def rename(self):
        for index in self._some_cable():
            self.machine.set_link(index, name=f"lan{index}")

    def change_mac(self):
        for index in self._some_cable():
            self.machine.set_link(index, hardware_address=self.world.random.randbytes(6))

    def delete_address(self):
        for place in self._pick(self.machine.addresses):
            self.machine.delete_address(place)

    def delete_route(self):
        for route in self._pick(self.machine.routes):
            self.machine.delete_route(route)

    def refuse_address(self):
        packed = self._some_address()[1].packed
        self.machine.refused.add(packed)
        for place in [place for place in self.machine.addresses if place[1] == packed]:
            self.machine.delete_address(place)

    def add_address_by_hand(self):
        each, virtual = self._some_address()
        if self.speaker and each.virtual_mac is None and (link := self.machine.link(each.interface)):
            self.machine.add_address(AddressEntry(virtual, 24, link.ifindex))

    def repair(self):
        machine = self.machine
        machine.unplugged.clear()
        machine.refused.clear()
        for net in NETS:
            if self.cables.get(net) not in machine.links:
                machine.add_link(f"eth{net}", bytes((2, 0, 0, 0, net, self.number)))
                self.cables[net] = machine.link(f"eth{net}").ifindex
            machine.set_link(self.cables[net], name=f"eth{net}", flags=IFF_UP)
            machine.add_address(self.own(net))
        if self.is_drained:
            self.drain()

    # ------------------------------------------------------------ what is true, without the code under test

    def is_fit(self, each):
        names = {item.interface or each.interface for item in (*each.virtual_addresses, *each.virtual_routes)}
        return (
            self.speaker is not None
            and not self.is_drained
            and all((link := self.machine.link(name)) and link.flags & IFF_RUNNING for name in names)
            and address_key_of(self.own(int(each.interface[-1]))) in self.machine.addresses
            and (TrackedName("hard") not in each.track_script or self.values["script", "hard"])
        )

    def can_add(self, each):
        return self.machine.refused.isdisjoint(value.address.packed for value in each.virtual_addresses)

    def can_add_some(self, each):
        return any(value.address.packed not in self.machine.refused for value in each.virtual_addresses)

    def fresh_machine(self):
        """Return what a first start with the same masters makes of the same links and own addresses."""
        machine, loop = Machine(), Loop(Clock())
        machine._indexes = self.machine._indexes
        machine.refused = set(self.machine.refused)
        machine.links = {index: link for index, link in self.machine.links.items() if not link.base}
        machine.addresses = {
            address_key_of(own): own
            for own in map(self.own, NETS)
            if address_key_of(own) in self.machine.addresses
        }
        if self.speaker:
            interfaces = loop.enter(HostInterfaces, lambda event: None, ModelKernel(machine, loop, Random(0)))
            interfaces.configure(self.settings.interfaces, self.masters())
            with closing(loop.clock):
                loop.clock.run(2.0)
        return machine


EVENTS = (
    "start", "kill", "crash", "upgrade", "stop", "reload", "reload_all", "reload_at_takeover", "pause",
    "flip_script", "drain", "silence_main", "lose_packets", "unplug", "set_down", "flap", "delete_link",
    "rename", "change_mac", "delete_address", "delete_route", "refuse_address",
    *["resume"] * 3, *["repair"] * 6,
)  # fmt: skip


def describe(machine):
    """Return the state with names of links: those that were made again have another index."""
    names = {0: "", **{index: link.name for index, link in machine.links.items()}}
    return {
        *(
            ("link", link.name, names[link.base], link.flags, link.hardware_address)
            for link in machine.links.values()
        ),
        *(("address", names[entry.ifindex], entry.address) for entry in machine.addresses.values()),
        *(("route", parts_of(route)[0], names[parts_of(route)[1]]) for route in machine.routes),
        *(
            ("dropped", names.get(place[0]), place[1])
            for table in machine.filters.values()
            for place in table.dropped
        ),
        *(("IGMP", *map(names.get, pair)) for table in machine.filters.values() for pair in table.vmacs),
        *machine.sysctls.items(),
    }


class World:
    def __init__(self, seed):
        self.seed, self.random, self.clock, self.loss = seed, Random(seed), Clock(), 0.0
        self.history = deque(maxlen=40)
        self.checks = 0
        count = 2 + seed % 2
        self.configurations = [random_settings(self.random, count) for _ in range(5)]
        self.current = self.configurations[0]
        self.nodes = [Node(self, number) for number in range(count)]
        for node in self.nodes:
            node.start()

    def play(self, events):
        while events:
            burst = min(self.random.choice(BURSTS), events)
            events -= burst
            for _ in range(burst):
                node, event = self.random.choice(self.nodes), self.random.choice(EVENTS)
                self.history.append(f"{self.clock.now:.3f} node {node.number} {event}")
                getattr(node, event)()
                self.clock.run(self.random.choice(GAPS))
            self.settle()
            self.check()

    def settle(self):
        """End what no protocol can make up for: lost packets, pauses, crashes and different files."""
        self.history.append(f"{self.clock.now:.3f} settling")
        self.loss = 0.0
        for node in self.nodes:
            node.loop.resume()
            if node.settings is not self.current[node.number]:
                node.reload(self.current)
            if node.loop.is_dead:
                node.start()
        self.clock.run(1.0)
        self.random.choice(self.nodes).add_address_by_hand()
        self.clock.run(SETTLE_TIME)

    def require(self, holds, text):
        if not holds:
            states = [node.states() for node in self.nodes]
            raise Violation("\n".join((f"seed {self.seed}: {text}; {states}", *self.history)))

    def check(self):
        self.checks += 1
        settings = self.current[0]
        grouped = {name for group in settings.groups for name in group.members}
        instances = settings.interfaces.instances
        for each in instances:
            self._check_instance(
                each, [other for other in instances if other is each or {each.name, other.name} <= grouped]
            )
        for node in self.nodes:
            machine = node.machine
            difference = describe(machine) ^ describe(node.fresh_machine())
            self.require(not difference, f"node {node.number} differs from a fresh start by {difference}")
            self.require(
                node.speaker or machine.claims == Claims(), f"node {node.number} claims after its stop"
            )
            for place, entry in machine.addresses.items():
                link = machine.links[place[0]]
                if entry.proto and link.flags & IFF_RUNNING:
                    self.require(machine.announced.get(place) == link.hardware_address, f"no ARP for {entry}")

    def _check_instance(self, each, group):
        fit = []
        able = []  # these can add at least one address of each instance
        for node in (node for node in self.nodes if node.speaker):
            states = {node.states()[member.name] for member in group}
            self.require(len(states) == 1, f"the group of node {node.number} is split")
            if not all(map(node.is_fit, group)):
                self.require(states == {"FAULT"}, f"{each.name} of node {node.number} lacks its fault")
            elif all(map(node.can_add_some, group)):
                self.require(
                    states <= {"MASTER", "BACKUP"}, f"{each.name} of node {node.number} is out for no reason"
                )
                able.append(node)
                if all(map(node.can_add, group)):
                    fit.append(node)
        masters = [node for node in self.nodes if each.name in node.masters()]
        self.require(len(masters) == min(len(able), 1), f"{each.name} has {len(masters)} masters")
        self.require(
            not fit or masters[0] in fit, f"the master of {each.name} lacks an address for no reason"
        )
        for value in each.virtual_addresses:
            holders = [
                node
                for node in self.nodes
                for place in node.machine.addresses
                if place[1] == value.address.packed
            ]
            expected = [node for node in masters if value.address.packed not in node.machine.refused]
            self.require(holders == expected, f"{value.address} is not on the master alone")
        for item in (*each.virtual_routes, *each.virtual_rules):
            text = str(item.destination.ip)
            holders = [
                node for node in self.nodes for route in node.machine.routes if parts_of(route)[0] == text
            ]
            self.require(holders == masters, f"`{item.text}` is not on the master alone")


class Silence:
    def __getattr__(self, level):
        return lambda *arguments, **fields: None


def simulate(events, first_seed=0):
    """Return how often the nodes were checked, and the number of packets and timers. Raises Violation."""

    def fail(where, error):
        raise error

    checks = steps = 0
    quiet = Silence()
    with patch.multiple(log, logger=quiet, info=quiet.info, warning=quiet.warning, internal_error=fail):
        for seed, done in enumerate(range(0, events, EVENTS_PER_SEED), first_seed):
            world = World(seed)
            with closing(world.clock):
                world.play(min(EVENTS_PER_SEED, events - done))
            checks, steps = checks + world.checks, steps + world.clock.steps
    return checks, steps


if __name__ == "__main__":
    counts = simulate(*map(int, sys.argv[1:]))
    print(f"{sys.argv[1]} events, {counts[0]} settled states, {counts[1]} packets and timers: no violation")
