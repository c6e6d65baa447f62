"""Seeded histories, and the routes that the manual promises after each of their steps."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from lab.announcements.routers import ROUTERS
from lab.announcements.site import BYSTANDER_PORT, PORTS, Setup

STEPS = 6  # too few for damping, which has tests of its own
WITHDRAWN, LAST_RESORT, ANNOUNCED = range(3)


@dataclass(frozen=True)
class World:
    """`dead` has the pairs of a node and a port whose servers refuse that node."""

    dead: frozenset = frozenset()
    drained: frozenset = frozenset()
    stopped: frozenset = frozenset()


@dataclass(frozen=True)
class Step:
    action: str
    node: int
    world: World  # after it

    def __str__(self):
        return (
            f"dead pools {sorted(self.world.dead)}"
            if self.action == "pools"
            else f"{self.action} {self.node}"
        )


@dataclass(frozen=True)
class History:
    """With `begins_with_release`, the last release runs until the step `upgrade`."""

    seed: int
    setup: Setup
    steps: tuple[Step, ...]
    begins_with_release: bool


def generate(seed):
    """Any 22 seeds in a row have each file with each family."""
    chance = random.Random(seed)
    setup = Setup(
        router=list(ROUTERS)[seed % len(ROUTERS)],
        family=(4, 6)[seed % 2],
        rule=chance.choice(("", "", "", "names", "any", "all")),
        is_asked=chance.random() < 0.75,
        is_preset=chance.random() < 0.4,
    )
    upgrade_at = chance.choice((1, 2)) if chance.random() < 0.2 else None
    world = World()
    steps = []
    for index in range(STEPS):
        step = Step("upgrade", 0, world) if index == upgrade_at else next_step(chance, setup, world)
        while (
            upgrade_at is not None and index < upgrade_at and step.world.stopped
        ):  # it would not be upgraded
            step = next_step(chance, setup, world)
        steps.append(step)
        world = step.world
    return History(seed, setup, tuple(steps), upgrade_at is not None)


def next_step(chance, setup, world):
    numbers = range(1, setup.nodes + 1)
    node = chance.choice(numbers)
    if chance.random() < 0.5:
        if world.dead and chance.random() < 0.4:
            return Step("pools", 0, replace(world, dead=frozenset()))
        nodes = chance.choice(([node], numbers))
        ports = chance.choice((PORTS, PORTS[:1], PORTS[1:]))
        dead = world.dead | {(number, port) for number in nodes for port in ports}
        return Step("pools", 0, replace(world, dead=frozenset() if dead == world.dead else dead))
    if node in world.stopped:
        return Step("start", node, replace(world, stopped=world.stopped - {node}))
    action = chance.choice(("drain", "drain", "drain", "stop", "crash_and_withdraw", "crash_and_start"))
    if action == "drain":
        action = "undrain" if node in world.drained else "drain"
        return Step(action, node, replace(world, drained=world.drained ^ {node}))
    if action == "crash_and_start":
        return Step(action, node, world)
    return Step(action, node, replace(world, stopped=world.stopped | {node}))


def preference(setup, world, node, port):
    """Return how a node should announce the address that has this port."""
    if node in world.stopped | world.drained:
        return WITHDRAWN
    working = [each for each in PORTS if (node, each) not in world.dead]
    if port == BYSTANDER_PORT or len(working) == len(PORTS):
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
