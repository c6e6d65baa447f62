"""Seeded histories of a VRRP pair with rollbacks, failed trials, later edits, and a handler that restarts.

    PYTHONPATH=tests python -m lab.pair_histories 300
    PYTHONPATH=tests python -m lab.pair_histories 1 --first 17 --print

Both nodes get the same files, and a handler then restarts them, or sends SIGHUP under the name keepalived.
The oracle is the last release, which plays the same history in a process of its own. After no handler may the
pair have two masters, or a node keep an address that the files have retired, unless that release does too.

A change that was taken back on one node must stay back, even if that gives two masters. The releases differ
in which files run, so a later rollback or trial can take back different changes. The comparison of a history
ends there, and the output counts those deployments. The daemon is that of the test kit, and the verdict of a
trial is played.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import zlib
from collections import Counter
from pathlib import Path
from unittest import mock

import structlog
from releases import LAST_RELEASE
from releases.installation import source_of

from keepalive_py.control.reloads import ReloadRequest, TrialResult
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.trial.elections import Elections
from keepalive_py.daemon.trial.trial import NodeTrial
from keepalive_py.testing import run_daemon

# The values of each setting. The files begin with the first.
SETTINGS = {
    "name": ("pair", "couple"),
    "number": (7, 8, 9),
    "password": ("first", "second", "third", ""),
    "interval": (1, 2, 3),
    "version": (2, 3),
    "peer": ("127.0.0.2", "127.0.0.3", "127.0.0.4"),
    "address": ("192.0.2.11", "192.0.2.12", ""),
    "mail": ("192.0.2.25", "192.0.2.26", "", None),  # None: its instance is deleted
    "priority": (150, 140, 130),
    "scheduler": ("wrr", "sh", "wlc"),
    "weight": (1, 2, 3),
}
RETIRED = "global_defs {\nrouter_id spare\n}\n"
DEPLOYMENTS = 5
FAILURE = "clients fail"


def text_of(values):
    authentication = "authentication {{;auth_type PASS;auth_pass {password};}}" if values["password"] else ""
    mail = "vrrp_instance mail {{;interface lo;virtual_router_id 20;virtual_ipaddress {{;{mail};}};}}"
    lines = (
        "vrrp_instance {name} {{;interface lo;virtual_router_id {number};priority {priority}",
        "version {version};advert_int {interval};unicast_peer {{;{peer};}}",
        authentication if values["version"] == 2 else "",
        "virtual_ipaddress {{;192.0.2.10;{address};}};}}",
        "" if values["mail"] is None else mail,
        "virtual_server 192.0.2.10 80 {{;lb_algo {scheduler};lb_kind NAT;protocol TCP",
        "real_server 10.0.0.1 80 {{;weight {weight};}};}};",
    )
    return ";".join(lines).format(**values).replace(";", "\n")


def routers(config):
    """Return, for each virtual address, what two nodes must agree on to hear each other."""
    return {
        str(line.address): (
            each.virtual_router_id,
            each.version,
            each.authentication,
            each.unicast_peers,
            each.advert_interval if each.version != 3 else None,
        )
        for each in config.vrrp_instances.values()
        for line in each.virtual_addresses
    }


class Node:
    def __init__(self, directory, file):
        self._file = file
        self._options = Options(state_directory=str(directory))
        self._stack = contextlib.AsyncExitStack()

    async def stop(self):
        await self._stack.aclose()

    async def restart(self):
        await self.stop()
        daemon = run_daemon(self._file, sockets=False, options=self._options, strict=False)
        self.runtime = (await self._stack.enter_async_context(daemon)).runtime

    async def signal(self):
        await self.ask(is_unattended=True)

    async def ask(self, **request):
        return (await self.runtime.life_cycle.submit(ReloadRequest(**request)).result()).failure

    @property
    def text(self):
        return self.runtime.running.loaded.capture.texts[str(self._file)].decode()


def edited(chance, values, earlier):
    """Return the values after one commit, which often reverts or repeats a part of an earlier one."""
    values = dict(values)
    if chance.random() < 0.5:
        other = chance.choice(earlier)
        values |= {name: other[name] for name in SETTINGS if chance.random() < 0.8}
    for name in chance.sample(list(SETTINGS), chance.randint(1, 2)):
        values[name] = chance.choice(SETTINGS[name])
    return values


async def play(seed, directory):
    """Return each deployment of a history, with the pair's faults after it, and all that was taken back."""
    chance, file = random.Random(seed), directory / "keepalived.conf"
    commits = [{name: values[0] for name, values in SETTINGS.items()}]
    file.write_text(text_of(commits[0]))
    nodes = [Node(directory / name, file) for name in ("lb1", "lb2")]
    handler = chance.choice((Node.restart, Node.restart, Node.signal))
    steps, undone = [], []
    for node in nodes:
        await node.restart()
    for left in reversed(range(DEPLOYMENTS)):
        commits.append(edited(chance, commits[-1], commits))
        is_retired = not left and chance.random() < 0.2
        text = RETIRED if is_retired else text_of(commits[-1])
        file.write_text(text)
        story = "retire" if is_retired else str(dict(commits[-1].items() - commits[-2].items()))
        before = [node.runtime.history.current.number for node in nodes]
        if chance.random() < 0.15:
            if await nodes[0].ask(is_typed=True, trial_seconds=1) == FAILURE:
                undone.append([0, text, nodes[0].text])
            story += ", a failed trial on lb1"
        for node in nodes:
            await handler(node)

        one, other = (routers(node.runtime.running.config) for node in nodes)
        faults = ["two masters"] * any(one[address] != other[address] for address in one.keys() & other)
        faults += ["retired address"] * any(address not in text for address in (*one, *other))
        steps.append([f"{story}, {handler.__name__}", faults, zlib.crc32(repr(undone).encode())])
        if len(steps) == 1 or chance.random() < 0.15:
            for at in chance.choice(((0,), (0, 1))):
                ran = nodes[at].text
                await nodes[at].ask(is_typed=True, generation=before[at])
                undone.append([at, ran, nodes[at].text])
                steps[-1][0] += f", then a rollback of lb{at + 1}"
    for node in nodes:
        await node.stop()
    return steps


def play_all(seeds):
    results = []
    with (
        mock.patch.object(sys, "argv", ["/usr/sbin/keepalived"]),
        mock.patch.object(NodeTrial, "_wait_for_first_checks", mock.AsyncMock()),
        mock.patch.object(Elections, "recall", mock.AsyncMock()),
        mock.patch.object(NodeTrial, "watch", mock.AsyncMock(return_value=TrialResult(FAILURE))),
    ):
        for seed in seeds:
            with tempfile.TemporaryDirectory() as directory:
                results.append(asyncio.run(play(seed, Path(directory))))
    return results


def compare(seeds):
    """Return the seeds that do worse than the last release, and how many deployments have each fault."""
    command = [sys.executable, "-m", "lab.pair_histories", str(len(seeds)), f"--first={seeds[0]}", "--print"]
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
    # `-m` imports from the working directory first.
    output = subprocess.check_output(command, cwd=source_of(LAST_RELEASE), env=environment)
    worse, counts = [], Counter()
    for seed, ours, theirs in zip(seeds, play_all(seeds), json.loads(output), strict=True):
        for (_, our_faults, we_undid), (_, their_faults, they_undid) in zip(ours, theirs, strict=True):
            if we_undid != they_undid:
                counts["deployments not compared"] += 1
                continue
            counts.update(["deployments", *our_faults, *(f"{each}, last release" for each in their_faults)])
            if set(our_faults) - set(their_faults):
                worse.append(seed)
    return sorted(set(worse)), counts


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("count", type=int, help="number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--print", action="store_true", help="print the histories, and compare nothing")
    args = parser.parse_args()
    structlog.configure(processors=[], logger_factory=structlog.ReturnLoggerFactory())
    seeds = range(args.first, args.first + args.count)
    if args.print:
        print(json.dumps(play_all(seeds), indent=1))
        return 0
    worse, counts = compare(seeds)
    print(f"worse than the last release: {worse or 'none'}; {dict(sorted(counts.items()))}")
    return 1 if worse else 0


if __name__ == "__main__":
    sys.exit(main())
