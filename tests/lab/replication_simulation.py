"""Real replicators on a virtual clock, with models of conntrack, ECMP and the links between the nodes.

    PYTHONPATH=tests python -m lab.replication_simulation COUNT [FIRST-SEED]

A history has clients whose ports recur, and one disturbance at a time. These properties must hold:

- A connection goes on.
- A port can be used again MIN_REST after its connection has ended.
- After FORGET_TIME no node has it as open.
- Each node says that its connections are copied, and each is on another node.

An `Exemption` waives one property for one connection. The seed fixes the whole history.
"""

import asyncio
import contextlib
import enum
import gc
import heapq
import itertools
import math
import random
import sys
from collections import Counter
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest import mock

from keepalive_py.kernel.codecs.conntrack_changes import (
    FIVE_TUPLES,
    RECORDS,
    decode_flow,
    extract_server_tuples,
)
from keepalive_py.sessions.replication import peer, replicator, server
from keepalive_py.sessions.replication.messages import Settings
from lab.conntrack_model import CLOSE, ESTABLISHED, TIME_WAIT, Conntrack, now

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
REPORT_TIME = 0.25  # s until the members know of an end
BLUR_TIME = 0.3  # s within which the order of events on two nodes is unknown


class Exemption(enum.Enum):
    """The limits of replication in the manual. The first expires at MAX_YOUTH, and the second with a packet
    after FORGET_TIME. The others expire when a lasting connection takes the port, or with the entry."""

    MOVED_YOUNG = "lost: it moved before it was copied"
    FAILED_YOUNG = "lost: its node failed before it was copied"
    NO_END = "left: it was lost, and has no end"
    WITNESS_DIED = "left: the only node that saw its end died at once"
    RESET_UNKNOWN = "left: its reset met a node that could not fetch it"
    END_MISTAKEN = "left: it moved and ended at once, in an entry of its port's last use"


class Violation(AssertionError):
    pass


class Call(list):
    """Time, number, callback, arguments and context. A list compares faster than the handles of asyncio."""

    def cancel(self):
        self[2] = None


class Loop(asyncio.BaseEventLoop):
    """Its time passes only while nothing is to be done. Calls for the same time keep their order."""

    def __init__(self):
        super().__init__()
        self.now, self._calls, self._numbers = 1000.0, [], itertools.count()

    def call_at(self, when, callback, *args, context=None):
        heapq.heappush(self._calls, call := Call((when, next(self._numbers), callback, args, context)))
        return call

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self.now + delay, callback, *args, context=context)

    def call_soon(self, callback, *args, context=None):
        return self.call_at(self.now, callback, *args, context=context)

    call_soon_threadsafe = call_soon

    def _run_once(self):
        self.now, _, callback, args, context = heapq.heappop(self._calls)
        if callback:
            callback(*args) if context is None else context.run(callback, *args)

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
        self.world.counts["bytes"] += len(data or b"")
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
        return (self.ends[1], 0)


@dataclass
class Connection:
    port: int
    began: float
    translation: bytes = field(default=b"", repr=False)
    ended: float = 0.0
    home: str = ""  # the node of its handshake
    witness: str = ""  # the node that saw its end
    closed_at: float = 0.0  # when it did
    is_closing: bool = False
    may_be_lost: Exemption | None = None
    may_be_left: Exemption | None = None


class Node:
    def __init__(self, number, members, skew):
        self.address, self.local = members[number], bytes((10, 200, number, 1))
        self.settings = Settings(
            self.address, members, 0, "", "", "", ((VIP, 6, 80),), (self.local,), (), 0.25, b""
        )
        self.kernel, self.replicator = Conntrack(skew), None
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
        self.nodes = [Node(number, members, self.chance.uniform(-900, 900)) for number in range(len(members))]
        self.listeners, self.connections, self.tasks = {}, {}, []
        self.cut_off, self.salt, self.story = "", 0, []
        self.users, self.counts = {}, Counter()  # the last connection of each translation
        self.lasted = {}  # by port: the begin of the last connection that all members were told of
        self.calm_since = 0.0

    # ------------------------------------------------------------ the network

    async def start_server(self, serve, address, port):
        self.listeners[address] = serve
        return SimpleNamespace(close=lambda: self.listeners.pop(address))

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
        _, _, source_port, target, target_port = FIVE_TUPLES[4].unpack(ends)
        nodes = [node for node in self.nodes if (node.takes_clients if target == VIP else node.takes_answers)]
        owners = [node for node in nodes if node.local == target]
        return (
            owners[0]
            if owners
            else nodes[hash((source_port, target_port, self.salt)) % 997 * len(nodes) // 997]
        )

    def send_resets(self, resets):
        for ends, _ in resets:
            self.forward(ends, "RST")

    def forward(self, ends, flag):
        node = self.node_of(ends)
        translation = node.kernel.forward(ends, flag)
        if translation and (flag == "RST" or (flag and not translation.startswith(ends))):
            connection = self.users[translation]
            connection.witness, connection.closed_at = node.address, now()
            if node.address != connection.home and now() < connection.began + BLUR_TIME:
                timestamp = node.kernel.lookup(ends).timestamp - node.kernel.skew
                if timestamp < connection.began - BLUR_TIME:
                    connection.may_be_left = Exemption.END_MISTAKEN
        return translation

    # ------------------------------------------------------------ clients

    async def client(self, port):
        chance, ends = random.Random(self.chance.random()), FIVE_TUPLES[4].pack(6, CLIENT, port, VIP, 80)
        while True:
            await asyncio.sleep(MIN_REST + chance.expovariate(chance.choice((3, 1, 0.1))))
            connection = self.connections[port] = Connection(port, now())
            self.counts["connections"] += 1
            try:
                await self.converse(connection, ends, chance)
            except Violation:
                if not connection.may_be_lost:
                    raise
                self.counts[connection.may_be_lost.value] += 1
                connection.may_be_left = Exemption.NO_END
            connection.ended = now()

    async def converse(self, connection, ends, chance):
        for delay in (1, 2, 4, 0):
            if answers := self.shake_hands(connection, ends, chance):
                break
            await asyncio.sleep(delay)
        else:
            raise Violation(f"a leftover on {self.node_of(ends).address} blocks {connection}")
        pause = chance.choice((0.1, 0.3, 2, 10, 60))
        for _ in range(chance.choice((0, 1, 3, 10))):
            await asyncio.sleep(chance.uniform(0, pause))
            await self.send(connection, ends)
            await self.send(connection, answers)
        await asyncio.sleep(chance.uniform(0, pause))
        if self.calm_since < connection.began < now() - MAX_YOUTH:
            self.lasted[connection.port] = connection.began
        first, second = chance.sample((ends, answers), 2)
        connection.is_closing = True
        if chance.random() < 0.3:
            await self.reset(connection, first)
        else:
            await self.send(connection, first, "FIN")
            await self.send(connection, second, "FIN")

    async def reset(self, connection, ends):
        """Nobody repeats a reset, so the other side stays open if it does not pass."""
        node = self.node_of(ends)
        is_young = self.has_moved_young(connection, ends)
        if self.forward(ends, "RST") == connection.translation:
            return
        could_fetch = self.can_fetch(node, connection)
        await asyncio.sleep(0.05)
        if not connection.witness and (is_young or not could_fetch or not self.can_fetch(node, connection)):
            connection.may_be_left = Exemption.RESET_UNKNOWN

    def can_fetch(self, node, connection):
        if not node.replicator or node.address == self.cut_off:
            return False
        members = node.replicator.status().peers
        running = {each.address for each in self.nodes if each.replicator and each is not node}
        return any(members[each].is_connected for each in self.holders(connection) & running - {self.cut_off})

    def has_moved_young(self, connection, ends):
        return connection.began > now() - MAX_YOUTH and self.node_of(ends).address != connection.home

    def shake_hands(self, connection, ends, chance):
        """Return the ends of the answers; None if they go elsewhere, or the entry is another node's."""
        node = self.node_of(ends)
        if (entry := node.kernel.lookup(ends)) and entry.state in (TIME_WAIT, CLOSE):
            node.kernel.destroy(entry)
        server = bytes((10, 3, 0, chance.choice((11, 12))))
        for port in itertools.count(connection.port, 1000):
            record = RECORDS[4].pack(6, CLIENT, connection.port, VIP, 80, node.local, port, server, 80, 0)
            if not node.kernel.lookup(extract_server_tuples([record])[0]):
                break
        record = entry.record if (entry := node.kernel.lookup(ends)) else record
        (answers,) = extract_server_tuples([record])
        if self.node_of(answers) is not node or decode_flow(record).local != node.local:
            node.kernel.reopened.append(answers)
            return None
        connection.translation, connection.began = record[:-1], now()
        connection.home, self.users[connection.translation] = node.address, connection
        node.kernel.open(connection.translation)
        return answers

    async def send(self, connection, ends, flag=""):
        is_young = self.has_moved_young(connection, ends)
        for delay in RETRANSMISSIONS:
            if translation := self.forward(ends, flag):
                break
            await asyncio.sleep(delay)
        if translation != connection.translation:
            if translation and is_young:  # it has met the last use of its port
                connection.may_be_lost = Exemption.MOVED_YOUNG
            if translation and translation.startswith(ends):  # that server does not know the connection
                self.forward(*extract_server_tuples([translation + bytes(1)]), "RST")
            how = "sends it astray" if translation else "does not find it"
            raise Violation(f"{connection} is lost: {self.node_of(ends).address} {how}")
        if now() > connection.began + FORGET_TIME:  # no entry of the port's last use has carried it
            connection.may_be_lost = None

    # ------------------------------------------------------------ disturbances

    async def pause(self):
        (longest,) = self.chance.choices((0.1, 1, 5, 20, 100), weights=(6, 6, 6, 2, 1))
        await asyncio.sleep(longest * self.chance.uniform(0.5, 1))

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
        await node.start()

    async def kill_the_daemon(self, node):
        """It sends nothing that it has held back."""
        with mock.patch.object(node.replicator._sender, "_peers", ()):
            await self.restart_the_daemon(node)

    async def lose_the_way_to_the_others(self, node):
        self.fall_silent(node)
        await asyncio.sleep(peer.SILENCE_LIMIT + 1)
        await self.pause()
        self.cut_off = ""
        await self.come_back(node)

    async def die(self, node):
        self.fall_silent(node)
        for each in self.connections.values():
            if each.witness == node.address and each.closed_at > now() - REPORT_TIME:
                each.may_be_left = Exemption.WITNESS_DIED
        await node.stop()
        await self.pause()
        self.cut_off, node.kernel = "", Conntrack(-now())
        await node.start()
        await self.come_back(node)

    def fall_silent(self, node):
        for each in self.connections.values():
            if each.home == node.address and each.began > now() - MAX_YOUTH:
                each.may_be_lost = Exemption.FAILED_YOUNG
        self.cut_off = node.address
        self.move(node, clients=False, answers=False)

    def move(self, node, *, clients, answers=True):
        node.takes_clients, node.takes_answers = clients, answers

    async def come_back(self, node):
        """As a daemon waits for the members and for its checks, and then announces the local routes first."""
        await asyncio.sleep(peer.MAX_RETRY_DELAY + 2)
        self.move(node, clients=False)
        await asyncio.sleep(1)
        self.move(node, clients=True)

    # ------------------------------------------------------------ properties

    def holders(self, connection):
        return {
            node.address
            for node in self.nodes
            if (entry := node.kernel.lookup(connection.translation[:13]))
            and (entry.translation, entry.state) == (connection.translation, ESTABLISHED)
        }

    def check(self):
        for node in self.nodes:
            for entry in node.kernel.all():
                if entry.state == ESTABLISHED:
                    self.check_entry(node, self.users[entry.translation])
        for node in self.nodes:
            if not node.replicator.status().is_copied:
                raise Violation(f"{node.address} never says that its connections are copied")
        for connection in filter(self.is_lasting, self.connections.values()):
            if len(holders := self.holders(connection)) >= 2:
                continue
            if not connection.may_be_lost:
                raise Violation(f"all nodes say that they may stop, but {connection} is only on {holders}")
            self.counts[connection.may_be_lost.value] += 1

    def is_lasting(self, connection):
        is_open = connection.translation and not connection.is_closing and not connection.ended
        return is_open and connection.began < now() - MAX_YOUTH

    def check_entry(self, node, connection):
        self.counts["entries inspected"] += 1
        current = self.connections[connection.port]
        if current is not connection and self.is_lasting(current) and self.holders(current):
            raise Violation(f"{node.address} would send {current} the way of {connection}")
        if 0 < connection.ended < now() - FORGET_TIME:
            if not connection.may_be_left or self.lasted.get(connection.port, 0) > connection.began:
                raise Violation(f"{connection} has ended, and is open on {node.address}")
            self.counts[connection.may_be_left.value] += 1

    async def disturb(self):
        await asyncio.sleep(SETTLE_TIME)
        kinds = (self.change_the_hash, self.drain, self.withdraw, self.restart_the_daemon, self.die)
        for _ in range(DISTURBANCES):
            kind, node = (
                self.chance.choice((*kinds, self.kill_the_daemon, self.lose_the_way_to_the_others)),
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
        tasks = list(map(asyncio.create_task, tasks))
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in filter(asyncio.Task.done, tasks):
            task.result()


def simulate(seed, history=World.run):
    """Return the world at its end. Raise Violation."""
    world, quiet = World(seed), lambda *_, **__: None
    log = SimpleNamespace(guard=contextlib.nullcontext, info=quiet, condition=quiet)
    error = world.chance.choice((0, 0, 3600, -5))  # of a member's time of day
    with (
        mock.patch.multiple(asyncio, open_connection=world.open_connection, start_server=world.start_server),
        mock.patch.multiple(
            replicator, create_contexts=lambda _: (None, None), send_resets=world.send_resets
        ),
        mock.patch.multiple(replicator, log=log, time=SimpleNamespace(thread_time=float)),
        mock.patch.multiple(peer, log=log, time=SimpleNamespace(time=now)),
        mock.patch.object(server, "time", SimpleNamespace(time=lambda: now() + error)),
        asyncio.Runner(loop_factory=Loop) as runner,
    ):
        try:
            runner.run(history(world))
        except Violation as violation:
            story, time = "; ".join(world.story), runner.get_loop().time()
            raise Violation(f"seed {seed}, at {time:.2f}: {violation}\nafter {story}") from None
    return world


def describe(counts):
    names = ("connections", "entries inspected", *(exemption.value for exemption in Exemption))
    return "\n".join(f"{counts[name]:9} {name}" for name in names)


if __name__ == "__main__":
    count, first = (*map(int, sys.argv[1:]), 0)[:2]
    gc.freeze()
    gc.set_threshold(100_000)
    failures, counts = 0, Counter()
    for each in range(first, first + count):
        try:
            counts += simulate(each).counts
        except Violation as error:
            failures += 1
            print(error, flush=True)
        if not (done := each - first + 1) % 500 and done < count:
            print(f"{done} histories so far, {failures} with a violation", flush=True)
    print(describe(counts))
    print(f"{failures} of {count} histories violate a property")
    sys.exit(bool(failures))
