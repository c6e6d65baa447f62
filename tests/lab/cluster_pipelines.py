"""Pipelines, emergency fixes and all ways back on a cluster of the test kit, with faults at random moments.

    PYTHONPATH=tests python -m lab.cluster_pipelines 200 [--first SEED]

Each commit and each fix gives a team's server a weight that no other has, so a table tells what runs. The
repository is a list in memory, because git would take most of the time; tests/unit/cluster/test_checkouts.py
has the real one. A history has two parts. In the first (`Run`), pipelines overlap, and nobody confirms
anything. The promises:

- mixture: a node runs the weights of one commit, or files that somebody has edited on a node.
- success: after status 0, each node that follows etcd runs the commit, or something that was asked for later.
- order: no commit is published after a newer one, unless an undo has come between them.
- fix: no commit is published without a fix that a node has published, or runs.
- undone: no commit is published with all that an undo has taken back.

In the second (`Incidents`), one command follows the other. Operators go back by `undo`, `put --version`,
`config rollback` and edits, nodes are absent, etcd is restored, and some refusals are confirmed.
The promises:

- back: nothing that an operator has taken back begins to run again, unless a word has confirmed it.
- loud: after status 0, all present nodes run the same weights.

Each part closes with the same promise:

- end: once all nodes are present, a commit that corrects everything reaches all, with at most one word.
"""

import argparse
import asyncio
import contextlib
import io
import itertools
import random
import re
import sys
import tempfile
from pathlib import Path
from unittest import mock

from keepalive_py.cli.commands.daemon import checkout
from keepalive_py.cluster.checkouts import Checkout
from keepalive_py.testing import run_cluster
from lab.cluster_jobs import Step
from lab.repositories import ADDRESSES, MAIN, SIDE

NODES = ("lb1", "lb2", "lb3")
TEAMS = ("shop", "blog")
STEPS = 10
INCIDENTS = 10  # steps of the second part
WAYS_BACK = ("undo", "version", "rollback", "rollback", "edit")
EVENTS = ("commit", "commit", "retry", "revert", "files", "word", "late", "stop", "cut", "return", "restore")
PUT = ("cluster", "config", "put")
CALM_TIME = 8.0  # s in which a rollout ends, or a node that returns catches up


def text_of(team, weight):
    server = f"real_server 10.0.0.1 80 {{\nweight {weight}\n}}\n"
    return f"virtual_server {ADDRESSES[team]} 80 {{\nprotocol TCP\nlb_kind DR\nlb_algo wrr\n{server}}}\n"


def generate(seed):
    chance = random.Random(seed)
    actions = ["commit", "commit", "commit", "retry", *chance.sample(["undo", "undo", "fix", "edit"], 2)]
    actions += ["correct", chance.choice(["stop", "kill", "cut", "fill"])]
    return [
        Step(
            chance.choice([0, 0.1, 1, 4, 4]),
            chance.choice(NODES),
            chance.choice(actions),
            person=chance.choice(TEAMS),
            value=chance.randrange(3),  # the commits by which a retried job is behind
        )
        for _ in range(STEPS)
    ]


def generate_incidents(seed):
    chance = random.Random(f"incidents {seed}")
    ways_back = chance.sample(WAYS_BACK, 2)
    later = [chance.choice(ways_back if chance.random() < 0.25 else EVENTS) for _ in range(INCIDENTS - 3)]
    return [
        Step(0, chance.choice(NODES), action, person=chance.choice(TEAMS), value=chance.randrange(1, 4))
        for action in ("commit", "commit", ways_back[0], *later)
    ]


def word_in(result):
    return next(iter(re.findall(r"--confirm ([\w,-]+)", result.stderr)), None)


class Run:
    """Pipelines run at any time. An operator first lets them end, so that it is known what the step meets."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.violations = []
        self.commits = [dict.fromkeys(TEAMS, 1)]
        self.weights = itertools.count(2)
        self.jobs = []
        self.away = set()
        self.edited = []  # the weights that operators have written on nodes
        self.fixes = {}  # by team, the weights that commits must have
        self.undone = {}  # by team, the weight that an undo has taken back
        self.published = {}  # the commit of each version
        self.asked = []  # the weights of each pipeline that has begun
        self.successes = 0

    def check(self, holds, promise, text):
        if not holds:
            self.violations.append(f"{promise}: at {self.cluster.clock.elapsed:.1f} s {text}")

    def read_checkout(self, directory, _patterns):
        number = int(directory)
        files = {f"teams/{team}.conf": text_of(team, self.commits[number][team]).encode() for team in TEAMS}
        commits = [f"{each:010}" for each in range(number, -1, -1)]
        return Checkout({"keepalived.conf": MAIN.encode(), **files}, commits)

    async def running(self, name):
        table = await self.cluster[name].table()
        return {team: table[f"TCP {ADDRESSES[team]}:80"]["10.0.0.1:80"] for team in TEAMS}

    async def pipeline(self, name, number):
        weights, fixes, undone = self.commits[number], dict(self.fixes), dict(self.undone)
        self.asked.append(weights)
        result = await self.cluster[name].ctl("cluster", "config", "put", str(number))
        if version := re.search(r"(?m)^version (\d+) is published", result.stdout):
            self.published[int(version[1])] = number
            history = self.commits[: number + 1]
            for team, weight in fixes.items():
                self.check(any(each[team] == weight for each in history), "fix", f"{weights} lacks {fixes}")
            is_back = undone and undone.items() <= weights.items()
            self.check(not is_back, "undone", f"{weights} brings {undone} back")
        if result.status == 0:
            self.successes += 1
            self.undone = {} if version else self.undone
            for other in set(NODES) - self.away:
                runs = await self.running(other)
                is_later = runs in self.commits[number:]
                self.check(is_later, "success", f"{other} runs {runs} after a pipeline for {weights}")
        return result

    async def settle(self):
        """Repair all nodes, and wait for the pipelines."""
        was_busy = self.away or not all(job.done() for job in self.jobs)
        for name in sorted(self.away):
            node = self.cluster[name]
            node.recover_disk()
            node.recover_etcd()
            await node.start()
        await self.cluster.clock.advance_until(lambda: all(job.done() for job in self.jobs), 200)
        for job in self.jobs:
            job.result()
        await self.cluster.advance(CALM_TIME * (2 if self.away else 1) if was_busy else 1)
        self.away.clear()

    async def check_versions(self):
        """Forget those so far, because an undo follows."""
        rows = await self.cluster.clock.run(self.cluster[NODES[0]].control.get("/v1/cluster/versions"))
        kept = sorted(row["number"] for row in rows if row["number"] in self.published and not row["failure"])
        # A version that another has replaced during its rollout is dropped if that one fails.
        complete = {row["number"] for row in rows if row["is_complete"]}
        has_failure = any(row["failure"] for row in rows)
        commits = [self.published[each] for each in kept if each in complete or not has_failure]
        self.check(commits == sorted(commits), "order", f"the commits were published as {commits}")
        self.published.clear()

    async def operate(self, step):
        await self.settle()
        node = self.cluster[step.node]
        before = await self.running(step.node)
        if step.action == "undo":
            await self.check_versions()
            result = await node.ctl("cluster", "config", "undo", "--yes")
            after = await self.running(step.node)
            if result.status == 0:
                self.fixes = {}
                if "takes back" in result.stdout and before in self.commits:
                    self.undone = dict(before.items() - after.items())
        elif not self.fixes:
            weight = next(self.weights)
            (node.config_file.parent / f"teams/{step.person}.conf").write_text(text_of(step.person, weight))
            self.edited.append({**before, step.person: weight})
            if step.action == "edit":
                await node.ctl("reload", "--preview")
            words = ("reload", "--confirm") if step.action == "edit" else ("cluster", "config", "put")
            if (await node.ctl(*words)).status == 0:
                self.fixes[step.person] = weight
            else:
                (node.config_file.parent / f"teams/{step.person}.conf").write_text(
                    text_of(step.person, before[step.person])
                )
            await self.cluster.advance(1)

    async def cause(self, step):
        """One node at a time has a fault, and not one on which a pipeline may run."""
        if self.away or step.node == NODES[0] or self.fixes:
            return
        self.away.add(step.node)
        node = self.cluster[step.node]
        if step.action in ("stop", "kill"):
            await getattr(node, step.action)()
        else:
            {"cut": node.fail_etcd, "fill": node.fill_disk}[step.action]()

    def correct(self):
        """Commit the fixes, and then new weights in place of all that may have been undone."""
        self.commits.append({**self.commits[-1], **self.fixes})
        self.commits.append({team: next(self.weights) for team in TEAMS})

    async def play(self, history):
        await self.cluster.advance(2)
        assert (await self.cluster.clock.run(self.pipeline(NODES[0], 0))).status == 0
        for step in history:
            await self.cluster.advance(step.pause)
            if step.action in ("undo", "fix", "edit"):
                await self.operate(step)
            elif step.action in ("commit", "retry", "correct"):
                if step.action == "commit":
                    self.commits.append({**self.commits[-1], step.person: next(self.weights)})
                elif step.action == "correct":
                    self.correct()
                number = max(0, len(self.commits) - 1 - (step.value if step.action == "retry" else 0))
                name = NODES[0] if step.node in self.away else step.node
                self.jobs.append(asyncio.create_task(self.pipeline(name, number)))
            else:
                await self.cause(step)
            for name in set(NODES) - self.away:
                runs = await self.running(name)
                self.check(runs in self.asked + self.edited, "mixture", f"{name} runs {runs}")
        await self.settle()
        await self.check_versions()
        await self.finish()

    async def finish(self):
        await self.settle()
        self.correct()
        self.fixes = {}
        command = (*PUT, str(len(self.commits) - 1))
        result = await self.cluster[NODES[0]].ctl(*command)
        if word := word_in(result):
            result = await self.cluster[NODES[0]].ctl(*command, "--confirm", word)
        runs = [await self.running(name) for name in NODES]
        self.check(result.status == 0 and runs == [self.commits[-1]] * len(NODES), "end", f"{runs} {result}")


class Incidents:
    """Goes on where a `Run` has ended. Each action is a method, which gets the step and a present node."""

    def __init__(self, run):
        self.run = run
        self.cluster = run.cluster
        self.etcd = run.cluster[NODES[0]].environment.etcd
        self.backup = self.etcd.backup()
        # The pairs of team and weight that operators have taken back: on all nodes, and on single ones.
        self.undone = set()
        self.rolled_back = {name: set() for name in NODES}
        self.own = {}  # for each node with a text of its own, the action that has caused it
        self.seen = dict.fromkeys(NODES, run.commits[-1])  # what each node ran at the last look
        self.stopped = set()

    async def look(self):
        for name in sorted(set(NODES) - self.stopped):
            runs = await self.run.running(name)
            returned = (runs.items() - self.seen[name].items()) & (self.undone | self.rolled_back[name])
            self.run.check(not returned, "back", f"{name} runs {sorted(returned)} again")
            self.seen[name] = runs

    async def watch(self, work):
        """Look at the nodes several times in each trial, until the work is done."""
        task = asyncio.ensure_future(work)
        while not task.done():
            await self.cluster.advance(0.4)
            await self.look()
        return task.result()

    async def ctl(self, node, *words):
        result = await self.watch(node.start_ctl(*map(str, words)))
        if result.status == 0 and words[0] == "cluster":
            runs = [self.seen[name] for name in NODES if name not in self.run.away]
            self.run.check(runs == runs[:1] * len(runs), "loud", f"the nodes run {runs} after {words}")
        return result

    async def wanted(self):
        """Return the number and the weights of the version that all nodes should run."""
        get = self.cluster[NODES[0]].control.get
        newest = (await self.cluster.clock.run(get("/v1/cluster")))["newest_version"]
        number = newest["good"] if newest["failure"] else newest["number"]
        files = (await self.cluster.clock.run(get(f"/v1/cluster/versions/{number}")))["files"]
        weights = {team: int(re.search(r"weight (\d+)", files[f"teams/{team}.conf"])[1]) for team in TEAMS}
        return number, weights

    # ------------------------------------------------------------ ways back

    async def take_cluster_back(self, node, *words):
        """The operator has asked for all that the older version has."""
        undone, self.undone = self.undone, set()
        _, before = await self.wanted()
        await self.ctl(node, *words)
        _, after = await self.wanted()
        self.undone = (undone | before.items()) - after.items()

    async def do_undo(self, _step, node):
        await self.take_cluster_back(node, "cluster", "config", "undo", "--yes")

    async def do_version(self, step, node):
        number, _ = await self.wanted()
        await self.take_cluster_back(node, *PUT, "--version", max(1, number - step.value))

    async def take_node_back(self, step, *commands):
        """This needs no etcd."""
        name = step.node
        before = self.seen[name]
        for words in commands:
            await self.cluster[name].ctl(*words)
        self.seen[name] = await self.run.running(name)
        if self.seen[name] != before:
            self.own[name] = step.action
            self.rolled_back[name] = before.items() - self.seen[name].items()

    async def do_rollback(self, step, _node):
        if step.node not in self.stopped and step.node not in self.own:
            status = await self.cluster.clock.run(self.cluster[step.node].control.get("/v1/config"))
            number = max(1, status["generation"] - step.value)
            await self.take_node_back(step, ("config", "rollback", str(number)))

    async def do_edit(self, step, _node):
        if step.node not in self.stopped and step.node not in self.own:
            self.file_of(step).write_text(text_of(step.person, next(self.run.weights)))
            await self.take_node_back(step, ("reload", "--preview"), ("reload", "--confirm"))

    def file_of(self, step):
        return self.cluster[step.node].config_file.parent / f"teams/{step.person}.conf"

    # ------------------------------------------------------------ later events

    async def publish(self, node, weights):
        self.run.commits.append(weights)
        return await self.ctl(node, *PUT, len(self.run.commits) - 1)

    async def do_commit(self, step, node):
        return await self.publish(node, {**self.run.commits[-1], step.person: next(self.run.weights)})

    async def do_retry(self, step, node):
        await self.ctl(node, *PUT, max(0, len(self.run.commits) - step.value))

    async def do_revert(self, step, node):
        """Git returns to what a node runs."""
        await self.publish(node, self.seen[step.node])

    async def do_files(self, step, node):
        """Publishing the edit that a node runs would be that operator's own decision."""
        if node.name == step.node and self.own.get(step.node) != "edit":
            before = self.file_of(step).read_text()
            edit = text_of(step.person, next(self.run.weights))
            self.file_of(step).write_text(edit)
            if (await self.ctl(node, *PUT)).status and self.file_of(step).read_text() == edit:
                self.file_of(step).write_text(before)

    async def do_word(self, step, node, failing=None):
        """A word covers the present nodes, and only for a version that becomes complete."""
        word = word_in(await self.do_commit(step, node))
        if word is None:
            return
        undone, rolled_back = self.undone, self.rolled_back
        self.undone = set()
        self.rolled_back = {name: rolled_back[name] if name in self.run.away else set() for name in NODES}
        if failing is not None:
            failing.fill_disk()
        result = await self.ctl(node, *PUT, len(self.run.commits) - 1, "--confirm", word)
        if failing is None:
            self.run.check(result.status == 0, "end", f"the word is not enough: {result}")
            return
        failing.recover_disk()
        await self.watch(asyncio.sleep(2 * CALM_TIME))
        if (await self.wanted())[1] != self.run.commits[-1]:
            self.undone, self.rolled_back = undone, rolled_back
            for name in NODES:
                returned = self.seen[name].items() & rolled_back[name]
                self.run.check(not returned, "back", f"{name} runs {returned} after a failed version")

    async def do_late(self, step, _node):
        """A confirmed version fails on the last node."""
        last = max(set(NODES) - self.run.away)
        await self.do_word(step, self.cluster[NODES[0]], self.cluster[last])

    async def do_stop(self, step, _node):
        if step.node != NODES[0] and not self.run.away:
            self.run.away.add(step.node)
            self.stopped.add(step.node)
            await self.cluster[step.node].stop()

    async def do_cut(self, step, _node):
        if step.node != NODES[0] and not self.run.away:
            self.run.away.add(step.node)
            self.cluster[step.node].fail_etcd()
            await self.cluster.advance(20)  # its lease ends

    async def do_return(self, *_):
        await self.run.settle()
        self.stopped.clear()

    async def do_restore(self, *_):
        self.etcd.set_down(re.findall(r"endpoint (\S+)", SIDE))  # this ends the connections of the nodes
        self.etcd.restore(self.backup)
        await self.cluster.advance(30)  # the leases of the backup end

    async def play(self, history):
        for step in history:
            node = self.cluster[NODES[0] if step.node in self.run.away else step.node]
            await getattr(self, f"do_{step.action}")(step, node)
            await self.watch(asyncio.sleep(1))
            _, wanted = await self.wanted()
            for name in set(self.own) - self.run.away:
                if self.seen[name] == wanted:  # the cluster has this text now
                    del self.own[name]
                    self.rolled_back[name] = set()
        await self.do_return()
        await self.look()
        await self.run.finish()


async def play(history, incidents=()):
    """Return the run, which has the violations."""
    random.seed(0)
    with tempfile.TemporaryDirectory() as directory:
        main = Path(directory, "keepalived.conf")
        main.with_name("teams").mkdir()
        texts = {f"teams/{team}.conf": text_of(team, 1) for team in TEAMS}
        for name, text in {**texts, main.name: MAIN, "keepalive_py.conf": SIDE}.items():
            Path(directory, name).write_text(text)  # noqa: ASYNC240
        async with run_cluster(main, *NODES) as cluster:
            run = Run(cluster)
            with mock.patch.object(checkout, "read_checkout", run.read_checkout):
                await run.play(history)
                if incidents:
                    await Incidents(run).play(incidents)
            return run


async def main():
    parser = argparse.ArgumentParser(description="Play seeded histories of pipelines on a cluster.")
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0, metavar="SEED")
    args = parser.parse_args()
    failures = pipelines = successes = 0
    for seed in range(args.first, args.first + args.count):
        history, incidents = generate(seed), generate_incidents(seed)
        with contextlib.redirect_stdout(io.StringIO()):  # the logs of the daemons
            run = await play(history, incidents)
        failures += bool(run.violations)
        pipelines, successes = pipelines + len(run.asked), successes + run.successes
        if run.violations:
            print(f"seed {seed}:", *history, "then", *incidents, *run.violations, sep="\n    ", flush=True)
    print(
        f"{failures} of {args.count} histories have violations; {successes} of {pipelines} pipelines passed"
    )
    return bool(failures)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
