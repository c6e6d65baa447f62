"""Real replicators on a virtual clock, with models of conntrack, ECMP and the links between the nodes.

    PYTHONPATH=tests python -m lab.replication_simulation COUNT [FIRST-SEED]

A history has clients whose ports recur, and one disturbance at a time. These laws must hold:

- A connection goes on, unless it moved before it was MAX_YOUTH old, or is silent until its copies expire.
- A port can be used again MIN_REST after its connection has ended.
- After FORGET_TIME no node has it as open, unless the only node that saw its end is out of reach.
- A node that says that its connections are copied has each on another node.
"""

import asyncio
import contextlib
import itertools
import math
import random
import selectors
import sys
from dataclasses import dataclass, field
from unittest import mock

from keepalive_py.kernel.codecs.conntrack_changes import (
    ENDS_RECORDS,
    RECORDS,
    decode_flow,
    extract_server_ends,
)
from keepalive_py.sessions.replication import peer, replicator
from keepalive_py.sessions.replication.messages import Settings
from keepalive_py.sessions.replication.pending import LINGER_TIME
from lab.conntrack_model import CLOSE, ESTABLISHED, TIME_WAIT, TIMEOUTS, Conntrack, now

CLIENT, VIP = bytes((198, 51, 100, 7)), bytes((192, 0, 2, 10))
CLIENTS, DISTURBANCES = 24, 8
MAX_YOUTH, MIN_REST, FORGET_TIME = 0.6, 1.0, 3.0  # s
RETRANSMISSIONS = (
    0.2,
    0.4,
    0.8,
    1.6,
    1.6,
)  # s; then a packet passes, and its sender gets a reset
SETTLE_TIME = 8.0  # s after a disturbance


class Violation(AssertionError):
    pass


class Loop(asyncio.SelectorEventLoop):
    """Its time passes only while nothing is to be done."""

    def __init__(self):
        self.now, selector = 1000.0, selectors.SelectSelector()
        selector.select = lambda timeout: setattr(self, "now", self.now + timeout) or []
        super().__init__(selector)

    def time(self):
        return self.now

    def add_reader(self, source, callback):
        source[0].readers[source[1]] = callback

    def remove_reader(self, source):
        del source[0].readers[source[1]]


class Stream:
    """One direction of a connection between members, as the StreamWriter and its transport."""

    def __init__(self, world, source, target):
        self.world, self.ends, self.transport = world, (source, target), self
        self.reader, self._queue, self._is_closed = asyncio.StreamReader(), [], False

    def writelines(self, messages):
        self._send(b"".join(messages))

    def write(self, message):
        self._send(message)

    def abort(self):
        self._send(None)
        self._is_closed = True

    def _send(self, data):
        if self.world.cut_off in self.ends:
            self._is_closed = True  # nothing after a gap may arrive
        if data != b"" and not self._is_closed:
            self._queue.append(data)
            asyncio.get_running_loop().call_later(self.world.delays.uniform(0.001, 0.02), self._deliver)

    def _deliver(self):
        data = self._queue.pop(0)
        self.reader.feed_eof() if data is None else self.reader.feed_data(data)

    async def drain(self):
        pass

    def is_closing(self):
        return False

    def get_write_buffer_size(self):
        return 0

    def get_extra_info(self, name):
        return (self.ends[0], 0)


@dataclass
class Connection:
    port: int
    began: float
    translation: bytes = field(default=b"", repr=False)
    ended: float = 0.0
    may_be_lost: bool = False
    may_be_left: bool = False
    pause: float = 0.0  # at most, between its packets


class Node:
    def __init__(self, number, members):
        self.address, self.local = members[number], bytes((10, 200, number, 1))
        self.settings = Settings(
            self.address, members, 0, "", "", "", ((VIP, 6, 80),), (self.local,), (), 0.25, b""
        )
        self.kernel, self.replicator = Conntrack(), None
        self.takes_clients = self.takes_answers = True

    async def start(self):
        self.kernel.forget_events()
        self.replicator = replicator.Replicator(self.settings, self.kernel)
        await self.replicator.start()

    async def stop(self):
        stopping, self.replicator = self.replicator, None
        await stopping.close()


class World:
    def __init__(self, seed):
        self.chance, self.delays = random.Random(seed), random.Random(seed)
        members = tuple(f"10.3.0.{number + 1}" for number in range(self.chance.choice((2, 3, 3, 4))))
        self.nodes = [Node(number, members) for number in range(len(members))]
        self.listeners, self.connections, self.tasks = {}, {}, []
        self.cut_off, self.salt, self.story, self.calm_since, self.died_at = "", 0, [], 0.0, 0.0

    # ------------------------------------------------------------ the network

    async def start_server(self, serve, address, port, ssl):
        self.listeners[address] = serve
        return mock.NonCallableMock(close=lambda: self.listeners.pop(address))

    async def open_connection(self, address, port, ssl, local_addr):
        if self.cut_off in (address, local_addr[0]):
            await asyncio.sleep(1)
            raise OSError("no route")
        if address not in self.listeners:
            raise ConnectionRefusedError("refused")
        there, back = Stream(self, local_addr[0], address), Stream(self, address, local_addr[0])
        self.tasks.append(asyncio.create_task(self.listeners[address](there.reader, back)))
        return back.reader, there

    def node_of(self, ends):
        """Return the node to which the switches send a packet."""
        _, _, source_port, target, target_port = ENDS_RECORDS[4].unpack(ends)
        nodes = [node for node in self.nodes if (node.takes_clients if target == VIP else node.takes_answers)]
        owners = [node for node in nodes if node.local == target]
        return (
            owners[0]
            if owners
            else nodes[hash((source_port, target_port, self.salt)) % 997 * len(nodes) // 997]
        )

    def send_resets(self, resets):
        for ends, _ in resets:
            self.node_of(ends).kernel.forward(ends, "RST")

    # ------------------------------------------------------------ clients

    async def client(self, port):
        chance, ends = random.Random(self.chance.random()), ENDS_RECORDS[4].pack(6, CLIENT, port, VIP, 80)
        while True:
            await asyncio.sleep(MIN_REST + chance.expovariate(chance.choice((3, 1, 0.1))))
            before, connection = self.connections.get(port), Connection(port, now())
            connection.may_be_lost = connection.may_be_left = bool(before and before.may_be_left)
            self.connections[port] = connection
            try:
                await self.converse(connection, ends, chance)
            except Violation:
                if not connection.may_be_lost:
                    raise
                connection.may_be_left = True
            connection.ended = now()

    async def converse(self, connection, ends, chance):
        for delay in (1, 2, 4, 0):  # a member that returns spreads old entries for some seconds
            if answers := self.shake_hands(connection, ends, chance):
                break
            await asyncio.sleep(delay)
        else:
            raise Violation(f"a leftover on {self.node_of(ends).address} blocks {connection}")
        pause = connection.pause = chance.choice((0.1, 0.3, 2, 10, 60))
        for _ in range(chance.choice((0, 1, 3, 10))):
            await asyncio.sleep(chance.uniform(0, pause))
            await self.send(connection, ends)
            await self.send(connection, answers)
        await asyncio.sleep(chance.uniform(0, pause))
        if self.calm_since < connection.began < now() - MAX_YOUTH:  # all nodes have cleared its port
            connection.may_be_left = False
        first, second = chance.sample((ends, answers), 2)
        if chance.random() < 0.3:
            kernel = self.node_of(first).kernel
            if not kernel.forward(first, "RST") and not all(node.replicator for node in self.nodes):
                connection.may_be_left = True  # nobody can ask, and the other side stays open, too
        else:
            await self.send(connection, first, "FIN")
            await self.send(connection, second, "FIN")

    def shake_hands(self, connection, ends, chance):
        """Return the ends of the answers; None if they go elsewhere, or the entry is another node's."""
        node = self.node_of(ends)
        if (entry := node.kernel.lookup(ends)) and entry.state in (TIME_WAIT, CLOSE):
            node.kernel.destroy(entry)
        server = bytes((10, 3, 0, chance.choice((11, 12))))
        for port in itertools.count(connection.port, 1000):
            record = RECORDS[4].pack(6, CLIENT, connection.port, VIP, 80, node.local, port, server, 80, 0)
            if not node.kernel.lookup(extract_server_ends([record])[0]):
                break
        record = entry.record if (entry := node.kernel.lookup(ends)) else record
        (answers,) = extract_server_ends([record])
        if self.node_of(answers) is not node or decode_flow(record).local != node.local:
            node.kernel.reopened.append(answers)
            return None
        connection.translation, connection.began = record[:-1], now()
        node.kernel.open(connection.translation)
        return answers

    async def send(self, connection, ends, flag=""):
        for delay in RETRANSMISSIONS:
            if translation := self.node_of(ends).kernel.forward(ends, flag):
                break
            await asyncio.sleep(delay)
        if translation != connection.translation:
            how = "sends it astray" if translation else "does not find it"
            raise Violation(f"{connection} is lost: {self.node_of(ends).address} {how}")

    # ------------------------------------------------------------ disturbances

    async def pause(self):
        await asyncio.sleep(self.chance.choice((0.1, 1, 5, 20, 100)) * self.chance.uniform(0.5, 1))

    async def change_the_hash(self, node):
        self.salt += 1
        self.move(node, clients=True)

    async def drain(self, node):
        self.move(node, clients=False)
        await self.pause()
        self.move(node, clients=True)

    async def withdraw(self, node):
        self.move(node, clients=False, answers=False)
        await self.pause()
        await self.come_back(node)

    async def restart_the_daemon(self, node):
        """The kernel goes on."""
        await node.stop()
        await asyncio.sleep(self.chance.uniform(0.1, 1))
        self.note_loss_of_events(1.5)
        await node.start()

    async def lose_the_way_to_the_others(self, node):
        self.fall_silent(node)
        await asyncio.sleep(peer.SILENCE_LIMIT + 1)
        await self.pause()
        self.cut_off = ""
        await self.come_back(node)

    async def die(self, node):
        self.fall_silent(node)
        await node.stop()
        await self.pause()
        self.cut_off, node.kernel = "", Conntrack()
        await node.start()
        await self.come_back(node)

    def fall_silent(self, node):
        """Nobody renews the copies of a dead node's connection before its next packet."""
        for each in self.connections.values():
            each.may_be_lost |= each.began < self.died_at and each.pause > TIMEOUTS.copy / 3
        self.cut_off, self.died_at = node.address, now()
        self.note_loss_of_events(LINGER_TIME + MAX_YOUTH)
        self.move(node, clients=False, answers=False)

    def move(self, node, *, clients, answers=True):
        """A young connection may be unknown, or meet a leftover of its port."""
        node.takes_clients, node.takes_answers = clients, answers
        for connection in self.connections.values():
            connection.may_be_lost |= connection.began > now() - MAX_YOUTH

    def note_loss_of_events(self, seconds):
        for connection in self.connections.values():
            connection.may_be_left |= max(connection.ended, connection.began) > now() - seconds

    async def come_back(self, node):
        """As a daemon waits for the members and for its checks, and then announces the local routes first."""
        await asyncio.sleep(peer.MAX_RETRY_DELAY + 2)
        self.move(node, clients=False)
        await asyncio.sleep(1)
        self.move(node, clients=True)

    # ------------------------------------------------------------ laws

    def holders(self, connection):
        return {
            node.address
            for node in self.nodes
            if (entry := node.kernel.lookup(connection.translation[:13]))
            and (entry.translation, entry.state) == (connection.translation, ESTABLISHED)
        }

    def check(self):
        if not all(node.replicator.status().is_copied for node in self.nodes):
            if not any(each.may_be_left or each.may_be_lost for each in self.connections.values()):
                raise Violation("a node never says that its connections are copied")
            return
        for connection in self.connections.values():
            holders = self.holders(connection)
            if connection.may_be_left or connection.may_be_lost or not connection.translation:
                continue
            if 0 < connection.ended < now() - FORGET_TIME and holders:
                raise Violation(f"{connection} has ended, and is open on {sorted(holders)}")
            is_closing = any(
                (entry := node.kernel.lookup(connection.translation[:13])) and entry.fins
                for node in self.nodes
            )
            if (
                not connection.ended
                and not is_closing
                and connection.began < now() - MAX_YOUTH
                and len(holders) < 2
            ):
                raise Violation(f"all nodes say that they may stop, but {connection} is only on {holders}")

    async def disturb(self):
        await asyncio.sleep(SETTLE_TIME)
        kinds = (self.change_the_hash, self.drain, self.withdraw, self.restart_the_daemon, self.die)
        for _ in range(DISTURBANCES):
            kind, node = (
                self.chance.choice((*kinds, self.lose_the_way_to_the_others)),
                self.chance.choice(self.nodes),
            )
            self.story.append(f"{now():.2f} {kind.__name__} {node.address}")
            self.calm_since = math.inf
            await kind(node)
            self.calm_since = now() + peer.MAX_RETRY_DELAY
            self.story.append(f"{now():.2f} over")
            await asyncio.sleep(SETTLE_TIME)
            self.check()

    async def run(self):
        for node in self.nodes:
            await node.start()
        await asyncio.sleep(1)
        tasks = [self.disturb(), *(self.client(port) for port in range(2000, 2000 + CLIENTS))]
        done, _ = await asyncio.wait(map(asyncio.create_task, tasks), return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()


def simulate(seed, history=World.run):
    """Raise Violation."""
    world, log = World(seed), mock.NonCallableMock(guard=lambda what: contextlib.nullcontext())
    with (
        mock.patch.multiple(asyncio, open_connection=world.open_connection, start_server=world.start_server),
        mock.patch.multiple(
            replicator, create_contexts=lambda _: (None, None), send_resets=world.send_resets
        ),
        mock.patch.multiple(replicator, log=log, MAX_COUNT_DUTY_CYCLE=1e9),
        mock.patch.object(peer, "log", log),
        asyncio.Runner(loop_factory=Loop) as runner,
    ):
        try:
            runner.run(history(world))
        except Violation as violation:
            story, time = "; ".join(world.story), runner.get_loop().time()
            raise Violation(f"seed {seed}, at {time:.2f}: {violation}\nafter {story}") from None


if __name__ == "__main__":
    count, first = (*map(int, sys.argv[1:]), 0)[:2]
    failures = 0
    for each in range(first, first + count):
        try:
            simulate(each)
        except Violation as error:
            failures += 1
            print(error, flush=True)
    print(f"{failures} of {count} histories violate a law")
    sys.exit(bool(failures))
