"""Servers that keep sending get short turns and a share of the processor. In virtual time."""

import select
import socket
import threading
from contextlib import ExitStack
from itertools import chain, repeat

import pytest

from keepalive_py.checkers.operations import REMAINING, Calculate, Connect, Receive, StartTls
from keepalive_py.health.verdict import PASSED, Reason
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.probing.connection import PENDING
from keepalive_py.probing.long_runs import FREE_TIME, SHARE
from keepalive_py.probing.tls import TlsConnection

COST = 0.002  # of each byte


class Streams:
    """Probes that read one byte at a time. `reads` has the name of the probe for each."""

    def __init__(self, rig, stack):
        self.rig = rig
        self.stack = stack
        self.reads = []
        self.cost = COST
        self.interruption = 0.0  # by the host, during each read
        rig.engine.reactor.long_runs.cpu_clock = lambda: len(self.reads) * self.cost
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.settimeout(10)

    def connect(self, name, length, *, timeout=1.0, bound=1000.0):
        """Return the server's socket."""
        target = Endpoint(parse_address("127.0.0.1"), self.listener.getsockname()[1])

        def probe():
            yield Connect(target, 1.0, data=b"?")
            yield Receive(1, 1.0)
            for _ in range(length - 1):
                yield Receive(1, timeout)
                self.rig.loop.now += self.cost + self.interruption
                self.reads.append(name)
            return PASSED

        self.rig.listen(name, probe, every=10_000.0, bound=bound)
        self.rig.loop.run(0.01)
        return self.stack.enter_context(self.listener.accept()[0])

    def send(self, peers, length):
        for peer in peers:
            peer.sendall(bytes(length))
        self.rig.engine.run_once()


@pytest.fixture
def streams(virtual):
    with ExitStack() as stack:
        yield Streams(virtual(), stack)


def test_a_turn_ends_by_time(streams):
    streams.send([streams.connect(name, 20) for name in "ab"], 20)
    streams.rig.loop.run(1.0)

    assert streams.rig.verdicts() == [PASSED, PASSED]
    assert "aaaa" not in "".join(streams.reads)


@pytest.mark.parametrize("count", [1, 5])
def test_endless_replies_share_a_quarter_of_the_processor(streams, count):
    streams.cost = 0.001
    streams.send([streams.connect(name, 20_000) for name in range(count)], 20_000)
    streams.rig.loop.run(10.0)

    assert len(streams.reads) * streams.cost == pytest.approx(count * FREE_TIME + 10.0 * SHARE, rel=0.1)


@pytest.mark.parametrize("count", [1, 5])
def test_an_endless_reply_fails_when_its_own_work_reaches_the_limit(streams, count):
    streams.send([streams.connect(name, 20_000, bound=1.0) for name in range(count)], 20_000)
    streams.rig.loop.run(1.1 * count / SHARE)

    assert [verdict.reason for verdict in streams.rig.verdicts()] == [Reason.TIMEOUT] * count
    for name in range(count):
        assert streams.reads.count(name) * COST == pytest.approx(1.0, rel=0.1)


@pytest.mark.sampled
@pytest.mark.parametrize("limits", [{"bound": 1.0}, {"timeout": REMAINING}], ids=["run", "operation"])
@pytest.mark.parametrize("others", [0, 20])
def test_a_long_reply_passes_however_long_it_has_to_wait(streams, limits, others):
    endless = [streams.connect(name, 20_000) for name in range(others)]
    streams.send([streams.connect("long", 300, **limits), *endless], 20_000)
    streams.rig.loop.run(60.0)

    assert streams.rig.verdicts() == [PASSED]


def test_a_long_run_fails_when_its_server_falls_silent(streams):
    streams.send([streams.connect("a", 20_000)], 100)
    streams.rig.loop.run(2.0)

    assert [verdict.reason for verdict in streams.rig.verdicts()] == [Reason.TIMEOUT]


def test_interruptions_by_the_host_cause_no_rest(streams):
    streams.interruption = 0.02
    streams.send([streams.connect("a", 40)], 40)
    streams.rig.loop.run(40 * (COST + streams.interruption))

    assert streams.rig.verdicts() == [PASSED]


@pytest.mark.parametrize("timeout", [1.0, REMAINING])
def test_the_wait_for_a_calculation_does_not_count(streams, timeout):
    rig = streams.rig
    target = Endpoint(parse_address("127.0.0.1"), streams.listener.getsockname()[1])
    is_free = threading.Event()
    results = []

    def probe():
        yield Connect(target, 1.0)
        results.append((yield Calculate(lambda: "found")))
        yield Receive(1, timeout)
        return PASSED

    def handle_events():
        assert select.select([rig.engine.reactor.epoll], [], [], 10)[0]
        rig.engine.run_once()

    rig.engine.calculator.submit(Calculate(lambda: is_free.wait(10)), lambda result: None)
    streams.stack.callback(rig.engine.calculator.close)
    rig.listen("a", probe, every=10_000.0, bound=1.0)
    rig.loop.run(5.0)
    peer = streams.stack.enter_context(streams.listener.accept()[0])
    is_free.set()
    while not results:
        handle_events()
    rig.loop.run(0.5)
    assert rig.verdicts() == []

    peer.send(b"!")
    handle_events()
    assert rig.verdicts() == [PASSED]


def test_a_short_reply_does_not_wait_for_endless_ones(streams):
    streams.send([streams.connect(name, 20_000) for name in range(5)], 20_000)
    streams.rig.loop.run(2.0)
    streams.send([streams.connect("short", 20)], 20)
    streams.rig.loop.run(3 * 20 * COST)

    assert streams.rig.verdicts() == [PASSED]


@pytest.mark.slow
def test_the_rest_of_a_long_run_is_no_timeout(streams):
    streams.send([streams.connect(name, 200, timeout=0.1) for name in range(20)], 200)
    streams.rig.loop.run(60.0)

    assert streams.rig.verdicts() == [PASSED] * 20


def test_a_long_run_keeps_the_deadline_that_its_reads_do_not_renew(streams):
    streams.send([streams.connect("a", 20_000, timeout=REMAINING)], 20_000)
    streams.rig.loop.run(1.1 / SHARE)

    assert [verdict.reason for verdict in streams.rig.verdicts()] == [Reason.TIMEOUT]


def test_packets_wake_nobody_while_a_run_rests(streams):
    peer = streams.connect("a", 20_000)
    streams.send([peer], 1000)
    while streams.rig.engine.reactor.backlog:  # until it rests
        streams.rig.loop.run(0.001)
    peer.send(b"!")

    assert not select.select([streams.rig.engine.reactor.epoll], [], [], 0)[0]


def test_tls_gives_way_while_records_have_no_data():
    class Drip:
        unsent = b""
        reads = 0
        pieces = chain([b"\x16\x03\x03\x40\x00"], repeat(b"\0"))

        def send(self, data):
            pass

        def receive(self):
            self.reads += 1
            return next(self.pieces)

    drip = Drip()
    tls = TlsConnection(drip, StartTls(), None, yield_if_turn_over=lambda: drip.reads >= 10)

    assert tls.handshake() is PENDING
    assert drip.reads == 10
