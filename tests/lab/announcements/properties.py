"""Play a history, and compare the switches, the clients and the words of the commands with what is right."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from dataclasses import dataclass, field, replace

from releases import LAST_RELEASE

from keepalive_py.lab.waiting import LabError, eventually
from lab.announcements.alerts import firing_alerts, scrape
from lab.announcements.fabric import FabricSite
from lab.announcements.fabric_files import SWITCHES
from lab.announcements.histories import (
    WITHDRAWN,
    Step,
    World,
    preference,
    right_links,
    right_next_hops,
    right_takers_of_answers,
)
from lab.announcements.incidents import PROMISED_GAP, play_incidents
from lab.announcements.site import BYSTANDER_PORT, PORTS, answers
from lab.announcements.violations import Violation, becomes_true

VERDICT_TIME = 30.0  # s for the checks to follow their servers
ROUTE_TIME = 15.0  # s for the switches to follow a verdict
STEADY_TIME = 2.5  # s for which right routes must stay; longer than `announce_after` and `hold_down`
UPDATE_TIME = 2.0  # s for a withdrawal that the routing daemon has confirmed to reach the switches' tables
HEALTHY_TIME = 8.0  # s for which a healthy cluster is watched; longer than `confirm_time`
RECOVERY_TIME = 30.0  # s for the problems of a repaired cluster to end
COPY_TIME = 1.5  # s; the manual promises copies of connections that are older than 0.5 s
LASTING_CONNECTIONS = 8
UNSEEN_ACTIONS = ("upgrade", "crash_and_start")  # they change no route


@dataclass
class Record:
    """What a history has shown. `served` has for each step the ports of which no client has failed. `counts`
    has the exemptions, and the checks that only some steps get."""

    violations: list = field(default_factory=list)
    next_hops: list = field(default_factory=list)
    served: list = field(default_factory=list)
    counts: Counter = field(default_factory=Counter)

    def add(self, when, violations):
        self.violations += [replace(each, text=f"{when}: {each.text}") for each in violations]


def play(history, *, dataplane="nftables", release=None):
    """Run `release` throughout, or else this checkout."""
    record = Record()
    is_upgraded = history.begins_with_release and not release
    is_evaluated = not is_upgraded
    first = LAST_RELEASE if is_upgraded else release
    fabric = history.fabric
    if release and not history.setup.file.text:
        fabric = replace(fabric, has_static_default=True)  # no release renders a file that imports a route
    with FabricSite(
        history.setup, fabric, dataplane=dataplane, release=first, is_upgraded=is_upgraded
    ) as site:
        site.build()
        world = World()
        violations = list(take(site, world, Step("begin", 0, world), Record()))
        if is_evaluated:
            record.add("after the start", violations)
        for number, step in enumerate(history.steps, 1):
            if step.action == "upgrade" and is_upgraded:
                site.installation.upgrade()
                is_evaluated = True
            violations = list(take(site, world, step, record))
            if is_evaluated:
                record.add(f"step {number}, {step}", violations)
            else:
                record.counts["exempt: steps of the last release before an upgrade"] += 1
            world = step.world
        if world == world.repaired and history.steps:
            record.add("at the end", false_alarms(site, record))
        if world == world.repaired and history.incidents:
            play_incidents(site, history.incidents, record)
    return record


def take(site, earlier, step, record):
    """Take a step from the world `earlier`, and yield what is wrong after it."""
    world = step.world
    right = right_tables(site, world)
    before = tables(site)
    with contextlib.ExitStack() as stack:
        lasting = []
        if before == right_tables(site, earlier):
            lasting = open_lasting_connections(site, earlier, step, stack)
        began = time.time()
        yield from act(site, earlier, step, record)
        yield from settle(site, world)
        if lasting:
            record.counts["checked: steps that must keep open connections"] += 1
        if not all(map(answers, lasting)):
            yield Violation("broken connection", "a connection from before the step is not served")
    after = tables(site)
    steady = steady_destinations(site, step)
    for address, links in right.items():
        if after[address] != links:
            kind = "address does not return" if world == world.repaired else "wrong route"
            yield Violation(kind, f"the switches send {address} to {after[address]}, and not to {links}")
        elif (
            before[address] == links and address in steady and (changes := site.route_changes(address, began))
        ):
            yield Violation("flap", f"the route to {address} has changed: {changes}")
    next_hops = {address: site.next_hops(address) for address in (site.vip, site.bystander)}
    served = set()
    for port in world.all_ports:
        nodes = right_next_hops(site.setup, world, port)
        if next_hops[site.bystander if port == BYSTANDER_PORT else site.vip] and site.serves_all(port):
            served.add(port)
        elif nodes and all(world.reaches(node, port) for node in nodes):
            yield Violation("failed client", f"clients of port {port} fail")
    if not all(map(world.has_uplink, site.numbers)):
        # A node without `uplink` blocks sees only that its default route is gone, and waits for it.
        becomes_true(lambda: not any(false_states(site, world, next_hops)), PROMISED_GAP + UPDATE_TIME)
    yield from false_states(site, world, next_hops)
    record.next_hops.append(next_hops)
    record.served.append(served)


def tables(site):
    """Return for each destination the links over which each switch sends it."""
    destinations = [site.vip, site.bystander]
    if site.fabric.replicates:
        destinations.append(site.local_range)
    return {each: [sorted(site.links_in_use(switch, each)) for switch in SWITCHES] for each in destinations}


def right_tables(site, world):
    nodes = {
        site.vip: right_next_hops(site.setup, world),
        site.bystander: right_next_hops(site.setup, world, BYSTANDER_PORT),
    }
    if site.fabric.replicates:
        nodes[site.local_range] = right_takers_of_answers(site.setup, site.fabric, world)
    return {each: [sorted(right_links(nodes[each], world, switch)) for switch in SWITCHES] for each in nodes}


def settle(site, world):
    """Wait until the tables are right and have stayed so, or the time is over."""
    try:
        site.wait_sessions(world.silent)
    except LabError as error:
        yield Violation("wrong sessions", str(error))
    if not becomes_true(lambda: have_verdicts(site, world), VERDICT_TIME):
        yield Violation("wrong verdict", f"the checks do not follow the servers{site.tails()}")
    right = right_tables(site, world)
    if becomes_true(lambda: tables(site) == right, ROUTE_TIME):
        time.sleep(STEADY_TIME)
        becomes_true(lambda: tables(site) == right, ROUTE_TIME)  # the nodes decide one after the other


def adds_idle_port(site, step):
    return step.action == "add_port" and site.setup.rule != "all"


def steady_destinations(site, step):
    """Return those whose routes may not change meanwhile, if they are the same before and after the step."""
    if step.action == "begin":
        return set()  # the routes to addresses that the host has preset are older than the first checks
    if step.action not in UNSEEN_ACTIONS and not adds_idle_port(site, step):
        return {site.bystander}
    if right_next_hops(site.setup, step.world, BYSTANDER_PORT) == set(site.numbers):
        return {site.vip, site.bystander, site.local_range}
    return {site.vip, site.bystander}  # a daemon that announces no address takes its local routes along


def open_lasting_connections(site, earlier, step, stack):
    """Return new connections to the first port, if the manual promises that they survive the step."""
    nodes = right_next_hops(site.setup, earlier)
    if not nodes or not all(earlier.reaches(node, PORTS[0]) for node in nodes):
        return []
    is_copied = site.fabric.replicates and earlier == earlier.repaired and step.action in ("drain", "reboot")
    if not (is_copied or step.action in UNSEEN_ACTIONS or adds_idle_port(site, step)):
        return []
    try:
        connections = [stack.enter_context(site.connect(PORTS[0])) for _ in range(LASTING_CONNECTIONS)]
    except OSError:
        return []  # the last step has reported that clients fail
    if is_copied:
        time.sleep(COPY_TIME)
    return connections


def act(site, earlier, step, record):
    """Yield what is wrong during the step."""
    daemon = site.daemons.get(step.node)
    change_surroundings(site, earlier, step.world)
    match step.action:
        case "drain":
            yield from drain(site, step.node, step.world, record)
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
        case "reboot":
            yield from reboot(site, step.node, step.world)
        case "add_port":
            for number in site.numbers:
                site.add_port(number)
        case "repair":
            for number in earlier.stopped:
                site.daemons[number].start_and_wait()
            for number in earlier.drained:
                site.daemons[number].undrain()
        case "upgrade" if site.is_upgraded:
            for number in site.numbers:
                site.upgrade(number)


def change_surroundings(site, earlier, world):
    if world.dead != earlier.dead:
        site.set_dead_pools(world.dead)
    if world.silent != earlier.silent:
        site.set_silent_uplinks(world.silent)
    site.set_nodes_without_default(world.without_default)
    for number in world.without_forwarding ^ earlier.without_forwarding:
        site.set_forwarding(number, works=number not in world.without_forwarding)
    for number in earlier.cut_off - world.cut_off:
        site.set_rack_link(number, works=True)


def reboot(site, node, world):
    """The node has its sessions before the daemon starts, and reaches no server."""
    addresses = (site.vip, site.bystander)
    site.power_off(node)
    site.wait_sessions(world.silent | {(node, switch) for switch in SWITCHES})
    site.power_on(node)
    site.wait_sessions(world.silent)
    began = time.time()
    site.daemons[node].start_and_wait()
    becomes_true(lambda: have_verdicts(site, world), VERDICT_TIME)
    time.sleep(STEADY_TIME)
    for address in addresses:
        if any(f"dev node{node}" in change for change in site.route_changes(address, began)):
            yield Violation("announced unchecked", f"the node has attracted clients of {address}")


def drain(site, node, world, record):
    done = site.drain(node, seconds=20)
    last_line = done.stdout.strip().rpartition("\n")[2]

    def has_left():
        return node not in site.next_hops() | site.next_hops(site.bystander)

    if done.returncode:
        yield Violation("failed drain", done.stderr.strip())
    elif not world.has_uplink(node) and "not verified" in last_line:
        record.counts["exempt: drains that a node without a BGP session cannot verify"] += 1
    elif site.setup.is_asked == ("not verified" in last_line):
        having = "with" if site.setup.is_asked else "without"
        yield Violation("untrue drain", f"it says `{last_line}`, {having} `routing_daemon`")
    elif site.setup.is_asked and not becomes_true(has_left, UPDATE_TIME):
        yield Violation("untrue drain", f"it says `{last_line}`, but a switch has the route")


def have_verdicts(site, world):
    """A node that cannot forward must withdraw, whatever its checks say."""
    for node in set(site.numbers) - world.stopped:
        right = sum(world.reaches(node, port) for port in world.all_ports)
        if world.can_forward(node) and site.daemons[node].status()["services"]["with_quorum"] != right:
            return False
    return True


def wait_for_verdicts(site, world):
    eventually(lambda: have_verdicts(site, world), within=VERDICT_TIME, what=site.tails, every=0.5)


def false_states(site, world, next_hops):
    for node in set(site.numbers) - world.stopped:
        states = Counter(site.daemons[node].status()["announcer"]["vips"])
        withdrawn = states["not_announced"] + states["withdrawn"]
        received = sum(node in nodes for nodes in next_hops.values())
        if withdrawn > len(next_hops) - received:
            yield Violation("untrue status", f"node {node} calls an address withdrawn that it gets")
        if states["announced"] > received:
            yield Violation("untrue status", f"node {node} calls an address announced that it does not get")


def false_alarms(site, record):
    """Yield the problems and alerts of a cluster that has no fault."""

    def problems():
        return [(node, each) for node, daemon in site.daemons.items() for each in daemon.status()["problems"]]

    def asks_for_rule(problem):
        is_due = site.setup.rule not in ("any", "all")
        return is_due and (problem["kind"], problem["severity"]) == ("rule_not_chosen", "note")

    becomes_true(lambda: all(asks_for_rule(problem) for _, problem in problems()), RECOVERY_TIME)
    earlier = scrape(site.daemons)
    time.sleep(HEALTHY_TIME)
    for node, problem in problems():
        if asks_for_rule(problem):
            record.counts["exempt: notes that ask for a `rule` where the file has none"] += 1
        else:
            yield Violation("false problem", f"node {node} has {problem['kind']}: {problem['what']}")
    for name in firing_alerts(earlier, scrape(site.daemons), site.directory):
        yield Violation("false alert", name)


def doubtful_part(history, ours):
    """Return the history up to the last step after which a port was not served although a node could reach
    its servers. At the later steps no release can do better."""
    length = 0
    for index, step in enumerate(history.steps):
        for port in set(step.world.all_ports) - ours.served[index]:
            if any(step.world.reaches(node, port) for node in range(1, history.setup.nodes + 1)):
                length = index + 1
    return replace(history, steps=history.steps[:length], incidents=())


def compare(history, ours, released, intended):
    """Yield where a port's clients fail that the release has served. Two such differences follow from the
    manual's rules, and are counted in `intended` instead."""
    setup = history.setup
    for index, step in enumerate(history.steps):
        for port in released.served[index] - ours.served[index]:
            vip_hops, bystander_hops = released.next_hops[index].values()
            hops = bystander_hops if port == BYSTANDER_PORT else vip_hops
            if any(preference(setup, step.world, node, port) == WITHDRAWN for node in hops):
                intended["exempt: the release kept a route that it had to withdraw"] += 1
            elif setup.rule == "names" and any(dead_port == port for _, dead_port in step.world.dead):
                intended[
                    "exempt: a node without one owner's servers kept the address for the other owner"
                ] += 1
            else:
                yield Violation(
                    "served less", f"step {index + 1}, {step}: the release has served port {port}"
                )
