"""Plays a history with real packets, as root."""

import asyncio
import contextlib
import functools
import os
import signal
import socket
import tempfile
import time
from ipaddress import ip_address
from pathlib import Path

from keepalive_py.lab.waiting import eventually
from keepalive_py.net import Endpoint
from keepalive_py.wire import probes, tcp
from lab import slow_handshakes
from lab.deaths import PORT, Pool, set_rules
from lab.pool_histories.history import TIMEOUT, address_of
from lab.topology import VIP

FIRST_CLIENT, FIRST_DEAF = ip_address("10.7.0.1"), ip_address("10.8.0.1")
REFUSE = "tcp flags syn reject with tcp reset"
RULES = {"crash": REFUSE, "silent": "tcp flags syn drop", "bars": f"ip saddr != 10.2.0.1 {REFUSE}"}


class Farm(Pool):
    """One namespace has all servers, so that a rack fails at one moment."""

    def __init__(self, directory, dataplane, history):
        self.history, self.free_at, self.workers = history, dict.fromkeys(history.order, 0.0), []
        super().__init__(directory, dataplane, servers=1)
        self.slow = slow_handshakes.SlowHandshakes(self.hosts[0])
        self.client.ip("route add local 10.7.0.0/16 dev lo")
        self.client.output(["sysctl", "-qe", "net.ipv4.tcp_syn_linear_timeouts=0"])
        self.node.ip(*(f"route add 10.{net}.0.0/16 via 10.1.0.2" for net in (7, 8)))

    def listen(self, host, address=None):
        host.ip(*(f"addr replace {address_of(each)}/24 dev eth0" for each in self.history.order))
        for server in self.history.order:
            for port in range(PORT, PORT + self.history.ports):
                self.workers.append(host.call(host.loop.create_task, self.work(server, port)))

    async def work(self, server, port):
        loop = asyncio.get_running_loop()

        async def answer(connection):
            with connection, contextlib.suppress(OSError):
                if await loop.sock_recv(connection, 9):
                    connection.send(b"rs%d" % server)

        with socket.create_server((address_of(server), port), backlog=self.history.backlog) as listener:
            listener.setblocking(False)
            async with asyncio.TaskGroup() as group:
                while True:
                    await asyncio.sleep(self.free_at[server] - loop.time())
                    group.create_task(answer((await loop.sock_accept(listener))[0]))
                    began = max(self.free_at[server], loop.time() - 0.05)  # it makes up for a late timer
                    self.free_at[server] = began + 1 / self.history.capacity

    def stall(self, fault):
        self.hosts[0].call(self.free_at.update, dict.fromkeys(fault.servers, time.monotonic() + fault.lasts))

    def apply_faults(self, at):
        faults = {address_of(each): self.history.fault_of(each, at + 1e-6) for each in self.history.order}
        rules = [f"ip daddr {to} {RULES[how]}" for to, how in faults.items() if how in RULES]
        self.slow.addresses = {to for to, how in faults.items() if how == "slow"}
        set_rules(self.hosts[0], *rules, *map(slow_handshakes.rule_for, self.slow.addresses))

    def reload(self, text):
        (new := self.daemon.config.with_suffix(".new")).write_text(text)
        new.replace(self.daemon.config)
        self.daemon.send(signal.SIGHUP)

    async def send_half_open(self):
        history, service = self.history, Endpoint(ip_address(VIP[4]), PORT)
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for number in range(int(history.half_open * history.seconds)):
                raw.sendto(
                    probes.segment(Endpoint(FIRST_DEAF + number, 2000), service, 1, tcp.SYN), (VIP[4], 0)
                )
                await asyncio.sleep(1 / history.half_open)

    async def visit(self, began):
        async with asyncio.TaskGroup() as group:
            requests = []
            group.create_task(self.send_half_open())
            for at, client, port in self.history.arrivals():
                await asyncio.sleep(began + at - time.monotonic())
                requests.append(group.create_task(self.request(TIMEOUT, str(FIRST_CLIENT + client), port)))
        return [each.result() for each in requests]

    def play(self, keyword=""):
        """Return the number of failed connections."""
        history, bind = self.history, functools.partial
        last = PORT + history.ports - 1
        eventually(lambda: self.ask(timeout=1, port=last).startswith("rs"), within=60, what="the service")
        steps = [(each.at, bind(self.stall, each)) for each in history.faults if each.kind == "stall"]
        changes = {at for each in history.faults for at in (each.at, each.at + each.lasts)}
        for start, end in history.stops:
            steps.append((start, bind(os.kill, self.daemon.pid, signal.SIGSTOP)))
            steps.append((end, bind(os.kill, self.daemon.pid, signal.SIGCONT)))
        steps += [(at, bind(self.apply_faults, at)) for at in changes if at < history.seconds]
        steps += [
            (at, bind(self.reload, history.text(keyword, n))) for n, at in enumerate(history.reloads, 1)
        ]
        began = time.monotonic()
        visits = asyncio.run_coroutine_threadsafe(self.visit(began), self.client.loop)
        for at, step in sorted(steps, key=lambda each: each[0]):
            time.sleep(max(0, began + at - time.monotonic()))
            step()
        return sum(each.has_failed for each in visits.result(history.seconds + 60))

    def close(self):
        async def stop():
            for worker in self.workers:
                worker.cancel()
            await asyncio.wait(self.workers)

        self.hosts[0].run(stop())
        self.slow.close()
        super().close()


def play(history, keyword, dataplane="nftables"):
    with (
        tempfile.TemporaryDirectory() as home,
        contextlib.closing(Farm(Path(home), dataplane, history)) as farm,
    ):
        farm.run(history.text(keyword))
        # A daemon that other tests keep from the processor for a second rightly lets refusals pass.
        for thread in os.listdir(f"/proc/{farm.daemon.pid}/task"):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.setpriority(os.PRIO_PROCESS, int(thread), -10)
        return farm.play(keyword)
