"""The jobs of several people on a cluster of the test kit, with faults at random moments.

    PYTHONPATH=tests python -m lab.cluster_jobs 200 [--first SEED]

A history is a list of steps, which a seed generates. `Orders` knows only what the commands have answered, and
`Run` compares that with what clients get. A history with a violation is shortened, and printed.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import contextlib
import io
import json
import random
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from keepalive_py.testing import run_cluster
from keepalive_py.testing.etcd import Link
from lab.cluster_orders import IN_FILE, OUT, Order, Orders

NODES = ("lb1", "lb2", "lb3")
SERVERS = ("10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80")
PEOPLE = ("ann", "bob")
VIP = "192.0.2.10"
SERVICE = f"TCP {VIP}:80"
MAIN = """\
include /etc/keepalived/web.conf
bgp_announcer {
    prefix 192.0.2.0/24
}
cluster {
    endpoint http://127.0.0.1:1
    config_file /etc/keepalived/web.conf
    settle_time 1
}
"""
FIRST_WEIGHT = 10
STEPS = 24
SPREAD_TIME = 3.0  # s in which a node with a quick disk applies what etcd has
RETURN_TIME = 15.0  # s in which a node follows etcd again, and has checked its servers


def service_text(weight):
    servers = "".join(
        f"real_server {server.replace(':', ' ')} {{\nweight {weight}\nTCP_CHECK {{\nretry 0\n}}\n}}\n"
        for server in SERVERS
    )
    return f"virtual_server {VIP} 80 {{\nprotocol TCP\nlb_kind DR\nlb_algo wrr\ndelay_loop 2\n{servers}}}\n"


class Step(NamedTuple):
    """What happens on a node, `pause` seconds after the previous step has begun."""

    pause: float
    node: str
    action: str
    server: str = ""
    person: str = ""
    value: float = 0  # a weight, or the seconds of a write
    seconds: int = 0  # --for
    local: bool = False
    hang_up: float = 0  # the seconds after which the caller does so

    def __str__(self):
        options = [f"{name}={getattr(self, name)!r}" for name in self._fields[3:] if getattr(self, name)]
        return f"Step({', '.join([str(self.pause), repr(self.node), repr(self.action), *options])}),"


def words_of(step):
    """Return the command for an override or its end."""
    words = [step.action, step.server, *[str(step.value)] * (step.action == "weight")]
    words += ["--reason", step.person, *["--local"] * step.local]
    return words + ["--for", f"{step.seconds}s"] * bool(step.seconds)


class Violation(NamedTuple):
    promise: str
    circumstances: frozenset[str]
    text: str


def generate(seed):
    chance = random.Random(seed)
    # Each history has only some kinds of steps, so that those meet often.
    jobs = chance.sample(["drain", "disable", "weight", "weight", "deploy", "put", "undo"], 3)
    jobs += ["enable", *["maintain"] * (chance.random() < 0.3)]
    faults = chance.sample(["stop", "kill", "cut", "lose", "fill", "slow"], 2) + ["repair"]
    local, timed, hanging = (chance.choice([0, 0.4]) for _ in range(3))
    history = []
    subject = None
    for _ in range(STEPS):
        action = chance.choice(jobs if chance.random() < 0.7 else faults)
        step = Step(chance.choice([0.1, 1, 4, 4, 8]), chance.choice(NODES), action)
        if action in ("drain", "disable", "weight", "enable", "deploy"):
            if subject is None or chance.random() < 0.5:  # otherwise somebody stays with their server
                subject = {"server": chance.choice(SERVERS), "person": chance.choice(PEOPLE)}
            step = step._replace(**subject)
            step = step._replace(local=action != "deploy" and chance.random() < local)
        if action in ("drain", "disable", "weight") and chance.random() < timed:
            step = step._replace(seconds=chance.choice([3, 10, 30]))
        if action in jobs and chance.random() < hanging:
            step = step._replace(hang_up=round(chance.uniform(0.01, 1), 2))
        values = {"weight": [0, 0, 1, 2], "put": range(11, 99), "slow": [0.3, 1]}
        if action in values:
            step = step._replace(value=chance.choice(values[action]))
        if action == "maintain":
            step = step._replace(person=chance.choice(PEOPLE))
        if action == "lose":
            step = step._replace(server=chance.choice(SERVERS))
        history.append(step)
    if chance.random() < 0.25:  # all machines have slow disks from the beginning
        return [*(Step(0.1, name, "slow", value=1) for name in NODES), *history]
    return history


class Run:
    """Plays one history. Each person does one job at a time, and a busy person leaves a step out."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.orders = Orders(NODES, SERVERS, PEOPLE)
        self.violations = []
        self.jobs = {}  # by person; "" is the pipeline that publishes
        self.stopped = set()
        self.cut = set()
        self.slow = set()
        self.lost = set()  # pairs of a node and a server
        self.restarting = set()  # servers
        self.busy = dict.fromkeys(SERVERS, 0)  # the number of commands that run
        self.quiet_from = dict.fromkeys([*NODES, *SERVERS], 0.0)
        self.file_weight = FIRST_WEIGHT  # None while it is unknown
        self.earlier_weight = None  # to which an undo leads
        self.is_published = True  # no rollout has failed since the last one that has worked

    @property
    def now(self):
        return self.cluster.clock.elapsed

    def violate(self, promise, text, *circumstances):
        self.violations.append(Violation(promise, frozenset(circumstances), f"at {self.now:.1f} s {text}"))

    def unsettle(self, name, seconds):
        self.quiet_from[name] = max(self.quiet_from[name], self.now + seconds)

    def follows(self, name):
        return name not in self.stopped | self.cut and self.now >= self.quiet_from[name]

    async def weights(self, name):
        table = (await self.cluster[name].table()).get(SERVICE, {})
        return {server: table.get(server, 0) for server in SERVERS}

    async def play(self, history):
        await self.cluster.expect_holder(VIP, *NODES, within=30)
        assert (await self.cluster[NODES[0]].ctl("cluster", "config", "put")).status == 0
        for step in history:
            await self.cluster.advance(step.pause)
            await self.check_effects()
            if step.action in ("stop", "kill", "cut", "lose", "fill", "slow", "repair"):
                await self.cause(step)
            elif step.node not in self.stopped and (
                step.person not in self.jobs or self.jobs[step.person].done()
            ):
                if step.person in self.jobs:
                    self.jobs[step.person].result()
                jobs = {"deploy": self.deploy, "maintain": self.maintain}
                job = (jobs | {"put": self.publish, "undo": self.publish}).get(step.action)
                self.jobs[step.person] = asyncio.create_task((job or self.give_order)(step))
        await self.cluster.advance(SPREAD_TIME)
        await self.check_the_end()

    # ------------------------------------------------------------ faults

    async def cause(self, step):
        name, node = step.node, self.cluster[step.node]
        if step.action in ("stop", "kill"):
            self.stopped.add(name)
            await getattr(node, step.action)()
        elif step.action == "cut":
            self.cut.add(name)
            node.fail_etcd()
        elif step.action == "lose":
            self.lost.add((name, step.server))
            node.fail(step.server)
        elif step.action == "fill":
            self.orders.full_disks.add(name)
            node.fill_disk()
        elif step.action == "slow":
            self.slow.add(name)
            node.slow_disk(step.value)
        else:
            await self.repair(name)

    async def repair(self, name):
        node = self.cluster[name]
        node.recover_disk()
        node.recover_etcd()
        await node.start()
        for server in SERVERS:
            (node.fail if server in self.restarting else node.recover)(server)
        if name in self.stopped | self.cut | self.slow | {each for each, _ in self.lost}:
            self.unsettle(name, RETURN_TIME)
        self.lost -= {(name, server) for server in SERVERS}
        for names in (self.stopped, self.cut, self.slow, self.orders.full_disks):
            names.discard(name)

    # ------------------------------------------------------------ jobs

    async def command(self, step, *words):
        """Return the result, or None if the caller has hung up or lost its node."""
        task = self.cluster[step.node].start_ctl(*words)
        await asyncio.wait([task], timeout=step.hang_up or None)
        task.cancel()
        await asyncio.wait([task])
        return None if task.cancelled() else task.result()

    async def give_order(self, step, *more):
        """Return whether the command has exited with 0."""
        words = [*words_of(step), *more]
        takes_out = step.action != "enable" and not step.value
        last_on = await self.nodes_with_only(step.server) if takes_out else set()
        began = self.now
        has_shared = self.follows(step.node) and began >= self.quiet_from[step.server]
        self.busy[step.server] += 1
        result = await self.command(step, *words)
        self.busy[step.server] -= 1
        self.unsettle(step.server, SPREAD_TIME * (4 if self.slow else 1))
        effect = IN_FILE if step.action == "enable" else step.value or OUT
        order = Order(effect, (began + step.seconds, self.now + step.seconds) if step.seconds else None)
        self.orders.end(step, order, result, has_shared)
        if result is None or result.status:
            return False
        for name in sorted(last_on & self.nodes_without_others(step.server)):
            if name == step.node or not step.local:
                where = "given on this node" if name == step.node else "given on another node"
                self.violate("last server", f"`{' '.join(words)}` has taken the last server of {name}", where)
        return True

    async def nodes_with_only(self, server):
        names = self.nodes_without_others(server)
        return {name for name in names if (await self.weights(name))[server]}

    def nodes_without_others(self, server):
        """Return the nodes on which each other server is down, by what they have published, or taken out."""
        names = set()
        for name in filter(self.follows, NODES):
            pair = self.cluster[name].environment.etcd.pairs.get(
                f"/keepalive_py/default/nodes/{name}".encode()
            )
            down = " ".join(json.loads(base64.b64decode(pair["value"]))["down"]) if pair else ""
            if all(
                other.partition(":")[0] in down or self.is_known_out(name, other)
                for other in SERVERS
                if other != server
            ):
                names.add(name)
        return names

    def is_known_out(self, name, server):
        is_plain = not self.busy[server] and not self.orders.circumstances[name, server]
        return is_plain and self.orders.effects(name, server, self.now) == {OUT}

    async def deploy(self, step):
        server = step.server
        if await self.give_order(step._replace(action="drain"), "--wait", "20s"):
            for name, servers in (await self.cluster.reached(VIP)).items():
                if server in servers:
                    missing = ["the node is missing"] * (not self.follows(name))
                    text = f"{name} sends clients to {server} after `drain --wait`"
                    self.violate("wait", text, *missing, *self.orders.circumstances[name, server])
            self.restarting.add(server)
            for name in set(NODES) - self.stopped:  # `repair` tells the others
                self.cluster[name].fail(server)
            await asyncio.sleep(4)
            self.restarting.discard(server)
            self.unsettle(server, RETURN_TIME)
            for name in NODES:
                if (name, server) not in self.lost and name not in self.stopped:
                    self.cluster[name].recover(server)
            await asyncio.sleep(3)
        await self.give_order(step._replace(action="enable", hang_up=0))

    async def maintain(self, step):
        """Drain a node, or only its address, for a while."""
        target = ["--node", "--lock-timeout", "10s"] if step.person == PEOPLE[0] else ["--vip", VIP]
        result = await self.command(step, "drain", *target, "--reason", step.person, "--wait", "20s")
        if result is not None and result.status == 0 and step.node in await self.cluster.holders(VIP):
            self.violate("wait", f"{step.node} announces the address after `drain {target[0]} --wait`")
        await asyncio.sleep(4)
        if step.node not in self.stopped:
            target = target[: 1 if target[0] == "--node" else 2]
            await self.command(step._replace(hang_up=0), "undrain", *target, "--reason", step.person)

    async def publish(self, step):
        before, earlier = self.file_weight, self.earlier_weight
        self.file_weight = self.earlier_weight = None
        if step.action == "put":
            self.cluster[step.node].config_file.with_name("web.conf").write_text(service_text(step.value))
        result = await self.command(step, "cluster", "config", step.action)
        if result is None or result.status:
            self.is_published = False
        elif step.action == "put":
            self.file_weight, self.earlier_weight = step.value, before if before != step.value else None
            self.is_published = True
        else:
            self.file_weight = earlier
        for server in SERVERS:
            self.unsettle(server, SPREAD_TIME)

    # ------------------------------------------------------------ promises

    async def check_effects(self):
        for name in filter(self.follows, NODES):
            for server, weight in (await self.weights(name)).items():
                is_changing = self.busy[server] or self.now < self.quiet_from[server]
                if is_changing or server in self.restarting or (name, server) in self.lost:
                    continue
                effects = self.orders.effects(name, server, self.now)
                # A node that is behind or cannot write need not have the newest file yet.
                is_file_known = self.file_weight and not self.slow and not self.orders.full_disks
                in_file = weight == self.file_weight if is_file_known else weight >= FIRST_WEIGHT
                if weight not in effects and not (in_file and IN_FILE in effects):
                    wanted = " or ".join(
                        sorted(str(self.file_weight if each == IN_FILE else each) for each in effects)
                    )
                    text = f"{server} has weight {weight} on {name}, and not {wanted}"
                    self.violate("effect", text, *self.orders.circumstances[name, server])

    async def check_the_end(self):
        for name in NODES:
            await self.repair(name)
        await self.cluster.clock.advance_until(lambda: all(job.done() for job in self.jobs.values()), 300)
        for person, job in self.jobs.items():
            if not job.done():
                self.violate("end", f"the job of {person or 'the pipeline'} never ends")
                return
            job.result()
        await self.cluster.advance(max(RETURN_TIME, self.orders.last_expiry - self.now + SPREAD_TIME))
        await self.check_effects()
        tables = await self.tables()
        for server in SERVERS:
            names = [name for name in NODES if not self.orders.may_be_local(name, server, self.now)]
            if len({tables[name][server] for name in names}) > 1:
                found = ", ".join(f"{tables[name][server]} on {name}" for name in names)
                circumstances = set().union(*(self.orders.circumstances[name, server] for name in names))
                self.violate("effect", f"the nodes disagree about {server}: {found}", *circumstances)
        for node in self.cluster:
            await node.stop()
            await node.start()
        await self.cluster.advance(RETURN_TIME)
        for name, table in (await self.tables()).items():
            for server in SERVERS:
                if table[server] != tables[name][server]:
                    text = (
                        f"a restart of {name} changes {server} from {tables[name][server]} to {table[server]}"
                    )
                    self.violate("effect", text, *self.orders.circumstances[name, server])

    async def tables(self):
        """Return all weights. Those of the file count as one if a failed job has left its edit on a node."""
        limit = 100 if self.is_published else FIRST_WEIGHT
        tables = {name: await self.weights(name) for name in NODES}
        return {name: {server: min(each, limit) for server, each in tables[name].items()} for name in NODES}


async def play(history):
    """Return the violations."""
    random.seed(0)
    with tempfile.TemporaryDirectory() as directory:
        main = Path(directory, "keepalived.conf")
        main.write_text(MAIN)  # noqa: ASYNC240
        main.with_name("web.conf").write_text(service_text(FIRST_WEIGHT))
        async with run_cluster(main, *NODES, start=False) as cluster:
            for node in cluster:
                node.environment.etcd_link = Link(random.Random(node.name))
                await node.start()
            run = Run(cluster)
            await run.play(history)
            return run.violations


async def shorten(history, is_wanted):
    """Leave out ever smaller parts, while the history still has a violation that `is_wanted`."""
    size = len(history) // 2
    while size:
        for start in reversed(range(0, len(history), size)):
            shorter = history[:start] + history[start + size :]
            if any(map(is_wanted, await play(shorter))):
                history = shorter
        size //= 2
    return history


async def report(history, violation):
    def is_alike(other):
        return other.promise == violation.promise

    history = await shorten(history, is_alike)
    found = next(filter(is_alike, await play(history)), violation)
    causes = (f"  while {each}" for each in sorted(found.circumstances))
    return "\n".join([*(f"    {step}" for step in history), f"  {found.promise}: {found.text}", *causes])


async def main():
    parser = argparse.ArgumentParser(description="Play seeded histories of jobs and faults on a cluster.")
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0, metavar="SEED")
    args = parser.parse_args()
    failures = 0
    for seed in range(args.first, args.first + args.count):
        history = generate(seed)
        with contextlib.redirect_stdout(io.StringIO()):  # the logs of the daemons
            violations = await play(history)
            text = await report(history, violations[0]) if violations else ""
        if violations:
            failures += 1
            print(f"seed {seed}:\n{text}", flush=True)
    print(f"{failures} of {args.count} histories have violations")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
