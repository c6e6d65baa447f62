"""Seeded histories of two operators on three nodes, with restarts, signals and unrelated faults.

    PYTHONPATH=tests python -m lab.life_cycle_simulation --histories 10000
    PYTHONPATH=tests python -m lab.life_cycle_simulation --seed 17      # prints that history

Each operator has an own file on each node, and both edit the shared one. The invariants:

- held: no text that was refused as damaged, has not passed its trial or was rolled back runs, unless an
  operator asks for just that.
- refused: no reload applies a refused text without a confirmation.
- start: a start runs the files, unless one of them is damaged, or a change was undone since they last ran.
- lost: an acknowledged change stays until an operator takes it back, and no edit vanishes.
- undo: no undo fails, and all nodes reach it, those with a text of their own after one word. Each history
  ends with an undo, while every trial would fail.
"""

import asyncio
import sys
from collections import defaultdict

from keepalive_py.cluster.decisions.turns import digest_of, must_go_back, target
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.reloads import VersionOrigin
from keepalive_py.testing.etcd import URLS
from lab.cluster_simulation import main
from lab.cluster_world import Host, World

OPERATORS = ("shop", "blog")
KINDS = ("good", "good", "good", "good", "bad", "bad", "invalid", "unusable", "damaged")
STEPS = 30
PAUSES = (0.01, 0.03, 0.1, 0.2, 0.4, 1.0, 2.5)  # seconds between two steps
MAX_CALM_TIME = 60  # seconds in which the nodes have to connect and agree


def changes_in(text):
    """A text is its kind, and the numbers of all edits that have led to it."""
    return set(text.split()[1:])


class History:
    def __init__(self, seed):
        self.world = world = World(seed)
        self.chance = world.chance
        self.hosts = [Host(name, world, OPERATORS) for name in ("lvs1", "lvs2", "lvs3")]
        self.commands = {}  # the task of each operator
        self.edits = 0
        self.shared_edits = set()
        self.last_shared_edit = {}  # by host
        self.ran = {}  # the texts that have run last, by host
        self.held = defaultdict(set)  # the files that must not run, by host; each is a path with its text
        self.paused = set()  # the hosts that have undone a change since their files were accepted
        self.acknowledged = {}  # the text of each own file
        self.completed = set()  # the edits of the shared file whose rollout was acknowledged
        self.last_undo = 0  # its version
        self.undos = 0
        self.rollbacks = 0
        world.on_running = self._on_running
        world.on_refused = self._on_refused
        world.on_read = self._on_read
        world.on_passed = self._release
        world.on_complete = self._on_complete

    async def run(self):
        for host in self.hosts:
            host.start()
        await asyncio.sleep(1)
        for _ in range(2):
            await self.hosts[0].membership.publish({"version": 0, "reason": "", "at_once": True}, "root")
            await self._wait_for_agreement()
        commands = [self.reload, self.reload, self.try_edit, self.try_edit, self.put, self.put, self.put]
        commands += [self.confirm, self.accept, self.roll_back, self.undo, self.drop_edit, self.drop_edit]
        events = [self.signal, self.signal, self.restart, self.restart, self.restart, self.fault, self.repair]
        # Some histories lack a kind of step, or hardly any rollout would come to its end.
        commands = self.chance.sample(commands, self.chance.choice((4, 8, len(commands))))
        events = self.chance.sample(events, self.chance.choice((2, len(events))))
        for _ in range(STEPS):
            host = self.chance.choice([self.hosts[0], *self.hosts])
            if self.chance.random() < 0.6:
                self._command(self.chance.choice(commands), self.chance.choice(OPERATORS), host)
            else:
                event = self.chance.choice(events)
                self.world.note(f"-- {event.__name__} {host.name}")
                event(host)
            await asyncio.sleep(self.chance.choice(PAUSES))
        await self._end()

    # ------------------------------------------------------------ events

    def signal(self, host):
        host.daemon.signalled.set()

    def restart(self, host):
        if host.membership is not None:
            host.crash()
            asyncio.get_running_loop().call_later(self.chance.choice((0.2, 0.2, 0.2, 1, 12)), host.start)

    def fault(self, host):
        match self.chance.randrange(4):
            case 0:
                host.link.is_cut = True
                self.world.etcd.wake()
            case 1:
                host.link.loss = 0.25
            case 2:
                self.world.etcd.set_down([self.chance.choice(URLS)])
            case 3:
                self.world.fails_trials = True

    def repair(self, _host=None):
        for host in self.hosts:
            host.link.is_cut, host.link.loss = False, 0.0
        self.world.etcd.set_down(())
        self.world.fails_trials = False

    # ------------------------------------------------------------ commands

    def _command(self, command, operator, host):
        if not host.is_ready or (operator in self.commands and not self.commands[operator].done()):
            return

        async def run():
            self.world.note(f"-- {operator}: {command.__name__} {host.name}")
            try:
                await command(host, f"/{host.name}/{operator}.conf")
            except ApiError as error:
                self.world.note(f"{operator}: {error}")

        self.commands[operator] = asyncio.create_task(run())
        host.tasks.append(self.commands[operator])

    def _edit(self, path):
        self.edits += 1
        earlier = self.world.files[path].decode().partition(" ")[2]
        text = self.world.files[path] = f"{self.chance.choice(KINDS)} {earlier} {self.edits}".encode()
        self.world.note(f"{path} = {text}")
        return text

    async def _ask(self, path, request):
        text, rollbacks = self.world.files[path], self.rollbacks
        reply = await request
        if reply["finished"] and not reply["refused"] and rollbacks == self.rollbacks:
            self.world.counts["acknowledged reloads"] += 1
            self.acknowledged[path] = text

    async def reload(self, host, path):
        self._edit(path)
        await self._ask(path, host.daemon.requests.apply(confirm=False))

    async def confirm(self, host, path):
        await self._ask(path, host.daemon.requests.apply(confirm=True))

    async def try_edit(self, host, path):
        self._edit(path)
        await self._ask(path, self._try(host, accept=False))

    async def accept(self, host, path):
        await self._ask(path, self._try(host, accept=True))

    async def _try(self, host, accept):
        reply = await host.daemon.requests.try_files(1, confirm=False, accept=accept)
        return {**reply, "refused": reply["trial"]["failure"]}

    async def drop_edit(self, host, path):
        self.world.files[path] = self.acknowledged.get(path, b"good 0")

    async def roll_back(self, host, _path):
        self.rollbacks += 1
        for path in host.paths:
            self.acknowledged.pop(path, None)
        await host.daemon.requests.rollback(self.chance.choice(host.daemon.history.generations.all()).number)

    async def put(self, host, _path):
        change = self._edit(host.path).split()[-1]
        self.shared_edits.add(change)
        self.last_shared_edit[host] = change
        await asyncio.sleep(self.chance.choice((0, 0, 0.5)))
        change = self.last_shared_edit[host]  # the command is about the file, whoever has saved it last
        request = {"version": 0, "reason": "", "at_once": self.chance.random() < 0.2}
        undos = self.undos
        try:
            version = await host.membership.publish(request, "root")
        except ApiError as error:
            if "hold" not in error.details or self.chance.random() < 0.3:
                raise
            self.world.counts["words"] += 1
            version = await host.membership.publish({**request, "hold": error.details["hold"]}, "root")
        for _ in range(12):
            newest = host.membership._rollout.newest
            if newest.number != version["number"] or newest.failure:
                return
            if newest.is_complete and undos == self.undos:
                self.world.counts["acknowledged rollouts"] += 1
                self.completed.add(change)
                return
            await asyncio.sleep(0.5)

    async def undo(self, host, _path=""):
        self.undos += 1
        self.completed.clear()
        try:
            version = await host.membership.undo("", "root", is_confirmed=True)
        finally:
            self.undos += 1
            self.completed.clear()
        self.world.counts["undos"] += 1
        self.last_undo = max(self.last_undo, version["number"])
        return version

    # ------------------------------------------------------------ invariants

    def _on_refused(self, host, texts):
        edit = texts.items() - host.daemon.texts.items()
        damaged = {(path, text) for path, text in edit if text.startswith(b"damaged")}
        self.world.counts["refusals"] += 1
        self.held[host] |= damaged

    def _on_read(self, host, _texts):
        request = host.daemon.request
        if request is not None and request.trial_seconds is not None:
            self.paused.add(host)  # a crash may end the trial before it has applied the files

    def _release(self, host):
        """The texts that run are accepted. If all files are, each held file has changed."""
        self.held[host] -= host.daemon.texts.items()
        if host.daemon.running.loaded.instead_of is None:
            self.held[host].clear()
            self.paused.discard(host)

    def _on_complete(self, host):
        if host.daemon.request.generation:
            self.world.counts["rollbacks"] += 1

    def _on_running(self, host):
        texts, request = host.daemon.texts, host.daemon.request
        files = host.daemon.running.loaded.instead_of
        new = texts.items() - self.ran.get(host, {}).items()
        undone = self.ran.get(host, {}).items() - texts.items()
        self.ran[host] = texts
        self.world.note(f"{host.name} runs {list(texts.values())}")
        for path, text in texts.items():
            lost = changes_in(self.acknowledged.get(path, b"")) - changes_in(text)
            self.world.check(not lost, f"lost: {path} runs without the acknowledged edits {lost}")
        for path, text in self.held[host] & texts.items():
            self.world.check(self._is_asked_for(host, path, text, request), f"held: {host.name} runs {text}")
        if request is None and files is not None:
            has_cause = host in self.paused
            has_cause |= any(text.startswith(b"damaged") for text in files.capture.texts.values())
            self.world.check(has_cause, f"start: {host.name} does not run {files.capture.texts}")
            self.world.counts["starts under a hold"] += 1
        if request is not None and files is None and request.origin is VersionOrigin.NEW:
            is_refused = any(text.startswith((b"invalid", b"damaged")) for _, text in new)
            self.world.check(request.is_confirmed or not is_refused, f"refused: {host.name} runs {new}")
        if request is None or request.trial_seconds is None:
            self._release(host)
        elif files is None:
            self.held[host] |= new  # until it passes
        if request is not None and request.generation:
            self.paused.add(host)
            self.held[host] |= undone

    def _is_asked_for(self, host, path, text, request):
        if request is None:
            return False
        if request.is_confirmed or request.generation:
            return True
        if request.origin is not VersionOrigin.NEW:
            return path == host.path
        return request.trial_seconds is not None and not text.startswith(b"damaged")

    def _is_settled(self):
        if not all(host.is_ready and not host.membership.etcd_error for host in self.hosts):
            return False
        rollouts = [host.membership._rollout for host in self.hosts]
        newest = rollouts[0].newest
        is_idle = not any(host.daemon.life_cycle.is_busy for host in self.hosts)
        is_known = all(each.newest == newest and each.local.trial is None for each in rollouts)
        own_texts = (rollouts[0].own_texts() or {"nodes": ()})["nodes"]
        is_back = all(
            host.name in own_texts or (each.local.running and each.local.running.number >= self.last_undo)
            for host, each in zip(self.hosts, rollouts, strict=True)
        )
        is_passed_by_all = (
            not newest.is_rollback and not newest.failure and all(each._passed for each in rollouts)
        )
        has_ended = newest.is_complete or is_passed_by_all or (newest.failure and not must_go_back(newest))
        return (
            is_idle
            and is_known
            and is_back
            and has_ended
            and all(task.done() for task in self.commands.values())
        )

    async def _wait_for_agreement(self):
        for _ in range(2 * MAX_CALM_TIME):
            await asyncio.sleep(0.5)
            if self._is_settled():
                return
        self.world.check(False, f"undo: the nodes do not settle within {MAX_CALM_TIME} s")

    async def _end(self):
        check, host = self.world.check, self.chance.choice(self.hosts)
        self.repair()
        await self._wait_for_agreement()
        if self.world.violations:
            return
        accepted = await host.membership.content(target(host.membership._rollout.newest).number)
        check(
            self.completed <= changes_in(accepted), f"lost: the cluster has {accepted}, not {self.completed}"
        )
        self.world.note(f"-- the last undo, on {host.name}")
        self.world.fails_trials = True
        version = await self.undo(host)
        await self._wait_for_agreement()
        if own_texts := host.membership._rollout.own_texts():
            self.world.note(f"-- {own_texts['command']}")
            *_, number, _, word = own_texts["command"].split()
            request = {"version": int(number), "reason": "", "at_once": False, "hold": word}
            self.last_undo = (await host.membership.publish(request, "root"))["number"]
            await asyncio.sleep(2)
            await self._wait_for_agreement()
        kept = []
        for each in self.hosts:
            digests = {digest_of(each.running), digest_of(self.world.files[each.path])}
            check(digests == {version["digest"]}, f"undo: {each.name} runs {each.running}")
            kept += [text for name, text in each.state.files.items() if name.startswith("unpublished/")]
        for row in await host.membership.versions():
            kept.append(await host.membership.content(row["number"]))
            check(not (row["reason"] and row["failure"]), f"undo: {row} has failed")
        lost = self.shared_edits.difference(*map(changes_in, kept))
        check(not lost, f"lost: no file has the edits {lost}")


def simulate(seed):
    history = History(seed)
    history.world.run(history.run())
    return history.world


if __name__ == "__main__":
    sys.exit(main(simulate, __doc__))
