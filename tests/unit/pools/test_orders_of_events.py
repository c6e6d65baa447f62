"""Every order of a server's life and its records, with restarts of the daemon between the steps.

KEEPALIVE_POOL_SEEDS=20 tries each order with more settings and restarts.
"""

import os
import random

import pytest
from lab.played_pool import NAME, addresses, config, set_connections, weights
from lab.server_lives import LIFE, all_orders

from keepalive_py.plan.steps import DeleteDestination
from keepalive_py.testing import Options

SEEDS = range(int(os.environ.get("KEEPALIVE_POOL_SEEDS", "1")))
SERVICE_LINES = (
    "depool_threshold 100%",
    "persistence_timeout 600",
    "slow_start 30",
    "sorry_server 10.9.0.9 80",
)
POOL_LINES = ("", "max_removals 0", "max_removals 50")
NOTICE_TIME = 4  # seconds for a question, a health check, and the pause of the checks after a start


class Deployment:
    """Server 1 lives through the steps. Its clients keep their connections until it exits."""

    def __init__(self, lb, failing, peers, denial):
        self.lb = lb
        self.failing = failing
        self.peers = peers
        self.denial = denial
        self.phase = ""
        self.is_listed = False
        self.has_connections = False
        self.has_failed = False
        self.has_served = False
        self.take("")

    def take(self, step):
        if step in LIFE:
            self.phase = step
        else:
            self.is_listed = step == "listed"
        self.failing.clear()
        if self.phase not in ("ready", "reuse"):
            self.failing.add(1)
        listed = [1, *self.peers] if self.is_listed else self.peers
        self.lb.set_dns(NAME, *addresses(*listed))
        if not listed:
            self.lb.fail_dns(NAME, self.denial)
        if step == "exit" and self.has_connections:
            self.has_connections = False
            set_connections(self.lb, 1, 0)
        if self.is_listed and not self.has_served:  # to the node, the first that works there is the server
            self.has_failed = False

    @property
    def is_gone(self):
        return self.has_failed and not self.is_listed

    async def check_laws(self, was_gone):
        table = await weights(self.lb)
        steps = [step for step in self.lb.dataplane.history if "10.3.0.1:" in str(step)]
        self.lb.dataplane.history.clear()
        self.has_failed |= bool(self.failing)
        if self.has_connections:
            assert 1 in table, "connections were cut"
            assert not any(isinstance(step, DeleteDestination) for step in steps), "connections were cut"
        if self.is_gone:
            assert not table.get(1), "clients reach an address that has failed and that DNS denies"
        if self.is_gone and was_gone:
            written = [step.destination for step in steps if not isinstance(step, DeleteDestination)]
            assert not any(destination.weight for destination in written), "it was back for a moment"
        if self.phase == "ready" and self.is_listed:
            assert table.get(1), "a listed and working server gets no clients"
            self.has_connections = self.has_served = True
            set_connections(self.lb, 1, 5)
        if self.phase == "ready" and self.has_served and not self.peers:
            assert table.get(1), "a denial alone has removed a working server"
        assert all(table.get(peer) for peer in self.peers)


@pytest.mark.release(only=["*-alone-*"])  # CI has other cases
@pytest.mark.sampled
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("peers", [[], [2]], ids=["alone", "with a peer"])
@pytest.mark.parametrize("order", all_orders(), ids="-".join)
async def test_no_connection_is_cut_and_no_stranger_gets_clients(
    failing, mock_daemon, tmp_path, order, peers, seed
):
    chance = random.Random(f"{order} {peers} {seed}")
    lines = "\n".join(line for line in SERVICE_LINES if chance.random() < 0.3)
    text = config(lines, chance.choice(POOL_LINES), scheduler=chance.choice(("wrr", "mh")))
    print(text)
    lb = await mock_daemon(text, options=Options(state_directory=str(tmp_path / "state"), keep_table=True))
    deployment = Deployment(lb, failing, peers, chance.choice(("NXDOMAIN", "empty")))
    for step in order:
        action = chance.choice(("runs", "runs", "runs", "reloads", "restarts after it", "misses it"))
        print(f"{step}: the daemon {action}")
        was_gone = deployment.is_gone
        if action == "misses it":
            await lb.stop()
        deployment.take(step)
        await lb.advance(chance.uniform(0, 3))
        if action == "reloads":
            assert await lb.reload(text.replace("retry 0", f"retry 0\nwarmup {chance.random():.3f}"))
        if action == "restarts after it":
            await lb.stop()
        if action in ("restarts after it", "misses it"):
            await lb.start()
        await lb.advance(NOTICE_TIME)
        await deployment.check_laws(was_gone)
