"""Adverts of many virtual routers are read together."""

from __future__ import annotations

import asyncio
import socket

import pytest
from until import until

from keepalive_py.net import Family
from keepalive_py.vrrp.adverts.paced_reader import PacedReader
from keepalive_py.vrrp.adverts.sockets import Endpoint
from keepalive_py.vrrp.adverts.transport import Transport


class Receiver:
    """`reads` has the number of packets of each read, and the time for which they count."""

    def __init__(self) -> None:
        self.channel, self.peer = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.channel.setblocking(False)
        self.arrived_at = 0.0
        self.reads: list[tuple[int, float]] = []

    def fileno(self) -> int:
        return self.channel.fileno()

    def read(self) -> int:
        count = 0
        try:
            while self.channel.recv(100):
                count += 1
        except BlockingIOError:
            pass
        self.reads.append((count, self.arrived_at))
        return count

    def close(self) -> None:
        self.channel.close()


@pytest.mark.parametrize(("pace", "expected"), [(0.0, [1, 1, 1]), (0.05, [1, 2, 0])])
async def test_packets_that_keep_coming_are_read_together(pace: float, expected: list[int]) -> None:
    receiver = Receiver()
    reader = PacedReader(receiver)  # type: ignore[arg-type]
    reader.pace = pace
    for _ in range(3):
        receiver.peer.send(b"advert")
        await asyncio.sleep(0.001)
    await until(lambda: len(receiver.reads) >= len(expected))
    reader.close()
    receiver.peer.close()
    assert [count for count, _ in receiver.reads] == expected
    if pace:  # as if they had come directly after the first one: a takeover is never late
        assert receiver.reads[1][1] < asyncio.get_running_loop().time() - pace


async def test_a_master_reads_waiting_packets_before_its_advert() -> None:
    """Otherwise it would send one although a better master already does."""
    receiver = Receiver()
    transport = Transport(lambda *_: None, lambda *_: None, socket.socket)
    endpoint = Endpoint("eth0", 1, Family.INET, 112, None, None)
    reader = transport.readers[endpoint] = PacedReader(receiver)  # type: ignore[arg-type]
    reader.pace = 60.0
    transport.read_all(only_waiting=True)
    assert receiver.reads == []  # it is read as soon as a packet arrives
    for number in (1, 2):
        receiver.peer.send(b"advert")
        await until(lambda number=number: reader.is_waiting)
        transport.read_all(only_waiting=True)
        assert sum(count for count, _ in receiver.reads) == number
    reader.close()
    receiver.peer.close()
