"""Plays a history on a node whose services have limits, and changes them all by a reload in the middle.

The noisy service must get what its limit allows, and the quiet ones must lose nothing. The server's host
counts the flows that arrive, so no figure comes from the daemon.

The flows must be within 5 % of the limit before and after the reload, apart from the burst of a rate.
"""

import asyncio
import contextlib
import socket
import struct
import time
from collections import Counter
from typing import NamedTuple

from keepalive_py.lab.daemons import installed_program
from lab.shared_node import servers
from lab.shared_node.clients import PATIENCE, Clients
from lab.shared_node.history import END, OVERLOAD_BEGINS, OVERLOAD_ENDS, PORTS, UDP_PORTS, History
from lab.shared_node.node import SharedNode, configuration, open_socket
from lab.shared_node.overloads import Overload
from lab.shared_node.properties import Side, small_table

# For each overload of a service: the keyword against it, and its values before and after the reload.
LIMITS = {
    "lasting clients": ("max_connections", 100, 150),
    "udp flows": ("max_connections", 100, 150),
    "short clients": ("max_connection_rate", 10, 15),
    "unfinished handshakes": ("max_connection_rate", 10, 15),
}
QUIET_LIMITS = (1000, 2000)  # of both keywords
RELOAD_TIME = 9.0
BURST_TIME = 1.0  # s after a rate has begun to hold, in which its burst passes
TOLERANCE = 0.05
SO_TIMESTAMP = 29
TIMEVAL = struct.Struct("ll")


class Result(NamedTuple):
    """`reached` has what the noisy service got before and after the reload, in the unit of its limit."""

    history: History
    reached: tuple[float, float]
    flows: int
    visits: int
    losses: Counter
    broken_noisy: int
    dropped_packets: int  # for lack of room in conntrack
    longest_stall: float  # s for which the clients and servers did not run

    @property
    def deviations(self):
        _, *limits = LIMITS[self.history.overload]
        return [reached / limit - 1 for reached, limit in zip(self.reached, limits, strict=True)]

    @property
    def is_good(self):
        return max(map(abs, self.deviations)) <= TOLERANCE and not self.losses and not self.broken_noisy

    def __str__(self):
        keyword, *limits = LIMITS[self.history.overload]
        figures = zip(self.reached, limits, self.deviations, strict=True)
        reached = ", then ".join(f"{value:.1f} of {limit} ({off:+.1%})" for value, limit, off in figures)
        return (
            f"{'ok' if self.is_good else 'WRONG'}: {self.history}\n"
            f"  {keyword}: {reached}; {self.flows} flows in all, {self.broken_noisy} broken; "
            f"of {self.visits} quiet clients lost: {dict(self.losses)}\n"
            f"  {self.dropped_packets} drops of conntrack; the longest stall was {self.longest_stall:.1f} s"
        )


def limited_configuration(history, step):
    keyword, *values = LIMITS[history.overload]
    quiet = f"max_connections {QUIET_LIMITS[step]}\nmax_connection_rate {QUIET_LIMITS[step]}\n"
    return configuration({**dict.fromkeys(PORTS, quiet), history.noisy: f"{keyword} {values[step]}\n"})


class Arrivals:
    """Notes when the first packet of each flow to a port arrives at the servers."""

    def __init__(self, host, service):
        self._port = PORTS[service].to_bytes(2)
        self._loop = asyncio.get_running_loop()
        protocol = socket.IPPROTO_UDP if service in UDP_PORTS else socket.IPPROTO_TCP
        self._socket = open_socket(host, socket.SOCK_RAW, protocol)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
        self._loop.add_reader(self._socket, self._read)
        self.times = {}

    def _read(self):
        with contextlib.suppress(BlockingIOError):
            while True:
                packet, ((_, _, timestamp),), *_ = self._socket.recvmsg(100, socket.CMSG_SPACE(TIMEVAL.size))
                seconds, microseconds = TIMEVAL.unpack(timestamp)
                age = time.time() - seconds - microseconds / 1e6  # this process may read it late
                if packet[22:24] == self._port:
                    self.times.setdefault(packet[12:16] + packet[20:22], self._loop.time() - age)

    def count(self, until):
        return sum(moment <= until for moment in self.times.values())

    def rate(self, begin, end):
        """Return the flows a second in this time, without the burst that comes with the first of them."""
        times = [moment for moment in self.times.values() if begin <= moment <= end]
        times = [moment for moment in times if moment >= times[0] + BURST_TIME]
        return (len(times) - 1) / (times[-1] - times[0]) if len(times) > 1 else 0.0

    def close(self):
        self._loop.remove_reader(self._socket)
        self._socket.close()


class LimitedSide(Side):
    """A node with limits, and its servers."""

    async def _reload(self, history, step):
        self.node.daemon.config.write_text(limited_configuration(history, step))
        await asyncio.to_thread(self.node.daemon.reload_and_wait)

    async def _reload_in_the_middle(self, clients, history):
        """Return when the reload began and ended."""
        await clients.sleep_until(RELOAD_TIME)
        began = asyncio.get_running_loop().time()
        await self._reload(history, 1)
        return began, asyncio.get_running_loop().time()

    async def play(self, history):
        await self.wait_ready()
        began = asyncio.get_running_loop().time()
        clients = Clients(self.node.client, self._servers, history)
        with (
            contextlib.closing(Arrivals(self.node.server, history.noisy)) as arrivals,
            contextlib.closing(Overload(self.node.client, history)) as overload,
        ):
            *_, stall, (reload_began, reload_ended) = await asyncio.gather(
                clients.play(),
                overload.play(),
                self._kill_server(clients, history),
                measure_longest_stall(),
                self._reload_in_the_middle(clients, history),
            )
            lasting = overload.connections if history.overload == "lasting clients" else ()
            broken_noisy = len(arrivals.times) - await count_answering(lasting) if lasting else 0
        if LIMITS[history.overload][0] == "max_connections":
            reached = (arrivals.count(reload_began), len(arrivals.times))
        else:
            reached = (
                arrivals.rate(began + OVERLOAD_BEGINS, reload_began),
                arrivals.rate(reload_ended, began + OVERLOAD_ENDS),
            )
        losses = clients.not_served + Counter(service for service, _ in clients.broken)
        return Result(
            history,
            reached,
            len(arrivals.times),
            clients.visits.total(),
            losses,
            broken_noisy,
            self.node.dropped_packets(),
            stall,
        )


async def measure_longest_stall():
    loop = asyncio.get_running_loop()
    end = loop.time() + END
    longest = 0.0
    while (before := loop.time()) < end:
        await asyncio.sleep(0.1)
        longest = max(longest, loop.time() - before - 0.1)
    return longest


async def count_answering(connections):
    """Return how many of the sockets are connected, and get an answer."""
    count = 0
    for connection in connections:
        with contextlib.suppress(OSError):
            connection.getpeername()
            connection.send(servers.ECHO)
            async with asyncio.timeout(PATIENCE):
                count += await asyncio.get_running_loop().sock_recv(connection, 1) == servers.ECHO
    return count


def play_with_limits(history, directory, dataplane):
    """Return the `Result` of a history whose overload is one of LIMITS."""

    async def play(node):
        with contextlib.closing(LimitedSide(node)) as side:
            return await side.play(history)

    with small_table():
        node = SharedNode(directory / f"limited{history.seed}", [installed_program()], dataplane)
        with contextlib.closing(node):
            node.daemon.config.write_text(limited_configuration(history, 0))
            node.daemon.start_and_wait()
            return asyncio.run(play(node))
