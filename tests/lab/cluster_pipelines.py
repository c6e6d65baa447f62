"""Pipelines, emergency fixes and undos on a cluster of the test kit, with faults at random moments.

    PYTHONPATH=tests python -m lab.cluster_pipelines 200 [--first SEED]

Each commit and each fix gives a team's server a weight that no other has, so a table tells what runs. The
repository is a list in memory, because git would take most of the time; tests/unit/cluster/test_checkouts.py
has the real one. Nobody confirms anything. The promises:

- mixture: a node runs the weights of one commit, or files that somebody has edited on a node.
- success: after status 0, each node that follows etcd runs the commit, or something that was asked for later.
- order: no commit is published after a newer one, unless an undo has come between them.
- fix: no commit is published without a fix that a node has published, or runs.
- undone: no commit is published with all that an undo has taken back.
- end: after a repair, and a commit that corrects everything, one pipeline brings that to all nodes.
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
from keepalive_py.cluster.checkouts import Checkout, blob_id
from keepalive_py.testing import run_cluster
from lab.cluster_jobs import Step
from lab.repositories import ADDRESSES, MAIN, SIDE

NODES = ("lb1", "lb2", "lb3")
TEAMS = ("shop", "blog")
STEPS = 10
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
        def files(weights):
            return {f"teams/{team}.conf": text_of(team, weights[team]).encode() for team in TEAMS}

        number = int(directory)
        blobs = {}
        for each in range(number, -1, -1):
            before = files(self.commits[each - 1]) if each else {}
            texts = files(self.commits[each]).items() - before.items()
            blobs[f"{each:010}"] = [blob_id(text) for _, text in texts]
        return Checkout({"keepalived.conf": MAIN.encode(), **files(self.commits[number])}, list(blobs), blobs)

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
        self.correct()
        result = await self.cluster.clock.run(self.pipeline(NODES[0], len(self.commits) - 1))
        self.check(result.status == 0, "end", result)
        await self.check_versions()


async def play(history):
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
            return run


async def main():
    parser = argparse.ArgumentParser(description="Play seeded histories of pipelines on a cluster.")
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0, metavar="SEED")
    args = parser.parse_args()
    failures = pipelines = successes = 0
    for seed in range(args.first, args.first + args.count):
        history = generate(seed)
        with contextlib.redirect_stdout(io.StringIO()):  # the logs of the daemons
            run = await play(history)
        failures += bool(run.violations)
        pipelines, successes = pipelines + len(run.asked), successes + run.successes
        if run.violations:
            print(f"seed {seed}:", *history, *run.violations, sep="\n    ", flush=True)
    print(
        f"{failures} of {args.count} histories have violations; {successes} of {pipelines} pipelines passed"
    )
    return bool(failures)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
