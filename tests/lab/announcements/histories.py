"""Seeded histories, and the routes that the manual promises after each of their steps."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from lab.announcements.clients import SENDERS
from lab.announcements.fabric_files import SWITCHES, Fabric
from lab.announcements.routers import ROUTERS
from lab.announcements.site import BYSTANDER_PORT, NEW_PORT, PORTS, Setup

STEPS = 6  # and then the repair of all faults
MAX_NETWORK_FAULTS = 2  # a third withdrawal would begin damping, which has tests of its own
NETWORK_FAULTS = ("silence", "lose_default", "lose_forwarding")
WITHDRAWN, LAST_RESORT, ANNOUNCED = range(3)


@dataclass(frozen=True)
class World:
    """`dead` has the pairs of a node and a port whose servers refuse that node, and `silent` those of a node
    and a switch whose uplink passes nothing. The other sets have nodes; those in `cut_off` reach no server.
    `ports` are those of the address. `is_new_port_waiting`: the last of them has never worked."""

    dead: frozenset = frozenset()
    drained: frozenset = frozenset()
    stopped: frozenset = frozenset()
    silent: frozenset = frozenset()
    cut_off: frozenset = frozenset()
    without_default: frozenset = frozenset()
    without_forwarding: frozenset = frozenset()
    ports: tuple = PORTS
    is_new_port_waiting: bool = False

    @property
    def all_ports(self):
        return (*self.ports, BYSTANDER_PORT)

    @property
    def repaired(self):
        return World(ports=self.ports)

    def reaches(self, node, port):
        return node not in self.cut_off and (node, port) not in self.dead

    def has_uplink(self, node):
        return any((node, switch) not in self.silent for switch in SWITCHES)

    def can_forward(self, node):
        return self.has_uplink(node) and node not in self.without_default | self.without_forwarding


@dataclass(frozen=True)
class Step:
    action: str
    node: int  # 0 if it concerns no single one
    world: World  # after it

    def __str__(self):
        if self.action == "pools":
            return f"dead pools {sorted(self.world.dead)}"
        if self.action == "silence":
            return f"silent uplinks {sorted(self.world.silent)}"
        return f"{self.action} {self.node}" if self.node else self.action


@dataclass(frozen=True)
class History:
    """With `begins_with_release`, the last release runs until the step `upgrade`."""

    seed: int
    setup: Setup
    fabric: Fabric
    steps: tuple[Step, ...]
    begins_with_release: bool
    incidents: tuple[str, ...] = ()  # they follow the steps

    def without_steps(self, *incidents):
        """Return the history with only these incidents, or else its own."""
        return replace(self, steps=(), begins_with_release=False, incidents=incidents or self.incidents)

    def __str__(self):
        settings = vars(self.setup) | vars(self.fabric)
        words = [name if value is True else f"{name}={value}" for name, value in settings.items() if value]
        return f"{' '.join(words)}: {', '.join(map(str, (*self.steps, *self.incidents)))}"


def generate(seed):
    """Any 22 seeds in a row have each file with each family."""
    chance = random.Random(seed)
    setup = Setup(
        router=list(ROUTERS)[seed % len(ROUTERS)],
        family=(4, 6)[seed % 2],
        rule=chance.choice(("", "", "", "names", "any", "all")),
        is_asked=chance.random() < 0.8,
        is_preset=chance.random() < 0.4,
    )
    begins_with_release = chance.random() < 0.15
    fabric = choose_fabric(chance, setup, begins_with_release)
    steps = []
    world = World()
    if begins_with_release:
        first = chance.choice((change_pools, change_drain))(chance, setup, world, 1)
        world = first.world
        steps += [first, Step("upgrade", 0, world)]
    while len(steps) < STEPS:
        step = next_step(chance, setup, world)
        faults = sum(each.action in NETWORK_FAULTS for each in (*steps, step))
        if step.world.silent and fabric.has_static_default or faults > MAX_NETWORK_FAULTS:
            continue  # a static route keeps sending answers into a silent uplink
        steps.append(step)
        world = step.world
    if world != world.repaired:
        steps.append(Step("repair", 0, world.repaired))
    return History(
        seed, setup, fabric, tuple(steps), begins_with_release, choose_incidents(seed, setup, fabric)
    )


def choose_incidents(seed, setup, fabric):
    """Return a fault that fits the cluster, and then a sender of SYNs, whose entries would outlast it.

    Without `routing_daemon` a node knows of no uplink, so it cannot report the loss of some replies.
    """
    faults = ["same_local_addresses", "no_route_back", "no_route_back_with_redispatch", "server_drops"]
    faults += ["server_refuses"]
    if not fabric.has_static_default:
        faults += ["blinking_default", "static_route"]
        faults += ["static_route_over_both_uplinks" if setup.is_asked else "static_route"]
    groups = ["new_groups"] if setup.router == "bird-rendered" and fabric.replicates else []
    # The family alternates with the seed. `seed // len(faults)` shifts the faults, so that each gets both.
    return (*groups, faults[(seed + seed // len(faults)) % len(faults)], list(SENDERS)[seed % len(SENDERS)])


def choose_fabric(chance, setup, begins_with_release):
    """A rendered file needs the addresses of its peers, and one of the last release imports no route. With
    replication, that release never gets an answer to `check_via_service`."""
    is_rendered = not setup.file.text
    sessions = chance.choice(("single", "dual") if is_rendered else ("single", "dual", "unnumbered"))
    fabric = Fabric(
        numbering=chance.choice(("shared", "own", "internal")),
        sessions=sessions,
        needs_community=chance.random() < 0.5,
        has_static_default=is_rendered and begins_with_release,
        has_agent=chance.random() < 0.8,
        replicates=chance.random() < 0.5,
        checks_via_service=chance.random() < 0.5,
    )
    return replace(fabric, checks_via_service=False) if begins_with_release and fabric.replicates else fabric


def next_step(chance, setup, world):
    if world.is_new_port_waiting:
        dead = frozenset(pair for pair in world.dead if pair[1] != NEW_PORT)
        return Step("start_new_port", 0, replace(world, dead=dead, is_new_port_waiting=False))
    if world != world.repaired and chance.random() < 0.25:
        return Step("repair", 0, world.repaired)
    weights = {change_pools: 5, change_drain: 3, change_daemon: 3, break_network: 5, reboot: 2}
    if NEW_PORT not in world.ports:
        weights[add_port] = 2
    (change,) = chance.choices(list(weights), list(weights.values()))
    return change(chance, setup, world, chance.randint(1, setup.nodes))


def change_pools(chance, setup, world, node):
    nodes = chance.choice(([node], range(1, setup.nodes + 1)))
    ports = chance.choice((world.all_ports, world.ports, world.ports[:1], world.ports[1:]))
    dead = world.dead | {(number, port) for number in nodes for port in ports}
    return Step("pools", 0, replace(world, dead=frozenset() if dead == world.dead else dead))


def change_drain(chance, setup, world, node):
    if node in world.stopped:
        return change_daemon(chance, setup, world, node)
    action = "undrain" if node in world.drained else "drain"
    return Step(action, node, replace(world, drained=world.drained ^ {node}))


def change_daemon(chance, setup, world, node):
    if node in world.stopped:
        return Step("start", node, replace(world, stopped=world.stopped - {node}))
    action = chance.choice(("stop", "crash_and_withdraw", "crash_and_start"))
    if action == "crash_and_start":
        return Step(action, node, world)
    return Step(action, node, replace(world, stopped=world.stopped | {node}))


def break_network(chance, setup, world, node):
    action = chance.choice((*NETWORK_FAULTS, "silence"))
    if action == "lose_default":
        return Step(action, node, replace(world, without_default=world.without_default | {node}))
    if action == "lose_forwarding":
        return Step(action, node, replace(world, without_forwarding=world.without_forwarding | {node}))
    switch = chance.choice(SWITCHES)
    of_node = {(node, each) for each in SWITCHES}
    of_switch = {(each, switch) for each in range(1, setup.nodes + 1)}
    uplinks = chance.choice(({(node, switch)}, {(node, switch)}, of_node, of_switch))
    return Step(action, 0, replace(world, silent=world.silent | uplinks))


def reboot(chance, setup, world, node):
    after = replace(
        world,
        stopped=world.stopped - {node},
        without_forwarding=world.without_forwarding - {node},
        cut_off=world.cut_off | {node},
    )
    return Step("reboot", node, after)


def add_port(chance, setup, world, node):
    dead = world.dead | {(number, NEW_PORT) for number in range(1, setup.nodes + 1)}
    return Step("add_port", 0, replace(world, dead=dead, ports=(*PORTS, NEW_PORT), is_new_port_waiting=True))


def preference(setup, world, node, port):
    """Return how a node should announce the address that has this port."""
    if node in world.stopped | world.drained or not world.can_forward(node):
        return WITHDRAWN
    if port == BYSTANDER_PORT:
        return ANNOUNCED if world.reaches(node, port) else WITHDRAWN
    counted = PORTS if world.is_new_port_waiting and setup.rule != "all" else world.ports
    working = [each for each in counted if world.reaches(node, each)]
    if len(working) == len(counted):
        return ANNOUNCED
    if not working or setup.rule == "all":
        return WITHDRAWN
    if setup.rule in ("any", "names"):
        return ANNOUNCED
    return LAST_RESORT if setup.is_asked and setup.file.lowers_preference else WITHDRAWN


def right_next_hops(setup, world, port=PORTS[0]):
    preferences = {node: preference(setup, world, node, port) for node in range(1, setup.nodes + 1)}
    best = max(*preferences.values(), LAST_RESORT)
    return {node for node, own in preferences.items() if own == best}


def right_takers_of_answers(setup, fabric, world):
    """Return the nodes that should announce the range of the local addresses. A drain does not end that, and
    neither do failed servers whose checks need it."""
    nodes = set()
    for node in set(range(1, setup.nodes + 1)) - world.stopped - world.cut_off:
        has_server = any(world.reaches(node, port) for port in world.all_ports)
        if world.can_forward(node) and (has_server or fabric.checks_via_service):
            nodes.add(node)
    return nodes


def right_links(nodes, world, switch):
    """A switch that has no working uplink to one of these nodes sends to the other switch."""
    direct = {f"node{node}" for node in nodes if (node, switch) not in world.silent}
    return {"mate"} if nodes and not direct else direct
