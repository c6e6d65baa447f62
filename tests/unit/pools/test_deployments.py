"""Pools that are scaled to zero, stop before DNS knows, or get only a part of their records."""

import asyncio
import random

import pytest
from lab.played_pool import NAME, addresses, config, problems, publish, rows, set_connections, weights

from keepalive_py.health.decision import decide
from keepalive_py.testing import Srv
from keepalive_py.testing.dns import SimulatedResolver

FIRST = "10.3.0.1:8080"


async def serving(lb):
    return sorted(number for number, weight in (await weights(lb)).items() if weight)


# ------------------------------------------------------------ denials


@pytest.mark.slow
@pytest.mark.parametrize("reply", ["NXDOMAIN", "empty", "left out", "NXDOMAIN timeout"])
async def test_a_denied_server_stays_until_it_fails_and_returns_only_by_dns(failing, start, reply):
    lb = await start(config(), 1, 2)
    lb.set_dns(NAME, "10.4.0.9")
    for cause in reply.removeprefix("left out").split():
        lb.fail_dns(NAME, cause)
        await lb.advance(2)
    await lb.stop()
    await lb.start()
    await lb.advance(30)
    assert await serving(lb) == [1, 2]
    failing.add(1)
    await lb.check_now(FIRST)
    failing.clear()
    await lb.advance(10)
    assert await weights(lb) == {2: 1}
    await publish(lb, 1, 2)
    assert await serving(lb) == [1, 2]


@pytest.mark.slow
async def test_a_failure_of_long_ago_does_not_count_at_a_denial(failing, start):
    lb = await start(config(), 1)
    failing.add(1)
    await lb.advance(3)
    failing.clear()
    lb.fail_dns(NAME, "SERVFAIL")
    await lb.advance(70)
    lb.fail_dns(NAME, "NXDOMAIN")
    await lb.advance(3)
    assert await serving(lb) == [1]
    lb.fail_dns(NAME, "SERVFAIL")
    await lb.advance(3)
    assert "its last answer had no server" in problems(lb)["dns_failed"].what


@pytest.mark.slow
@pytest.mark.parametrize("answer", [[], [1]])
async def test_a_server_that_was_listed_before_it_was_ready_has_not_failed(failing, start, answer):
    failing.update((1, 2))
    lb = await start(config(pool="max_removals 20"), 1, 2)
    failing.clear()
    await lb.advance(4)
    await publish(lb, *answer, seconds=4)
    assert await serving(lb) == [1, 2]


@pytest.mark.slow
async def test_the_address_of_an_emptied_pool_stays_withdrawn(failing, start):
    lb = await start("bgp_announcer {\nprefix 192.0.2.0/24\n}\n" + config(), 1)
    await lb.advance(10)
    await lb.expect_announced("192.0.2.10")
    failing.add(1)
    await publish(lb, seconds=10)
    failing.clear()
    await lb.advance(10)
    assert list((await lb.announcements()).values()) == ["not_announced"]
    assert not lb.balancer.services[0].awaits_first_servers
    assert "the pool is empty" in problems(lb)["dns_failed"].what


@pytest.mark.slow
@pytest.mark.parametrize(("delay", "servers"), [(2, [2, 3, 9]), (60, [1, 2, 9])])
async def test_saved_servers_wait_briefly_for_the_first_answer(start, monkeypatch, delay, servers):
    look_up = SimulatedResolver.look_up

    async def look_up_slowly(self, question):
        await asyncio.sleep(delay)
        return await look_up(self, question)

    lb = await start(config("real_server 10.3.0.9 8080 {\n}"), 1, 2)
    await lb.stop()
    monkeypatch.setattr(SimulatedResolver, "look_up", look_up_slowly)
    lb.set_dns(NAME, *addresses(2, 3))
    await lb.start()
    await lb.advance(1.5)
    assert (await weights(lb), rows(lb)[1]["state"]) == ({9: 1}, "waiting")
    await lb.advance(2)
    assert await serving(lb) == servers


async def test_outdated_saved_servers_do_not_stand_in(failing, start):
    lb = await start(config(), 1)
    await lb.stop()
    failing.add(2)
    lb.set_dns(NAME, *addresses(2))
    lb.dataplane.history.clear()
    await lb.start()
    await lb.advance(5)
    assert not any(step.destination.weight for step in lb.dataplane.history if hasattr(step, "destination"))


# ------------------------------------------------------------ a port that closes first


@pytest.mark.slow
@pytest.mark.parametrize("end", ["idle", "timeout"])
async def test_a_listed_server_that_fails_is_drained(start, end):
    lb = await start(config("drain_timeout 30\npersistence_timeout 60"), 1, 2)
    set_connections(lb, 1, 3)
    lb.fail(FIRST)
    await lb.advance(20)
    assert (await weights(lb), rows(lb)[1]["state"]) == ({1: 0, 2: 1}, "down")
    decision = decide(lb.balancer.services[0])
    assert (decision.diverts, decision.ends_persistence) == (True, True)
    if end == "idle":
        set_connections(lb, 1, 0)
    await lb.advance(2 if end == "idle" else 14)
    assert await weights(lb) == {2: 1}


@pytest.mark.parametrize(
    ("protocol", "reason"), [("TCP", "timeout"), ("TCP", "unreachable"), ("UDP", "refused")]
)
async def test_a_dead_host_and_a_server_of_udp_leave_the_table_at_once(start, protocol, reason):
    lb = await start(config().replace("protocol TCP", f"protocol {protocol}"), 1, 2)
    set_connections(lb, 1, 3)
    lb.fail(FIRST, reason)
    await lb.check_now(FIRST)
    assert list((await lb.table()).values()) == [{"10.3.0.2:8080": 1}]


async def test_the_drain_of_a_failed_server_ends_when_its_host_is_gone(start):
    lb = await start(config(), 1, 2)
    set_connections(lb, 1, 3)
    lb.set_results(FIRST, "refused", "timeout", "refused")
    await lb.advance(10)
    assert await weights(lb) == {1: 0, 2: 1}
    lb.fail(FIRST, "unreachable")
    await lb.advance(6)
    assert await weights(lb) == {2: 1}


@pytest.mark.slow
@pytest.mark.parametrize("listed", [2, 6])
async def test_max_removals_guards_a_pool_that_has_just_grown(start, listed):
    lb = await start(config(pool="max_removals 20"), 1, 2)
    await publish(lb, *range(1, 11))
    await publish(lb, *range(1, listed + 1), seconds=5)
    assert len(await serving(lb)) == 8
    await publish(lb, *range(11, 21), seconds=3)
    assert await serving(lb) == list(range(11, 21))


@pytest.mark.slow
async def test_a_restart_without_a_state_directory_keeps_the_connections_of_a_failed_server(failing, start):
    lb = await start(config("alpha"), 1, 2, is_saved=False)
    set_connections(lb, 1, 3)
    failing.add(1)
    await lb.advance(3)
    await lb.stop()
    await lb.start()
    await lb.advance(10)
    assert await weights(lb) == {1: 0, 2: 1}


@pytest.mark.slow
@pytest.mark.parametrize("order", ["new first", "old first", "old fail first"])
async def test_max_removals_takes_a_replacement_in_any_order_and_still_guards(failing, start, order):
    lb = await start(config(pool="max_removals 20%"), 1, 2, 3, 4, 5)
    if order == "old fail first":
        failing.update((2, 3, 4, 5))
        await lb.advance(3)
    await publish(lb, *(range(1, 10) if order == "new first" else [1]), seconds=20)
    await lb.stop()
    await lb.start()
    await publish(lb, 1, 6, 7, 8, 9, seconds=3)
    assert (await serving(lb), problems(lb)) == ([1, 6, 7, 8, 9], {})
    await publish(lb, 1)
    assert await serving(lb) == [1, 7, 8, 9]


# ------------------------------------------------------------ partial answers


async def give_partial_answers(lb, count):
    """Return the numbers of serving servers after each answer."""
    chance = random.Random(1)
    sizes = []
    for _ in range(count):
        await publish(lb, *chance.sample(range(1, 13), 8))
        sizes.append(len(await serving(lb)))
    return sizes


@pytest.mark.slow
async def test_the_status_recommends_a_hold_time_that_ends_the_changes(start):
    lb = await start(config())
    assert set(await give_partial_answers(lb, 15)) == {8}
    line = problems(lb)["dns_servers_return"].remedy.split("`")[1]
    assert await lb.reload(config(pool=line))
    sizes = await give_partial_answers(lb, 60)
    assert (sizes == sorted(sizes), sizes[-1], problems(lb)) == (True, 12, {})


@pytest.mark.slow
async def test_a_deployment_and_its_rollback_are_no_reason_for_a_hold_time(start):
    lb = await start(config(), 1, 2)
    for returns in (1, 2, 3):
        await publish(lb, 2)
        await publish(lb, 1, 2)
        assert ("dns_servers_return" in problems(lb)) == (returns == 3)
    await lb.advance(1200)
    assert problems(lb) == {}


@pytest.mark.slow
async def test_a_missing_server_leaves_when_it_fails_or_its_time_is_over(failing, start):
    lb = await start(config(pool="hold_time 30"), 1, 2, 3)
    failing.add(1)
    await publish(lb, 3, seconds=5)
    failing.clear()
    await lb.advance(20)
    assert await lb.reload(config("quorum 1", pool="hold_time 30\nweight 2"))
    assert await serving(lb) == [2, 3]
    await lb.advance(8)
    assert await serving(lb) == [3]


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["timeout", "NXDOMAIN"])
async def test_hold_time_stands_still_while_dns_fails(start, cause):
    lb = await start(config(pool="hold_time 30"), 1, 2)
    await publish(lb, 2, seconds=10)
    lb.fail_dns(NAME, cause)
    await lb.advance(60)
    await publish(lb, 2, seconds=15)
    assert await serving(lb) == [1, 2]
    await lb.advance(10)
    assert await serving(lb) == [2]


@pytest.mark.slow
async def test_missing_servers_outlast_a_restart_and_count_for_max_servers(start):
    lb = await start(config(pool="hold_time 30\nmax_servers 3"), 1)
    for number in (2, 3, 4):
        await publish(lb, number)
    await lb.stop()
    await lb.start()
    await lb.advance(5)
    assert await serving(lb) == [2, 3, 4]


@pytest.mark.slow
async def test_weights_and_priorities_are_compared_across_partial_answers(start):
    lb = await start(config(head=NAME, pool="hold_time 30\nweight 7"))
    ranks = [(1, 100), (1, 100), (1, 5), (2, 1)]
    records = [Srv(f"10.3.0.{number}", 80, *rank) for number, rank in enumerate(ranks, 1)]
    for answer in (records[:2], records[1:3], records[2:3], records[3:]):
        lb.set_dns(NAME, *answer)
        await lb.advance(2)
    assert await weights(lb) == {1: 100, 2: 100, 3: 5, 4: 0}


@pytest.mark.slow
@pytest.mark.parametrize(("line", "weight"), [("", 100), ("weight 60", 60)])
async def test_the_end_of_a_canary_does_not_cost_the_quorum(start, line, weight):
    lb = await start(config("quorum 100", line, NAME))
    records = [Srv("10.3.0.1", 80, 1, 100), Srv("10.3.0.2", 80, 1, 100), Srv("10.3.0.3", 80, 1, 5)]
    for answer in (records, records[:2]):
        lb.set_dns(NAME, *answer)
        await lb.advance(6)
    assert not [event for event in lb.events if event.kind == "quorum_lost"]
    await lb.stop()
    await lb.start()
    await lb.advance(2)
    assert await weights(lb) == {1: weight, 2: weight}
