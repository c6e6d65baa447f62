"""Test that a service which stays below 80 % of its limits loses no more clients than without them.

A crowd of clients connects, something happens to it, it leaves, and the next crowd comes. Both twins get the
same clients and lose the same packets, so the test needs no exemption for chance.
"""

import asyncio
import contextlib
import random
import socket
from ipaddress import ip_address
from typing import NamedTuple

from keepalive_py.lab.daemons import installed_program
from keepalive_py.net import Endpoint
from keepalive_py.system.process import raise_descriptor_limit
from lab.neighbour import require_unrest
from lab.shared_node.node import FORGED, abort, open_socket
from lab.shared_node.overloads import ADDRESSES, encode_syn
from lab.shared_node.twins import CHECK_PORT, ECHO, HANG_UP, NODES, PORT, Server, Site, Twin, losing

SHARE = 0.79  # of each limit, which the clients use
PATIENCE = 22.0  # s; a SYN is repeated after the removal of a silent server, also on a busy machine
COPY_TIME = 1.5  # s after which a connection has a copy
SWEEP_TIME = 0.5  # s within which the kernel frees the place of a connection that has ended
LATECOMERS = 4  # clients that come while a silent server is still in the pool
FLOOD_STEPS = 30  # of 0.1 s each
ROUTES = ((1,), (2,), NODES)


class History(NamedTuple):
    seed: int
    max_connections: int
    max_connection_rate: int  # 0: none
    syn_proxy: bool
    events: tuple[str, ...]


def generate(seed):
    chance = random.Random(seed)
    syn_proxy = chance.random() < 0.5
    death = chance.choice(["power loss", "power loss", "crash"])
    events = chance.sample([death, "lossy link", "move", "move and return", "short clients"], 3)
    if syn_proxy:
        events.insert(chance.randrange(4), "flood")
    return History(seed, chance.randint(20, 80), chance.choice([0, 40, 200]), syn_proxy, tuple(events))


class Result(NamedTuple):
    history: History
    visits: int
    lost_with_limits: int
    lost_without: int
    dropped_packets: int  # by the limits; a client that repeats its SYN in time is not lost
    losses: tuple[str, ...]  # when and how, with limits

    @property
    def is_good(self):
        return self.lost_with_limits <= self.lost_without

    def __str__(self):
        return (
            f"{'ok' if self.is_good else 'WORSE'}: {self.history}\n"
            f"  of {self.visits} clients {self.lost_with_limits} lost with limits, and {self.lost_without} "
            f"without; {self.dropped_packets} packets dropped; {sorted(set(self.losses))}"
        )


class Player:
    """Plays a history on one twin."""

    def __init__(self, site, twin, history):
        self.visits = 0
        self.losses = []
        self._site = site
        self._twin = twin
        self._history = history
        self._chance = random.Random(history.seed)
        self._loop = asyncio.get_running_loop()
        self._size = int(SHARE * history.max_connections)
        self._crowd = []
        self._route = ()
        self._event = "start"
        self._turn = asyncio.Lock()
        self._lasting, self._mortal = (Server(site.server, address) for address in twin.servers)
        self._checked = Server(site.server, twin.servers[1], CHECK_PORT)

    async def play(self):
        with (
            contextlib.closing(self._lasting),
            contextlib.closing(self._mortal),
            contextlib.closing(self._checked),
        ):
            await self._site.wait_for_mortal(self._twin, "up")
            await self._reroute()
            await self._gather()
            for event in self._history.events:
                self._event = event
                await getattr(self, "_" + event.replace(" ", "_"))()
                await asyncio.sleep(self._chance.choice([0, 0.6, 1.2]))
                await self._gather()
            for connection in self._crowd:
                abort(connection)

    async def _visit(self, lost_packet=""):
        """A client connects, and joins the crowd if it is served."""
        if rate := self._history.max_connection_rate:
            async with self._turn:
                await asyncio.sleep(1 / (SHARE * rate))
        self.visits += 1
        connection = open_socket(self._site.client)
        try:
            async with asyncio.timeout(PATIENCE):
                with losing(connection) if lost_packet == "SYN" else contextlib.nullcontext():
                    connection.connect_ex((self._twin.address, PORT))
                await self._wait_connected(connection)
                with losing(connection) if lost_packet == "request" else contextlib.nullcontext():
                    connection.send(ECHO)
                if await self._loop.sock_recv(connection, 1) != ECHO:
                    raise ConnectionAbortedError
            self._crowd.append(connection)
        except OSError as error:
            self.losses.append(f"{self._event}: {type(error).__name__}")
            abort(connection)

    async def _wait_connected(self, connection):
        is_writable = asyncio.Event()
        self._loop.add_writer(connection, is_writable.set)
        try:
            await is_writable.wait()
        finally:
            self._loop.remove_writer(connection)

    async def _gather(self):
        await asyncio.gather(*(self._visit() for _ in range(self._size - len(self._crowd))))

    def _leave(self, staying=0):
        while len(self._crowd) > staying:
            self._crowd.pop().close()

    async def _ask_all(self, request):
        async def ask(connection):
            try:
                async with asyncio.timeout(PATIENCE):
                    connection.send(request)
                    await self._loop.sock_recv(connection, 1)
            except OSError as error:
                self.losses.append(f"{self._event}: {type(error).__name__} of an open connection")

        await asyncio.gather(*map(ask, self._crowd))

    async def _reroute(self):
        self._route = self._chance.choice([route for route in ROUTES if route != self._route])
        await self._site.route(self._twin, self._route)

    async def _power_loss(self):
        self._leave(staying=self._size - LATECOMERS)
        await asyncio.sleep(0.5)
        self._route = self._route[:1]  # with ECMP, chance would decide how many meet the silent server
        await self._site.route(self._twin, self._route)
        self._mortal.lose_power()
        async with asyncio.TaskGroup() as latecomers:
            for _ in range(LATECOMERS):
                latecomers.create_task(self._visit())
                await asyncio.sleep(0.4)
            async with self._turn:  # a removal before the last SYN would spare a client of only one twin
                self._checked.lose_power()
        await self._site.wait_for_mortal(self._twin, "down")
        self._leave()

    async def _crash(self):
        self._mortal.close()
        self._checked.close()
        await self._site.wait_for_mortal(self._twin, "down")
        self._leave()

    async def _lossy_link(self):
        """A client's last data is lost, and so arrives after both FINs. The next crowd has losses too."""
        await self._ask_all(HANG_UP)
        await asyncio.sleep(SWEEP_TIME)  # only then could the late data take the places again
        for connection in self._crowd:
            with contextlib.suppress(OSError), losing(connection):
                connection.send(b".")
        self._leave()
        await asyncio.sleep(0.5)
        await asyncio.gather(*map(self._visit, self._chance.choices(["", "SYN", "request"], k=self._size)))

    async def _move(self):
        await asyncio.sleep(COPY_TIME)
        await self._reroute()
        await self._ask_all(ECHO)
        self._leave()

    async def _move_and_return(self):
        """The crowd leaves by another way than it came, and the next one takes the first way."""
        first = self._route
        await self._move()
        await asyncio.sleep(self._chance.uniform(0.5, 3))
        self._route = first
        await self._site.route(self._twin, first)

    async def _short_clients(self):
        lost_before = len(self.losses)
        for _ in range(self._size):
            self._leave(staying=self._size - 1)
            await self._visit()
            if len(self.losses) > lost_before:  # each further one would take PATIENCE
                return

    async def _flood(self):
        self._leave()
        flood = asyncio.create_task(self._send_syns(self._chance.choice([10, 30, 100])))
        await asyncio.sleep(1)
        await self._gather()
        await flood

    async def _send_syns(self, in_each_step):
        target = Endpoint(ip_address(self._twin.address), PORT)
        with open_socket(self._site.client, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for step in range(FLOOD_STEPS):
                for number in range(in_each_step):
                    source = Endpoint(ADDRESSES[FORGED][1 + step], 2000 + number)
                    raw.sendto(encode_syn(source, target, number), (self._twin.address, 0))
                await asyncio.sleep(0.1)


def twins_of(history, index):
    common = "syn_proxy\n" if history.syn_proxy else ""
    limits = f"max_connections {history.max_connections}\nmax_connection_rate {history.max_connection_rate}\n"
    return Twin(2 * index + 1, common + limits), Twin(2 * index + 2, common)


def compare(histories, directory, dataplane, program=None, *, has_neighbour=False):
    """Play the histories at the same time, and return a `Result` for each."""
    raise_descriptor_limit(print)
    pairs = [twins_of(history, index) for index, history in enumerate(histories)]

    async def play(history, pair):
        limited, unlimited = (Player(site, twin, history) for twin in pair)
        await asyncio.sleep(pairs.index(pair))  # their busiest moments do not coincide
        await asyncio.gather(limited.play(), unlimited.play())
        rows = await site.describe(pair[0])
        dropped = sum(limit["dropped_packets"] for row in rows for limit in row["limits"].values())
        lost = tuple(limited.losses)
        return Result(history, limited.visits, len(lost), len(unlimited.losses), dropped, lost)

    async def play_all():
        return await asyncio.gather(*map(play, histories, pairs))

    with contextlib.ExitStack() as stack:
        twins = [twin for pair in pairs for twin in pair]
        site = Site(
            stack, directory, program or installed_program(), dataplane, twins, has_neighbour=has_neighbour
        )
        results = asyncio.run(play_all())
        for daemon in site.daemons:  # the property would hold without any limit
            assert not [line for line in daemon.lines() if "is not in force" in line], daemon.tail()
            if has_neighbour:
                require_unrest("\n".join(daemon.lines()))
        return results
