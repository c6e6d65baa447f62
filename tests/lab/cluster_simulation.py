"""Seeded histories of three nodes, six registered servers and an etcd, with faults and commands.

    PYTHONPATH=tests python -m lab.cluster_simulation --histories 10000
    PYTHONPATH=tests python -m lab.cluster_simulation --seed 17      # prints that history

A history ends with all faults repaired. The invariants:

- The failure of one etcd member removes no server, and no failure takes a healthy pool below its limit.
- No acknowledged order is lost or undone.
- At most one node is in maintenance, unless one was forced, or a restore lost a lock that not all nodes knew.
- All nodes end on the last good version. It harms none but a node that was away during its trials.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

from keepalive_py.cluster.decisions.turns import Version, target
from keepalive_py.cluster.etcd import EtcdClient, EtcdError
from keepalive_py.cluster.maintenance import DRAINED
from keepalive_py.cluster.membership import Membership
from keepalive_py.cluster.registrant import Registrant
from keepalive_py.cluster.versions import digest_of
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.control.http.errors import ApiError
from keepalive_py.health.override import Action, Override
from keepalive_py.node.drains import Drain
from keepalive_py.testing.etcd import URLS, Backup, Link, ModelGateway
from lab.cluster_world import FIRST_TEXT, Host, World

PREFIX = "/keepalive_py/web/"
SERVERS = tuple(f"10.0.0.{number}" for number in range(1, 7))
LIMIT = 1  # 20 % of the servers; a history is shorter than the window
OVERRIDDEN = SERVERS[:2]
STEPS = 24
PAUSES = (0.02, 0.1, 0.3, 1.0, 1.0, 3.0, 3.0, 18.0)  # seconds between two steps
CALM_TIME = 65.0  # seconds at the end: to connect, miss a server, and see it fail


@dataclass
class Command:
    """`value` is None for a deletion. `is_sure`: it was acknowledged."""

    value: str | None
    is_sure: bool = False


class History:
    def __init__(self, seed: int) -> None:
        self.world = world = World(seed)
        self.chance, self.etcd = world.chance, world.etcd
        self.hosts = [Host(name, world) for name in ("lvs1", "lvs2", "lvs3")]
        self.kind = self.chance.choice(("member", "network", "network", "restore", "restore", "restore"))
        self.links = {address: Link(self.chance) for address in SERVERS}
        self.registrants: dict[str, tuple[asyncio.Task[None], asyncio.Event]] = {}
        self.left: set[str] = set()  # servers that were told to deregister
        self.sure_to_leave: set[str] = set()
        self.orders: dict[str, list[Command]] = {server: [Command(None, True)] for server in OVERRIDDEN}
        self.seen: dict[tuple[str, str], int] = {}  # the last acknowledged order that a node has applied
        self.versions: list[Command] = []
        self.completed = 0  # index of the last version that all nodes ran
        self.exempt: set[str] = set()  # nodes that may be out of service together with another
        self.busy: set[str] = set()  # subjects of running commands
        self.backups: list[Backup] = []
        self.tasks: list[asyncio.Task[None]] = []
        self.client = self._client(Link(self.chance), URLS)
        world.on_override = self._check_override

    def _client(self, link: Link, urls: tuple[str, ...]) -> EtcdClient:
        return EtcdClient(ModelGateway(Cluster(endpoints=urls), self.etcd, link), PREFIX)

    async def run(self) -> None:
        await self._set_up()
        commands = [self.override, self.override, self.foreign_override, self.maintain, self.maintain]
        commands += [self.publish, self.publish, self.end_server]
        faults: list[Callable[[], None]] = [self.fail_member, self.compact]
        if self.kind != "member":
            faults += [self.cut_node, self.cut_servers, self.lose_replies, self.crash, self.crash, self.fill]
            faults += [self.lose_quorum, self.repair, self.repair]
        if self.kind == "restore":
            faults += [self.back_up, self.restore, self.restore, self.power_cut]
        for _ in range(STEPS):
            step = self.chance.choice(commands if self.chance.random() < 0.6 else faults)
            self.world.note(f"-- {step.__name__}")
            step()
            await asyncio.sleep(self.chance.choice(PAUSES))
            self._note_completion()
        self.repair()
        await asyncio.sleep(CALM_TIME)
        self._check_end()

    async def _set_up(self) -> None:
        for address in SERVERS:
            block = Cluster(endpoints=URLS[:1])
            client = self._client(self.links[address], block.endpoints)
            registrant, stopped = (
                Registrant(client, block, f"servers/shop/{address}:80", 1, 15),
                asyncio.Event(),
            )
            await registrant.start()
            task = asyncio.create_task(registrant.run(stopped, lambda _: None))
            self.registrants[address] = task, stopped
        for host in self.hosts:
            host.start()
        await asyncio.sleep(1.5)
        assert self.hosts[0].membership is not None
        await self.hosts[0].membership.publish({"version": 0, "reason": "", "at_once": True}, "root")
        self.versions.append(Command(FIRST_TEXT.decode(), True))
        await asyncio.sleep(3)
        self.world.on_pool = self._check_pool
        self.back_up()

    # ------------------------------------------------------------ faults

    def fail_member(self) -> None:
        self.etcd.set_down([self.chance.choice(URLS)])

    def lose_quorum(self) -> None:
        self.etcd.set_down(self.chance.sample(URLS, self.chance.choice((2, 3))))

    def compact(self) -> None:
        self.etcd.compact(self.etcd.revision)
        self.sure_to_leave.clear()  # a node that was away cannot find out why they are gone

    def fill(self) -> None:
        self.etcd.is_full = True

    def cut_node(self) -> None:
        self.chance.choice(self.hosts).link.is_cut ^= True
        self.etcd.wake()

    def cut_servers(self) -> None:
        for address in self.chance.sample(SERVERS, self.chance.randint(1, len(SERVERS))):
            self.links[address].is_cut = True

    def lose_replies(self) -> None:
        for host in self.hosts:
            host.link.loss = 0.25

    def crash(self) -> None:
        host = self.chance.choice(self.hosts)
        self.world.note(host.name)
        if host.membership is None:
            host.start()
        else:
            host.crash()
            if self.chance.random() < 0.5:
                asyncio.get_running_loop().call_later(0.5, self._start_if_off, host)

    def _start_if_off(self, host: Host) -> None:
        if host.membership is None:
            host.start()

    def back_up(self) -> None:
        self.backups.append(self.etcd.backup())

    def restore(self) -> None:
        for host in self.hosts:
            if "lock" + host.name in self.busy or (host.drain and not self._is_known_to_all(host.drain)):
                self.exempt.add(host.name)
        self.etcd.restore(self.chance.choice([*self.backups, None]), self.chance.choice((0, 0, 1000)))

    def _is_known_to_all(self, drain: Drain) -> bool:
        files = (host.state.files.get("cluster_orders.json", b"") for host in self.hosts)
        return all(f'created_at\\": {drain.created_at},'.encode() in file for file in files)

    def power_cut(self) -> None:
        for host in self.hosts:
            host.crash()
            asyncio.get_running_loop().call_later(self.chance.uniform(0.1, 5), self._start_if_off, host)
        self.restore()

    def repair(self) -> None:
        for link in (*self.links.values(), *(host.link for host in self.hosts)):
            link.is_cut, link.loss = False, 0.0
        self.etcd.is_full = False
        self.etcd.set_down(())
        for host in self.hosts:
            self._start_if_off(host)

    # ------------------------------------------------------------ commands

    def _command(
        self, subject: str, host: Host, work: Callable[[Membership], Coroutine[Any, Any, None]]
    ) -> None:
        """Run a command on a node, unless one for the same subject still runs."""
        if subject in self.busy or not host.is_ready or host.membership is None:
            return

        async def run(membership: Membership) -> None:
            try:
                await work(membership)
                self.world.note(f"{host.name}: {subject} acknowledged")
            except ApiError as error:
                self.world.note(f"{host.name}: {subject} failed: {error}")

        self.busy.add(subject)
        host.tasks.append(asyncio.create_task(run(host.membership)))
        host.tasks[-1].add_done_callback(lambda _: self.busy.discard(subject))

    def override(self) -> None:
        host, server = self.chance.choice(self.hosts), self.chance.choice(OVERRIDDEN)

        async def work(membership: Membership) -> None:
            orders = self.orders[server]
            is_deletion = ("", server) in host.overrides.by_key and self.chance.random() < 0.6
            index, command = len(orders), Command(None if is_deletion else str(len(orders)))
            orders.append(command)
            self.world.note(f"{host.name}: {server} {command}")
            if command.value is None:
                known = [*host.overrides.all_of(("", server)), *await membership.read_overrides([server])]
                await membership.delete_overrides([each for each in known if each.server == server], "root")
            else:
                now = round(time.time(), 3)
                override = Override(action=Action.DRAIN, server=server, by=command.value, created_at=now)
                await membership.put_overrides([override])
            command.is_sure, self.seen[host.name, server] = True, index
            self._check_override(host, server, host.overrides.by_key.get(("", server)))

        self._command(server, host, work)

    def foreign_override(self) -> None:
        """Write as etcdctl does. A restore can lose that before any node has seen it."""
        server = self.chance.choice(OVERRIDDEN)
        if server in self.busy or not all(each.is_sure for each in self.orders[server][-1:]):
            return
        command = Command(self.chance.choice((None, str(len(self.orders[server])))))

        async def work() -> None:
            self.orders[server].append(command)
            self.world.note(f"etcdctl: {server} {command}")
            with contextlib.suppress(EtcdError):
                if command.value is None:
                    await self.client.delete(f"overrides/{server}")
                else:
                    value = json.dumps({"action": "drain", "by": command.value})
                    await self.client.put(f"overrides/{server}", value)
                command.is_sure = self.kind != "restore"
            self.busy.discard(server)

        if self.etcd.has_quorum:
            self.busy.add(server)
            self.tasks.append(asyncio.create_task(work()))

    def maintain(self) -> None:
        host, force = self.chance.choice(self.hosts), self.chance.random() < 0.1

        async def work(membership: Membership) -> None:
            if host.drain is not None:
                host.drain = None
                self.exempt.discard(host.name)
                await membership.end_outage()
                return
            now = round(time.time(), 3)
            if force:
                self.exempt |= {
                    each.name for each in self.hosts if each.drain or "lock" + each.name in self.busy
                }
            await membership.begin_outage(DRAINED, "root", "", 0, force=force)
            out = {each.name for each in self.hosts if each.drain is not None}
            host.drain = Drain("root", "", now)
            if force or host.name in self.exempt:
                self.exempt |= {host.name, *out}
            self.world.check(out <= self.exempt, f"maintenance: {host.name} is drained with {out}")
            self.world.note(f"{host.name} is drained, force {force}")

        self._command("lock" + host.name, host, work)

    def publish(self) -> None:
        host = self.chance.choice(self.hosts)
        kind = self.chance.choice(
            ("good", "good", "good", "bad", "invalid", f"only {self.chance.choice(self.hosts).name}")
        )

        async def work(membership: Membership) -> None:
            command, before = Command(f"{kind} {len(self.versions)}"), self.world.files[host.path]
            self.versions.append(command)
            self.world.note(f"{host.name}: {command}")
            request = {"version": 0, "reason": "", "at_once": self.chance.random() < 0.2}
            edit = self.world.files[host.path] = str(command.value).encode()
            # The file has the edit only while it is read: a daemon that starts runs whatever it finds.
            asyncio.get_running_loop().call_soon(self._take_back, host, edit, before)
            await membership.publish(request, "root")
            command.is_sure = True

        self._command("version", host, work)

    def _take_back(self, host: Host, edit: bytes, before: bytes) -> None:
        if self.world.files[host.path] == edit:
            self.world.files[host.path] = before

    def end_server(self) -> None:
        address = self.chance.choice(SERVERS)
        task, stopped = self.registrants[address]
        if address in self.left | self.world.dead:
            return
        if self.chance.random() < 0.5:
            self.world.dead.add(address)
            task.cancel()
        else:
            self.left.add(address)
            stopped.set()
            if self.kind == "member":
                self.sure_to_leave.add(address)

    # ------------------------------------------------------------ invariants

    def _check_pool(self, host: Host) -> None:
        missing = set(SERVERS) - self.left - self.world.dead - host.pool
        limit = 0 if self.kind == "member" else LIMIT
        self.world.check(len(missing) <= limit, f"pool: {host.name} lacks the healthy {sorted(missing)}")

    def _check_override(self, host: Host, server: str, override: Override | None) -> None:
        orders, first = self.orders[server], self.seen.get((host.name, server), 0)
        value = override.by if override else None
        index = next((index for index in range(first, len(orders)) if orders[index].value == value), None)
        self.world.check(index is not None, f"order: {host.name} is back at {value} for {server}")
        if index is not None and value is not None and orders[index].is_sure:
            self.seen[host.name, server] = index

    def _note_completion(self) -> None:
        newest = self._newest()
        for index, command in enumerate(self.versions):
            text = str(command.value).encode()
            is_complete = newest is not None and newest.is_complete and newest.digest == digest_of(text)
            if is_complete and all(self._knows_complete(host, text) for host in self.hosts):
                self.completed = max(self.completed, index)

    def _knows_complete(self, host: Host, text: bytes) -> bool:
        running = host.membership._rollout.local.running if host.membership else None
        return running is not None and running.is_complete and running.digest == digest_of(text)

    def _newest(self) -> Version | None:
        return self.hosts[0].membership._rollout.newest if self.hosts[0].membership else None

    def _check_end(self) -> None:
        check = self.world.check
        gone = self.world.dead | self.sure_to_leave
        for host in self.hosts:
            check(set(SERVERS) - self.left - self.world.dead <= host.pool, f"pool: {host.name} lacks servers")
            check(not host.pool & gone, f"pool: {host.name} still has {sorted(host.pool & gone)}")
            assert host.membership is not None
            outage, out = host.membership._lock.outage, {each.name for each in self.hosts if each.drain}
            check(outage.node in out if outage else not out, f"maintenance: {outage} while {out} is drained")
        for server, orders in self.orders.items():
            overrides = (host.overrides.by_key.get(("", server)) for host in self.hosts)
            values = {override.by if override else None for override in overrides}
            allowed = {each.value for each in orders[last_sure(orders) :]}
            check(len(values) == 1 and values <= allowed, f"order: {server} ends as {values}, not {allowed}")
        self._check_versions()

    def _check_versions(self) -> None:
        check, newest, texts = self.world.check, self._newest(), [str(each.value) for each in self.versions]
        wanted = target(newest) if newest else None
        check(newest and (newest.is_complete or newest.failure), f"version: the rollout stands at {newest}")
        final = next((text for text in texts if wanted and digest_of(text.encode()) == wanted.digest), "")
        check(final and not final.startswith(("bad", "invalid")), f"version: the last good one is {final!r}")
        for host in self.hosts:
            has_followed = host.running == final.encode() and host.running in host.untried
            check(
                has_followed or not host.fails_with(host.running),
                f"version: {host.name} runs {host.running!r}",
            )
            check(host.membership and not host.membership._rollout.local.trial, "version: a trial is left")
            is_right = host.running == final.encode() == self.world.files[host.path]
            check(
                is_right or host.fails_with(final.encode()),
                f"version: {host.name} runs {host.running!r}, not {final}",
            )
        sure = last_sure(self.versions)
        later = [text for text in texts[sure:] if not text.startswith("good")]
        has_crashed = any("times while it tried" in line for line in self.world.trace)
        oldest = self.completed if later or has_crashed else sure
        check(
            final in texts[oldest:], f"version: the nodes end on {final!r}, which is before {texts[oldest]!r}"
        )


def last_sure(commands: list[Command]) -> int:
    return max(index for index, command in enumerate(commands) if command.is_sure)


def simulate(seed: int) -> World:
    history = History(seed)
    history.world.run(history.run())
    return history.world


def outcome_of(simulate: Callable[[int], World], seed: int) -> tuple[list[str], Counter[str]]:
    world = simulate(seed)
    return world.violations, world.counts


def main(simulate: Callable[[int], World], description: str) -> int:
    parser = argparse.ArgumentParser(description=description.partition("\n")[0])
    parser.add_argument("--histories", type=int, default=1000)
    parser.add_argument("--first", type=int, default=0, help="the seed to begin with")
    parser.add_argument("--seed", type=int, help="print this history")
    args = parser.parse_args()
    if args.seed is not None:
        world = simulate(args.seed)
        print("\n".join(world.trace))
        return bool(world.violations)
    failed, total = 0, Counter[str]()
    seeds = range(args.first, args.first + args.histories)
    with ProcessPoolExecutor() as pool:
        outcomes = pool.map(partial(outcome_of, simulate), seeds, chunksize=20)
        for seed, (violations, counts) in zip(seeds, outcomes, strict=True):
            total += counts
            if violations:
                failed += 1
                print(f"seed {seed}: {violations[0]}", flush=True)
    print(f"{args.histories} histories, {failed} with a violation")
    for subject, count in sorted(total.items()):
        print(f"{count} {subject}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(simulate, __doc__))
