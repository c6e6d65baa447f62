"""Play one history, and compare the clients with what the commands have promised."""

import json
import random
import shlex
from collections import Counter
from typing import NamedTuple

from keepalive_py.lab.waiting import LabError, eventually
from lab.jobs.site import PORT, SERVERS, VIPS

STILL_DRAINED = 5  # an exit status
STEPS = 5
TOUCHED = SERVERS[:-1]  # the last server always serves


class Violation(AssertionError):
    pass


class Target(NamedTuple):
    address: str
    service: str = ""
    has_port: bool = False

    @property
    def words(self):
        server = f"{self.address}:{PORT}" if self.has_port else self.address
        return f"{server} --service {self.service}" if self.service else server

    @property
    def services(self):
        return [self.service] if self.service else list(VIPS)

    def includes(self, other):
        has_service = self.service in ("", other.service)
        return self.address == other.address and has_service and self.has_port <= other.has_port

    @classmethod
    def of_row(cls, row):
        address, _, port = row["server"].partition(":")
        return cls(
            address, next((name for name, vip in VIPS.items() if vip in row["service"]), ""), bool(port)
        )


class Promise(NamedTuple):
    """What a command has set. `action` is the command, with the weight if any."""

    target: Target
    reason: str
    action: str

    @classmethod
    def of_row(cls, row):
        weight = f" {row['weight']}" if row["action"] == "weight" else ""
        return cls(Target.of_row(row), row["reason"], row["action"] + weight)

    @property
    def takes_out(self):
        return self.action != "weight 5"


class Promises:
    """The overrides of one node by the manual's rules, the oldest first."""

    def __init__(self):
        self.all = []

    def add(self, new):
        def is_replaced(old):
            is_same_setting = new.reason or old.action.split()[0] == new.action.split()[0]
            return (old.target, old.reason) == (new.target, new.reason) and is_same_setting

        self.all = [*(old for old in self.all if not is_replaced(old)), new]

    def end(self, command, target, reason):
        """Return the exit status that the command must have."""
        own = [each for each in self.all if target.includes(each.target) and each.reason == reason]
        states = [each for each in own if each.action in ("drain", "disable")]
        if not reason and command == "undrain":
            own = [each for each in own if each.action == "drain"]
        elif not reason and (states or any(each.takes_out for each in self.of(target) if each not in own)):
            own = states
        self.all = [each for each in self.all if each not in own]
        left = self.of(target)
        if reason or not own:
            return STILL_DRAINED if left and not own else 0
        is_out = all(
            any(each.action in ("drain", "disable") for each in self.keeping_out(service, target.address))
            for service in target.services
        )
        if command == "undrain":
            has_same = any(each.action == "drain" and is_out for each in left)
        else:
            has_same = any(
                each.action == "disable" and (is_out or target.includes(each.target)) for each in left
            )
        return STILL_DRAINED if has_same or any(each.takes_out and not each.reason for each in left) else 0

    def of(self, target):
        return [
            each
            for each in self.all
            if each.target.address == target.address and set(each.target.services) & set(target.services)
        ]

    def keeping_out(self, service, address):
        return [each for each in self.of(Target(address, service)) if each.takes_out]

    def serving(self, service):
        return {address for address in SERVERS if not self.keeping_out(service, address)}


def reason_option(reason):
    return f" --reason {shlex.quote(reason)}" if reason else ""


class History:
    def __init__(self, site, seed):
        self.site = site
        self.chance = random.Random(seed)
        self.log = []
        self.counts = Counter()
        shared = Promises()
        self.promises = [shared if site.kind == "cluster" else Promises() for _ in site.nodes]
        self.node_drains = [set() for _ in site.nodes]  # the reasons of the drains that have succeeded
        self.job_reason = self.chance.choice(["deployment", "deployment {run}", ""])
        self.job_names_its_drain = self.chance.random() < 0.5
        self.job_target = self.random_target()
        self.is_about_nodes = site.kind == "new-pair" or (site.kind != "node" and self.chance.random() < 0.6)
        self.nodes_up = list(site.nodes)
        self.runs = 0

    def random_target(self):
        chance = self.chance
        address = TOUCHED[chance.random() < 0.2]
        return Target(address, chance.choice(["", "", *VIPS]), chance.random() < 0.25)

    def play(self):
        """Raises Violation."""
        try:
            steps_alone = self.chance.choice([0, 0, 0, 1, 2]) if self.is_about_nodes else 0
            if steps_alone:
                self.play_with_a_peer_down(steps_alone)
            self.take_steps(STEPS - steps_alone)
        except LabError as error:
            raise Violation(str(error)) from None

    def take_steps(self, count):
        for _ in range(count):
            self.chance.choice([self.run_job, self.act_as_operator])()
        self.check_clients()

    def play_with_a_peer_down(self, steps):
        node = self.chance.choice(self.site.nodes)
        how = self.chance.choice(["stopped", "cut off"])
        self.log.append(f"lb{node} is {how}")
        self.counts["peers that are down"] += 1
        with self.site.down(node, how):
            self.nodes_up.remove(node)
            self.take_steps(steps)
        self.nodes_up = list(self.site.nodes)
        self.log.append(f"lb{node} is back")

    def run(self, node, line):
        done = self.site.command(node, f"{line} --json")
        self.log.append(f"lb{node}: {line} -> {done.returncode} {done.stderr.strip()}")
        self.counts[f"commands with status {done.returncode}"] += 1
        if done.returncode not in (0, 1, STILL_DRAINED):
            raise Violation("an unexpected exit status")
        return done

    # ------------------------------------------------------------ actors

    def run_job(self):
        self.runs += 1
        reason = self.job_reason.format(run=self.runs)
        named = reason if self.job_names_its_drain else ""
        nodes = self.nodes_up[:: self.chance.choice([1, -1])] if self.is_about_nodes else self.nodes_to_tell()
        for node in nodes:
            if self.is_about_nodes and self.chance.random() < 0.2:
                return self.kill_node_drain(node, reason)
            if not (
                self.drain_node(node, reason) if self.is_about_nodes else self.set(node, "drain", reason)
            ):
                break
            if self.chance.random() < 0.25:
                self.act_as_operator()
            if self.chance.random() < 0.3:
                self.log.append("the job is cancelled")
                self.counts["cancelled jobs"] += 1
                break
            if not (
                self.undrain_node(node, named) if self.is_about_nodes else self.end(node, "undrain", named)
            ):
                break
        return self.check_clients()

    def act_as_operator(self):
        chance = self.chance
        reason = chance.choice(["corrupt disk", "corrupt disk", "anna's test", ""])
        if self.is_about_nodes:
            node = chance.choice(self.nodes_up)
            chance.choice([self.drain_node, self.undrain_node])(node, reason)
            return
        target = chance.choice([self.job_target, Target(self.job_target.address), self.random_target()])
        action = chance.choice(["disable", "disable", "drain", "weight 0", "weight 5", "undrain", "enable"])
        for node in self.nodes_to_tell():
            (self.end if action in ("undrain", "enable") else self.set)(node, action, reason, target)

    def nodes_to_tell(self):
        return [self.chance.choice(self.site.nodes)] if self.site.kind == "cluster" else self.site.nodes

    # ------------------------------------------------------------ real servers

    def set(self, node, action, reason, target=None):
        target = target or self.job_target
        command, _, weight = action.partition(" ")
        status = self.run(node, f"{command} {target.words} {weight}{reason_option(reason)}").returncode
        if status != 1:
            self.promises[node].add(Promise(target, reason, action))
            stays_out = any(each.takes_out for each in self.promises[node].of(target))
            if (action == "weight 5" and stays_out) != (status == STILL_DRAINED):
                raise Violation("the exit status does not tell whether the weight has its effect")
        self.check_clients(told=node)
        return not status

    def end(self, node, command, reason, target=None):
        target = target or self.job_target
        promises = self.promises[node]
        done = self.run(node, f"{command} {target.words}{reason_option(reason)}")
        if done.returncode != promises.end(command, target, reason):
            raise Violation(f"the exit status does not tell that the server has {promises.all}")
        self.check_clients(told=node)
        if done.returncode == STILL_DRAINED and self.chance.random() < 0.5:
            lines = printed_commands(done)
            ended = [row for line in lines for row in deleted_by(self.run(node, line))]
            if len(ended) < len(lines):
                raise Violation("a printed command has ended nothing")
            promises.all = [each for each in promises.all if each not in map(Promise.of_row, ended)]
            self.check_clients(told=node)
        return not done.returncode

    def check_clients(self, told=None):
        """Compare the clients with the promises. Only the other node of a cluster may need a moment."""
        for service in VIPS:
            node, reached = self.site.observe(service)
            self.counts["series of clients"] += 1
            expected = self.promises[node].serving(service)
            if reached != expected and self.site.kind == "cluster" and node != told:
                what = f"the servers {expected} in {service} through lb{node}"
                eventually(lambda: self.site.observe(service)[1] == expected, within=10, what=what)  # noqa: B023
            elif reached != expected:
                raise Violation(f"clients of {service} through lb{node} reach {reached}, and not {expected}")
            if self.node_drains[node]:
                raise Violation(
                    f"clients come through lb{node}, which is drained for {self.node_drains[node]}"
                )

    # ------------------------------------------------------------ nodes

    def node_drain_line(self, reason):
        return f"drain --node --wait 30s --lock-timeout 0{reason_option(reason)}"

    def drain_node(self, node, reason):
        is_success = not self.run(node, self.node_drain_line(reason)).returncode
        if is_success:
            self.node_drains[node].add(reason)
            self.check_clients()
        return is_success

    def kill_node_drain(self, node, reason):
        """Cancel the job once its drain is set or refused."""
        with self.site.start_command(node, self.node_drain_line(reason)) as process:
            if process.stdout.readline():
                self.node_drains[node].add(reason)
            process.kill()
        self.log.append(f"lb{node}: {self.node_drain_line(reason)} is killed")
        self.counts["killed commands"] += 1
        if self.chance.random() < 0.5:
            self.check_clients()

    def undrain_node(self, node, reason):
        done = self.run(node, f"undrain --node{reason_option(reason)}")
        self.node_drains[node] -= {row["reason"] for row in deleted_by(done)}
        is_back = not done.returncode
        if done.returncode == STILL_DRAINED and self.chance.random() < 0.5:
            for line in printed_commands(done):
                self.node_drains[node] -= {row["reason"] for row in deleted_by(self.run(node, line))}
            is_back = True
        if is_back:
            self.site.wait_served(
                {name: node for name, master in self.site.masters.items() if master == node}
            )
            self.check_clients()
        return not done.returncode


def deleted_by(done):
    return json.loads(done.stdout)["deleted"] if done.stdout else []


def printed_commands(done):
    lines = [line.strip() for line in done.stderr.splitlines()]
    commands = [line.removeprefix("keepalive-ctl ") for line in lines if line.startswith("keepalive-ctl ")]
    if not commands:
        raise Violation("it has printed no command")
    return commands


def play(site, seed):
    """Return the counts of a history, and a description of its violation or ""."""
    history = History(site, seed)
    try:
        history.play()
    except Violation as violation:
        return history.counts, "\n  ".join([f"seed {seed} ({site.kind}): {violation}", *history.log])
    finally:
        site.reset()
    return history.counts, ""
