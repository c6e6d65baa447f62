"""How waiting clients are rescued, with IPVS."""

import asyncio

import pytest
from lab.death_cases import NO_CHECKS
from lab.deaths import set_rules
from lab.rescue import count_abandoned, lose_answers
from lab.rescue_cases import *  # noqa: F403
from lab.topology import VIP

from keepalive_py.lab.waiting import eventually


@pytest.fixture
def dataplane():
    return "ipvs"


def test_a_late_answer_still_serves_a_client_that_has_not_repeated_its_syn(make_pool):
    """IPVS keeps its entry until then. The client's service has no `redispatch`, so no reset hurries it."""
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS, head=f"{VIP[4]} 81") + pool.text(NO_CHECKS))
    set_rules(pool.client, "tcp flags syn limit rate over 1/hour burst 2 packets drop", hook="output")
    lose_answers(pool, f"ip saddr {pool.address(pool.hosts[0])}")
    asking = [asyncio.run_coroutine_threadsafe(pool.request(), pool.client.loop) for _ in range(2)]
    eventually(lambda: count_abandoned(pool), within=20, what="the abandoned handshake")
    set_rules(pool.node)
    assert {each.result(40).answer for each in asking} == {"rs1", "rs2"}
