"""Clients that keep arriving at a site, and senders of SYNs that never connect."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import time

from lab.announcements.site import CLIENT_TIMEOUT, PORTS, TIMEOUT

RATE = 30  # clients each second
# For each kind of sender: its hosts in the client's network, its SYNs each second, its ports, and what it
# does with an answer.
SENDERS = {
    "scan": (range(66, 67), 60, (*PORTS, 22, 25), "reject with tcp reset"),
    "silent_scan": (range(67, 68), 60, (*PORTS, 22, 25), "drop"),
    "flood": (range(100, 116), 500, PORTS[:1], "drop"),
}
BURSTS = 20  # each second
MAX_TIME = 10 * TIMEOUT  # s for which any of them sends
# Each client has its own port, below the kernel's range. A reused one could meet the half-open entry that an
# earlier fault has left, and fail for that fault.
FIRST_PORT = 10000


@contextlib.contextmanager
def running(machine, work):
    future = asyncio.run_coroutine_threadsafe(asyncio.wait_for(work, MAX_TIME), machine.loop)
    try:
        yield
        if future.done():
            future.result()
    finally:
        future.cancel()


class Clients:
    """Each client of the first port has a task, whose result says whether it was served."""

    def __init__(self, site):
        self._site = site
        self._began_at = {}

    async def arrive(self):
        chance = random.Random(0)
        while True:
            self._began_at[asyncio.create_task(self._is_served(FIRST_PORT + len(self._began_at)))] = (
                time.monotonic()
            )
            await asyncio.sleep(chance.expovariate(RATE))  # a fixed rhythm could match the scheduler's

    async def _is_served(self, port):
        source = (self._site.address(1, network=9), port)
        with contextlib.suppress(OSError):
            async with asyncio.timeout(CLIENT_TIMEOUT):
                reader, writer = await asyncio.open_connection(self._site.vip, PORTS[0], local_addr=source)
                with contextlib.closing(writer):
                    writer.write(b"?")
                    return await reader.read(1) == b"?"
        return False

    def failed_share(self, since, until):
        """Wait for the clients that have begun in this time, and return the share that was not served."""

        async def results():
            return await asyncio.gather(
                *(task for task, at in self._began_at.items() if since <= at <= until)
            )

        served = self._site.client.run(results())
        return served.count(False) / len(served)


@contextlib.contextmanager
def sending_syns(site, kind):
    hosts, rate, ports, answer = SENDERS[kind]
    sources = [site.address(host, network=9) for host in hosts]
    is_four = site.setup.family == 4
    site.client.ip(*(f"address add {source} dev eth0 {'' if is_four else 'nodad'}" for source in sources))
    rule = f"{'ip' if is_four else 'ip6'} daddr {{ {', '.join(sources)} }} meta l4proto tcp {answer}"
    chain = f"chain input {{\ntype filter hook input priority 0\n{rule}\n}}"
    site.client.output(["nft", "-f", "-"], stdin=f"table inet {kind} {{\n{chain}\n}}\n")

    async def send():
        chance = random.Random(0)
        while True:
            for _ in range(chance.randint(0, 2 * rate // BURSTS)):
                with socket.socket(socket.AF_INET if is_four else socket.AF_INET6) as sender:
                    sender.setblocking(False)
                    sender.bind((chance.choice(sources), 0))
                    sender.connect_ex((site.vip, chance.choice(ports)))
            await asyncio.sleep(1 / BURSTS)

    with running(site.client, send()):
        yield
    site.client.ip(*(f"address delete {source}/{32 if is_four else 128} dev eth0" for source in sources))
