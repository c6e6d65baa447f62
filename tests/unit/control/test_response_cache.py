"""Answers are shared, and readers get a bounded share of the processor. In virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Hashable

import pytest

from keepalive_py.control.http.caller import NOBODY, Caller, Role
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.http.lanes import OVERHEAD_FACTOR, Account
from keepalive_py.control.http.resource import RawResponse
from keepalive_py.control.http.response_cache import (
    CALLER_SHARE,
    MAX_RESPONSES,
    READERS_SHARE,
    REQUESTS_RESERVE,
    REQUESTS_SHARE,
    RESERVE,
    ResponseCache,
)
from keepalive_py.testing import VirtualClock

OPERATOR = Caller("alice", Role.OPERATOR)
GRAFANA, PROMETHEUS = Caller("grafana", Role.READER), Caller("prometheus", Role.READER)


class Expensive:
    """Computes answers that take `cost` seconds of processor time each."""

    def __init__(self, clock: VirtualClock, cost: float = 1.0) -> None:
        self.clock, self.cost = clock, cost
        self.used = 0.0
        self.computed: Counter[Hashable] = Counter()
        self.running = self.most_at_once = 0
        self.cache = ResponseCache(lambda: self.used)
        self.hammering: list[asyncio.Task[None]] = []

    async def ask(self, key: Hashable, caller: Caller = GRAFANA, *, fresh: bool = False) -> bytes:
        async def compute() -> RawResponse:
            self.running += 1
            self.most_at_once = max(self.most_at_once, self.running)
            await asyncio.sleep(self.cost)
            self.used += self.cost
            self.running -= 1
            self.computed[key] += 1
            return RawResponse(b"%d" % self.computed.total())

        answer = await self.cache.get(key, caller, compute, fresh=fresh)
        assert isinstance(answer.body, bytes)
        return answer.body

    def hammer(self, caller: Caller, connections: int = 1) -> None:
        self.hammering += [
            asyncio.create_task(self.ask_always(caller, number)) for number in range(connections)
        ]

    async def ask_always(self, caller: Caller, number: int) -> None:
        """Ask again and again, always for something else."""
        while True:
            with contextlib.suppress(ApiError):
                await self.ask((caller.name, number, self.clock.elapsed), caller)


@pytest.fixture
async def clock() -> AsyncIterator[VirtualClock]:
    clock = VirtualClock()
    yield clock
    clock.close()


@pytest.fixture
async def expensive(clock: VirtualClock) -> AsyncIterator[Expensive]:
    found = Expensive(clock)
    yield found
    for task in found.hammering:
        assert not task.done()
        task.cancel()


async def test_an_answer_is_shared_while_it_is_computed_and_for_a_while_after(
    expensive: Expensive, clock: VirtualClock
) -> None:
    callers = [GRAFANA, PROMETHEUS, OPERATOR] * 20
    answers = asyncio.gather(*(expensive.ask("a", caller) for caller in callers))
    assert await clock.run(answers) == [b"1"] * 60
    await clock.advance(1 / CALLER_SHARE - 0.1)
    assert await clock.run(expensive.ask("a")) == b"1"
    await clock.advance(0.2)
    assert await clock.run(expensive.ask("a")) == b"2"


async def test_a_reader_gets_its_share_of_the_processor_with_any_number_of_connections(
    expensive: Expensive, clock: VirtualClock
) -> None:
    expensive.hammer(GRAFANA, connections=32)
    await clock.advance(200)
    assert 0.8 * 200 * CALLER_SHARE <= expensive.used <= 200 * CALLER_SHARE + RESERVE + expensive.cost
    began = clock.elapsed
    await clock.run(expensive.ask("metrics", PROMETHEUS))
    assert clock.elapsed - began <= 2 * expensive.cost  # its own, and one that was under way
    assert expensive.most_at_once == 1


async def test_all_readers_together_have_a_limit_too(expensive: Expensive, clock: VirtualClock) -> None:
    for number in range(20):
        expensive.hammer(Caller(f"reader {number}", Role.READER))
    await clock.advance(200)
    assert expensive.used <= 200 * READERS_SHARE + RESERVE + expensive.cost


async def test_an_operator_waits_for_no_reader(expensive: Expensive, clock: VirtualClock) -> None:
    expensive.hammer(GRAFANA, connections=32)
    await clock.advance(30)
    for number in range(5):
        began = clock.elapsed
        await clock.run(expensive.ask(number, OPERATOR))
        assert clock.elapsed - began == pytest.approx(expensive.cost)


async def test_an_operator_can_have_an_answer_that_was_begun_after_the_question(
    expensive: Expensive, clock: VirtualClock
) -> None:
    """A file may have been changed between the two."""
    earlier = asyncio.create_task(expensive.ask("a", GRAFANA, fresh=True))
    await clock.advance(expensive.cost / 2)
    assert await clock.run(expensive.ask("a", OPERATOR, fresh=True)) == b"2"
    assert await clock.run(expensive.ask("a", OPERATOR, fresh=True)) == b"3"
    assert await clock.run(expensive.ask("a", GRAFANA, fresh=True)) == b"3"
    assert await earlier == b"1"


async def test_after_a_change_nothing_older_is_answered(expensive: Expensive, clock: VirtualClock) -> None:
    assert await clock.run(expensive.ask("a", OPERATOR)) == b"1"
    expensive.cache.clear()
    earlier = asyncio.create_task(expensive.ask("a", OPERATOR))
    await clock.advance(expensive.cost / 2)
    expensive.cache.clear()
    assert await clock.run(expensive.ask("a", OPERATOR)) == b"3"
    assert await earlier == b"2"
    assert await clock.run(expensive.ask("a", OPERATOR)) == b"3"


@pytest.mark.parametrize("is_operator", [True, False])
async def test_only_the_change_of_an_operator_ends_the_debt_for_a_discarded_answer(
    expensive, clock, is_operator
):
    expensive.cost = 2.5
    await clock.run(expensive.ask("a"))
    expensive.cache.clear(resets_limits=is_operator)
    scrape = asyncio.create_task(expensive.ask("a"))
    await clock.advance(3)
    assert scrape.done() == is_operator
    await clock.advance(30)
    assert scrape.result() == b"2"


@pytest.mark.parametrize("is_operator", [True, False])
async def test_the_same_holds_for_an_answer_that_is_being_computed(expensive, clock, is_operator):
    expensive.cost = 2.5
    first = asyncio.create_task(expensive.ask("a"))
    await clock.advance(1)
    expensive.cache.clear(resets_limits=is_operator)
    await clock.advance(2)
    second = asyncio.create_task(expensive.ask("a"))
    await clock.advance(3)
    assert second.done() == is_operator
    await clock.advance(30)
    assert (first.result(), second.result()) == (b"1", b"2")


async def test_a_reader_who_leaves_frees_no_processor_for_the_next_answer(
    expensive: Expensive, clock: VirtualClock
) -> None:
    """The thread that reads a configuration goes on without its reader."""
    for number in range(100):
        leaving = asyncio.create_task(expensive.ask(number))
        await clock.advance(0.1)
        leaving.cancel()
    await clock.advance(20)
    assert expensive.most_at_once == 1
    assert expensive.used <= 30 * CALLER_SHARE + RESERVE + expensive.cost


async def test_who_waits_too_long_is_told_why(expensive: Expensive, clock: VirtualClock) -> None:
    expensive.cost = 10.0
    await clock.run(expensive.ask("a"))
    with pytest.raises(ApiError, match="grafana exceeds"):
        await clock.run(expensive.ask("b"))


async def test_cheap_answers_and_mistakes_are_not_kept(expensive: Expensive, clock: VirtualClock) -> None:
    async def fail() -> RawResponse:
        raise RuntimeError("on purpose")

    with pytest.raises(RuntimeError):
        await expensive.cache.get("a", GRAFANA, fail)
    expensive.cost = 0.001
    assert await clock.run(expensive.ask("a")) == b"1"
    assert await clock.run(expensive.ask("a")) == b"2"


async def test_few_answers_are_kept(expensive: Expensive, clock: VirtualClock) -> None:
    for number in range(2 * MAX_RESPONSES):
        await clock.run(expensive.ask(number, OPERATOR))
    await clock.run(expensive.ask(2 * MAX_RESPONSES - 1, OPERATOR))
    assert expensive.computed.total() == 2 * MAX_RESPONSES
    await clock.run(expensive.ask(0, OPERATOR))
    assert expensive.computed[0] == 2


async def test_many_answers_at_once_leave_the_loop_time_for_probes(expensive: Expensive) -> None:
    """Each is written when it leaves, which takes up to a millisecond."""
    expensive.cost = 0.0
    turn, turns = 0, Counter[int]()

    async def ask() -> None:
        await expensive.ask("a")
        turns[turn] += 1

    asking = asyncio.gather(*(ask() for _ in range(100)))
    while not asking.done():
        turn += 1
        await asyncio.sleep(0)
    assert turns.total() == 100
    assert max(turns.values()) <= 2


REQUEST_TIME = 0.01


async def send_requests(expensive, caller, sent):
    account = expensive.cache.account_of(caller)
    while True:
        await account.admit()
        account.charge(REQUEST_TIME)
        sent[caller.name] += REQUEST_TIME
        await asyncio.sleep(0.001)


def hammer_with_requests(expensive, teams):
    sent = Counter()
    for number in range(teams):
        caller = Caller(f"team {number}", Role.OPERATOR, frozenset({"shop"}))
        expensive.hammering += [asyncio.create_task(send_requests(expensive, caller, sent)) for _ in range(4)]
    return sent


@pytest.mark.slow
@pytest.mark.parametrize(("teams", "share"), [(1, CALLER_SHARE), (5, REQUESTS_SHARE)])
async def test_requests_keep_to_the_shares_of_tokens(expensive, clock, teams, share):
    sent = hammer_with_requests(expensive, teams)
    await clock.advance(30)
    assert 0.9 * 30 * share < sent.total() < 30 * share + REQUESTS_RESERVE
    assert min(sent.values()) > 0.5 * max(sent.values())


@pytest.mark.slow
async def test_requests_and_responses_have_one_limit_and_both_go_on(expensive, clock):
    expensive.cost = 0.1
    sent = hammer_with_requests(expensive, 5)
    for reader in (GRAFANA, PROMETHEUS):
        expensive.hammer(reader)
    await clock.advance(60)
    assert expensive.used > 0.9 * 60 * (READERS_SHARE - REQUESTS_SHARE)
    assert expensive.used + sent.total() < 60 * READERS_SHARE + RESERVE + expensive.cost


async def test_an_expensive_response_delays_no_request(expensive, clock):
    expensive.cost = 10.0
    await clock.run(expensive.ask("a"))
    began = clock.elapsed
    await clock.run(expensive.cache.account_of(GRAFANA).admit())
    assert clock.elapsed == began


@pytest.mark.parametrize("caller", [OPERATOR, NOBODY])
async def test_operators_and_strangers_neither_wait_nor_use_up_a_share(expensive, clock, caller):
    expensive.cache.account_of(caller).charge(100.0)
    await clock.run(expensive.cache.account_of(GRAFANA).admit())
    expensive.cache.account_of(GRAFANA).charge(100.0)
    await clock.run(expensive.cache.account_of(caller).admit())
    assert clock.elapsed == 0


async def test_a_request_pays_for_its_own_steps_even_if_it_is_cancelled(monkeypatch):
    used, charges = [], []
    monkeypatch.setattr(time, "thread_time", lambda: sum(used))
    account = Account(GRAFANA, (), ())
    monkeypatch.setattr(account, "charge", charges.append)

    async def handle():
        used.append(1)
        try:
            await asyncio.Event().wait()
        finally:
            used.append(2)

    async def request():
        await account.pay_for(handle())

    task = asyncio.create_task(request())
    await asyncio.sleep(0)
    used.append(100)  # by a check
    task.cancel()
    await asyncio.wait([task])

    assert task.cancelled()
    assert sum(charges) == 3 * OVERHEAD_FACTOR
