"""Expensive checks make a round of the engine no longer, and harm no other check. In virtual time."""

import select
import socket
from contextlib import ExitStack

import pytest

from keepalive_py.checkers.operations import Connect, Receive
from keepalive_py.health.verdict import PASSED, Failed, Reason
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.probing.engine import MAX_STARTS, ROUND_TIME

COST = 0.02
BOTH_ENGINES = pytest.mark.parametrize("ring", ["epoll", "io_uring"], indirect=True)


def run_rounds(rig, count):
    """Run until there are `count` verdicts, and return the duration of the longest round."""
    longest = 0.0
    for _ in range(100_000):
        if len(rig.log) >= count:
            return longest
        began = rig.loop.now
        rig.engine.run_once()
        longest = max(longest, rig.loop.now - began)
    raise AssertionError(f"only {len(rig.log)} verdicts")


def costly(rig, verdict=PASSED):
    def probe():
        rig.loop.now += COST
        return verdict
        yield

    return probe


@pytest.fixture
def waiting(virtual):
    """Return a function that connects probes, which then wait for a reply that is expensive to handle."""
    rig = virtual()
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=512))
        listener.settimeout(10)
        target = Endpoint(parse_address("127.0.0.1"), listener.getsockname()[1])

        def connect(count, timeout):
            def probe():
                yield Connect(target, timeout, data=b"?")
                yield Receive(1, timeout)
                rig.loop.now += COST
                return PASSED

            peers = []
            for name in range(count):
                rig.listen(name, probe, every=1000.0)
                rig.engine.run_once()
                peers.append(stack.enter_context(listener.accept()[0]))
                while not select.select([peers[-1]], [], [], 0.001)[0]:
                    rig.engine.run_once()
            return rig, peers

        yield connect


def test_expensive_starts_end_a_round(virtual):
    rig = virtual()
    for name in range(200):
        rig.listen(name, costly(rig), every=1000.0)

    assert run_rounds(rig, 200) < ROUND_TIME + COST


@BOTH_ENGINES
def test_expensive_events_end_a_round_and_none_is_lost(waiting):
    rig, peers = waiting(100, timeout=60.0)
    for peer in peers:
        peer.send(b"!")

    assert run_rounds(rig, 100) < ROUND_TIME + COST
    assert rig.verdicts() == [PASSED] * 100


@BOTH_ENGINES
def test_a_reply_that_waits_for_its_turn_is_no_timeout(waiting):
    rig, peers = waiting(300, timeout=1.0)
    for peer in peers:
        peer.send(b"!")

    run_rounds(rig, 300)

    assert rig.verdicts() == [PASSED] * 300
    assert rig.engine.statistics.aborted == 0


@BOTH_ENGINES
def test_the_work_for_other_checks_does_not_exempt_a_silent_server(waiting):
    rig, peers = waiting(200, timeout=1.0)
    for peer in peers[1:]:
        peer.send(b"!")

    run_rounds(rig, 199)
    rig.loop.run(10.0)

    assert [(name, verdict.reason) for name, _, verdict in rig.log[199:]] == [(0, Reason.TIMEOUT)]
    assert rig.engine.statistics.aborted == 0


@pytest.mark.parametrize("is_running", [False, True])
def test_a_repeated_check_goes_before_routine_ones(virtual, is_running):
    rig = virtual()

    def failing():
        if is_running and not rig.times("suspect"):
            rig.engine.repeat(suspect, has_failed=False)
        return Failed(Reason.REFUSED)
        yield

    suspect = rig.listen("suspect", failing, every=1000.0, first_in=0.5, retry=0)
    for name in range(10 * MAX_STARTS):
        rig.listen(name, costly(rig), every=1000.0, first_in=1.0)
    rig.loop.now += 2.0
    run_rounds(rig, 1)
    if not is_running:
        rig.engine.repeat(suspect, has_failed=True)

    run_rounds(rig, 3 * MAX_STARTS)

    assert len(rig.times("suspect")) == 2
