"""Play a history, and compare the switch, the clients and the words of the commands with what is right."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import dataclass, field, replace

from keepalive_py.lab.waiting import LabError, eventually
from lab.announcements.histories import WITHDRAWN, preference, right_next_hops
from lab.announcements.site import BYSTANDER_PORT, PORTS, TIMEOUT, Site

LAST_RELEASE = "6e4e183"
ALL_PORTS = (*PORTS, BYSTANDER_PORT)
ROUTE_TIME = 10.0  # s for the switch to follow a verdict
STEADY_TIME = 2.5  # s for which right routes must stay; longer than `announce_after` and `hold_down`
UPDATE_TIME = 1.0  # s for a withdrawal that the routing daemon has confirmed to reach the switch's table


@dataclass
class Record:
    """What a history has shown. `served` has for each step the ports of which no client has failed."""

    violations: list = field(default_factory=list)
    next_hops: list = field(default_factory=list)
    served: list = field(default_factory=list)


def play(history, *, dataplane="nftables", release=None):
    """Run `release` throughout, or else this checkout."""
    record = Record()
    is_upgraded = history.begins_with_release and not release
    is_judged = not is_upgraded
    first = LAST_RELEASE if is_upgraded else release
    with Site(history.setup, dataplane=dataplane, release=first, is_upgraded=is_upgraded) as site:
        site.build()
        try:
            site.wait_announced()
        except LabError as error:
            if is_judged:
                record.violations.append(f"the switch has no route after the start: {error}")
        for number, step in enumerate(history.steps, 1):
            if step.action == "upgrade" and is_upgraded:
                site.installation.upgrade()
                is_judged = True
            violations = list(take(site, step, record))
            if is_judged:
                record.violations += [f"step {number}, {step}: {text}" for text in violations]
    return record


def take(site, step, record):
    """Take a step, and yield what is wrong after it."""
    world = step.world
    right = {
        site.vip: right_next_hops(site.setup, world),
        site.bystander: right_next_hops(site.setup, world, BYSTANDER_PORT),
    }

    def routes():
        return {address: site.next_hops(address) for address in right}

    before = routes()
    began = time.time()
    yield from act(site, step)
    wait_for_verdicts(site, world)
    if becomes_true(lambda: routes() == right, ROUTE_TIME):
        time.sleep(STEADY_TIME)
        if step.action in ("pools", "start"):  # the nodes reach their verdicts one after the other
            becomes_true(lambda: routes() == right, ROUTE_TIME)
    after = routes()
    for address, hops in right.items():
        is_concerned = address == site.vip and step.action not in ("upgrade", "crash_and_start")
        if after[address] != hops:
            yield f"the switch sends {address} to {sorted(after[address])}, and not to {sorted(hops)}"
        elif before[address] == hops and not is_concerned and site.watch.changes(address, began):
            yield f"the route to {address} has flapped"
    served = set()
    for port in ALL_PORTS:
        address = site.bystander if port == BYSTANDER_PORT else site.vip
        if after[address] and site.serves_all(port):
            served.add(port)
        elif right[address] and not any((node, port) in world.dead for node in right[address]):
            yield f"clients of port {port} fail"
    yield from false_states(site, world, after[site.vip])
    record.next_hops.append(after)
    record.served.append(served)


def becomes_true(condition, seconds):
    try:
        return eventually(condition, within=seconds, what="", every=0.4)
    except LabError:
        return False


def act(site, step):
    """Yield the untrue claims of the step's command."""
    daemon = site.daemons.get(step.node)
    match step.action:
        case "pools":
            site.set_dead_pools(step.world.dead)
        case "drain":
            yield from drain(site, step.node)
        case "undrain":
            daemon.undrain()
        case "stop":
            daemon.stop()
        case "start":
            daemon.start_and_wait()
        case "crash_and_start":
            daemon.kill()
            daemon.start_and_wait()
        case "crash_and_withdraw":
            daemon.kill()
            daemon.withdraw(daemon.directory / "state")
        case "upgrade" if site.is_upgraded:
            for number in site.numbers:
                site.upgrade(number)


def drain(site, node):
    done = site.drain(node)
    last_line = done.stdout.strip().rpartition("\n")[2]

    def has_left():
        return node not in site.next_hops() | site.next_hops(site.bystander)

    if done.returncode:
        yield f"the drain fails: {done.stderr.strip()}"
    elif site.setup.is_asked == ("not verified" in last_line):
        yield f"the drain says `{last_line}`, {'with' if site.setup.is_asked else 'without'} `routing_daemon`"
    elif site.setup.is_asked and not becomes_true(has_left, UPDATE_TIME):
        yield f"the drain says `{last_line}`, but the switch has the route"


def wait_for_verdicts(site, world):
    def have_noticed():
        return all(
            site.daemons[node].status()["services"]["with_quorum"]
            == sum((node, port) not in world.dead for port in ALL_PORTS)
            for node in set(site.numbers) - world.stopped
        )

    eventually(have_noticed, within=TIMEOUT, what=site.tails, every=0.5)


def false_states(site, world, next_hops):
    for node in set(site.numbers) - world.stopped:
        states = Counter(site.daemons[node].status()["announcer"]["vips"])
        withdrawn = states["not_announced"] + states["withdrawn"]
        if withdrawn and node in next_hops:
            yield f"the status of node {node} calls an address withdrawn that the switch sends to it"
        if states["announced"] == states.total() and node not in next_hops:
            yield f"the status of node {node} calls an address announced that the switch does not send to it"


def doubtful_part(history, ours):
    """Return the history up to the last step after which a port was not served although a node could reach
    its servers. At the later steps no release can do better."""
    length = 0
    for index, step in enumerate(history.steps):
        for port in set(ALL_PORTS) - ours.served[index]:
            if any((node, port) not in step.world.dead for node in range(1, history.setup.nodes + 1)):
                length = index + 1
    return replace(history, steps=history.steps[:length])


def compare(history, ours, released, intended):
    """Yield where a port's clients fail that the release has served. Two such differences follow from the
    manual's rules, and are counted in `intended` instead."""
    setup = history.setup
    for index, step in enumerate(history.steps):
        for port in released.served[index] - ours.served[index]:
            vip_hops, bystander_hops = released.next_hops[index].values()
            hops = bystander_hops if port == BYSTANDER_PORT else vip_hops
            if any(preference(setup, step.world, node, port) == WITHDRAWN for node in hops):
                intended["the release kept a route that it had to withdraw"] += 1
            elif setup.rule == "names" and any(dead_port == port for _, dead_port in step.world.dead):
                intended["a node without one owner's servers kept the address for the other owner"] += 1
            else:
                yield f"step {index + 1}, {step}: the release has served port {port}"
