"""All orders of a server's life and its records, with real traffic and a real name server.

Each order has two services of one daemon: one with that server alone, and one with a further server.
"""

from __future__ import annotations

import random

from keepalive_py.lab.waiting import equal, eventually
from lab.chain import PORT, VIP
from lab.dns_farm import NEW, service
from lab.etcd import IS_SLOW
from lab.name_servers import NAME
from lab.server_lives import LIFE, all_orders

PEER = NEW[0]
CLIENTS = 4  # of each service after each step
RESTARTS = 3
SLOW_SAMPLE = 12  # services in a user-mode kernel


def server_of(connection):
    connection.send(b"?\n")
    return connection.recv(100).decode().strip()


class Life:
    """One service, and the server in it that goes through the steps."""

    def __init__(self, farm, number, order, peers):
        self.farm = farm
        self.order = order
        self.peers = peers
        self.name = f"app{number}.service.consul"
        self.address = f"10.4.0.{130 + number}"
        self.port = 1000 + number
        self.phase = ""
        self.is_listed = False
        self.has_failed = False
        self.has_served = False
        self.connections = []

    def __repr__(self):
        return f"{self.address} at {self.phase!r} of {self.order}"

    def block(self, *, is_srv):
        text = service(port=None if is_srv else PORT, min_ttl=1)
        return text.replace(NAME, self.name).replace(f"{VIP[4]} 80", f"{VIP[4]} {self.port}")

    @property
    def is_listening(self):
        return self.phase in ("ready", "reuse")

    @property
    def records(self):
        return [self.address, *self.peers] if self.is_listed else self.peers

    def take(self, step):
        if step in LIFE:
            self.phase = step
        else:
            self.is_listed = step == "listed"
        if step in ("ready", "reuse"):
            self.farm.open_port(self.address)
        if step == "closed":
            self.farm.stop_server(self.address)
        while step == "exit" and self.connections:
            self.connections.pop().close()
        if self.is_listed and not self.has_served:  # to the node, the first that works there is the server
            self.has_failed = False
            self.has_served = self.is_listening
        self.has_failed |= not self.is_listening

    def is_noticed(self, row):
        """Return whether the daemon has seen the last step. `row` is the server in its API, or None."""
        if row is None:
            return not self.is_listed
        if row["alive"] != self.is_listening or not all(check["has_run"] for check in row["checks"]):
            return False
        may_stay = not self.peers and not self.has_failed
        return (row["state"] != "leaving") == (self.is_listed or may_stay)

    def check_properties(self):
        assert all(server_of(connection) == self.address for connection in self.connections), self
        reached = set()
        for _ in range(CLIENTS):
            try:
                connection = self.farm.connect(port=self.port)
            except ConnectionRefusedError:
                assert not self.peers, self
                break
            server = server_of(connection)
            reached.add(server)
            if server == self.address and self.phase == "ready":
                self.connections.append(connection)
            else:
                connection.close()
        if self.is_listed and self.is_listening:
            assert self.address in reached, self
        if self.has_failed and not self.is_listed:
            assert self.address not in reached, self


def check_all_orders(farm, names, *, is_srv, seed):
    """Return the number of connections that have outlasted the closing of their server's port."""
    cases = [(order, peers) for order in all_orders() for peers in ([], [PEER])]
    if IS_SLOW:
        cases = random.Random(seed).sample(cases, SLOW_SAMPLE)
    lives = [Life(farm, number, *case) for number, case in enumerate(cases)]
    steps = range(len(lives[0].order))
    restarts = random.Random(seed).sample(steps, RESTARTS)
    farm.server.add_addresses("up", *(life.address for life in lives))
    farm.open_port(PEER)
    farm.daemon.options += ("--dont-release-ipvs",)
    farm.run(*(life.block(is_srv=is_srv) for life in lives))

    def unnoticed():
        rows = farm.servers()
        if sum(row["address"] == PEER and row["state"] == "up" for row in rows) < sum(
            len(life.peers) for life in lives
        ):
            return [PEER]
        by_address = {row["address"]: row for row in rows}
        return [life for life in lives if not life.is_noticed(by_address.get(life.address))]

    survivors = 0
    for step in steps:
        if step in restarts:
            farm.daemon.stop()
        for life in lives:
            survivors += len(life.connections) if life.order[step] == "exit" else 0
            life.take(life.order[step])
        names.publish_names({life.name: life.records for life in lives}, PORT)
        if step in restarts:
            farm.daemon.start_and_wait()
        equal(unnoticed, [], within=60, what=f"step {step}")
        eventually(lambda: farm.daemon.status()["table"]["in_sync"], within=30, what="the table")
        for life in lives:
            life.check_properties()
    return survivors
