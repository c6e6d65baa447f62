"""The sums of handshakes, and the services whose SYNs reach no server."""

from collections import Counter

import pytest
from strategies import loaded

from keepalive_py.health.lifecycle import start
from keepalive_py.health.service_state import Tier
from keepalive_py.observer.source import Reading
from keepalive_py.observer.targets import Members, Target, names_of
from keepalive_py.observer.totals import MAX_IDLE_READINGS, Totals, service_keys

CONFIG = """virtual_server 192.0.2.1 80 {
    protocol TCP
    lvs_sched rr
    observe_clients
    real_server 10.0.0.1 80 {
    }
}
"""


class Node:
    def __init__(self):
        config = loaded(CONFIG).config
        (self.service,), _ = start(config, 0)
        (self.server,) = self.service.servers
        (self._key,) = service_keys(self.service.vs, config)
        self._target = Target(*next(names_of(self.service, self.server.rs)))
        self._counts = Counter()
        self.totals = Totals(config, Members([self.service]))

    async def read(self, **increases):
        """Let the counters rise, and return the finding."""
        counts = self._counts
        counts.update(increases)
        begun = {self._target: counts["sent"]}
        reading = Reading({self._key: counts["arrived"]}, begun, {self._target: counts["completed"]})
        await self.totals.update(reading, {str(self._key): counts["denied"]})
        return self.totals.lost.get(self.service)


@pytest.fixture
async def node():
    node = Node()
    await node.read(arrived=100, sent=7, completed=5)
    return node


def test_handshakes_are_summed_by_server(node):
    assert (node.totals.begun, node.totals.completed) == ({node.server: 7}, {node.server: 5})


@pytest.mark.parametrize(
    ("increases", "finding"),
    [
        ({"arrived": 10, "sent": 4}, (10, 4)),
        ({"arrived": 10, "sent": 5}, None),
        ({"arrived": 3}, (3, 0)),
        ({"arrived": 10, "denied": 6, "sent": 4}, None),
        ({"arrived": 10, "sent": -1}, None),  # The rules were written anew.
    ],
)
async def test_most_syns_must_be_lost_twice_in_a_row(node, increases, finding):
    assert [await node.read(**increases) for _ in range(2)] == [None, finding]


async def test_few_syns_add_up_until_they_can_be_compared(node):
    assert [await node.read(arrived=1) for _ in range(6)] == [None] * 5 + [(3, 0)]


async def test_a_good_reading_ends_suspicion_and_finding(node):
    findings = [await node.read(arrived=10, sent=sent) for sent in (0, 10, 0, 0, 10)]
    assert findings == [None, None, None, (10, 0), None]


async def test_a_finding_ends_for_lack_of_clients(node):
    for _ in range(2):
        await node.read(arrived=10)
    findings = [await node.read() for _ in range(MAX_IDLE_READINGS + 1)]
    assert findings == [(10, 0)] * MAX_IDLE_READINGS + [None]


async def test_a_closed_service_loses_no_syns(node):
    node.service.closed = True
    assert [await node.read(arrived=10) for _ in range(2)] == [None, None]


@pytest.mark.parametrize("state", ["without servers", "on the sorry server"])
async def test_nor_does_one_whose_clients_have_no_real_server(node, state):
    if state == "without servers":
        node.server.change(failed=1)
    else:
        node.service.reported_tier = Tier.SORRY
    assert [await node.read(arrived=10) for _ in range(2)] == [None, None]


async def test_counters_that_begin_anew_end_a_finding(node):
    findings = [await node.read(arrived=arrived) for arrived in (10, 10, -1, 10)]
    assert findings == [None, (10, 0), None, None]


async def test_a_finding_survives_a_reload_without_a_new_suspicion(node):
    node.totals.lost[node.service] = (5, 0)
    assert [await node.read(arrived=arrived) for arrived in (0, 10)] == [(5, 0), (10, 0)]


async def test_counters_that_the_kernel_lacks_are_zero(node):
    (key,) = service_keys(node.service.vs, loaded(CONFIG).config)
    target = Target(*next(names_of(node.service, node.server.rs)))
    for denied in ({}, {"another service": 5}):
        await node.totals.update(Reading({key: 100 + 10 * (1 + len(denied))}, {target: 7}, {}), denied)
    assert (node.totals.completed[node.server], node.totals.lost) == (0, {node.service: (10, 0)})
