"""Each handshake gets one result, and a connection from before the first sample gets none."""

from ipaddress import ip_address

import pytest

from keepalive_py.config.model import SchedulerFlag
from keepalive_py.diagnosis.handshake_counts import (
    PERIOD,
    STEADY_PART,
    Handshake,
    HandshakeCounter,
    Result,
    ServerResults,
)
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import Service, ServiceEntry, ServiceKey
from keepalive_py.sessions.model import Session


def connection(port, state):
    return Session(6, b"clnt", port, b"virt", 80, b"", 0, b"serv", 80, state, 0)


def results(counter, now, *sample):
    return [(session.client_port, result) for session, result in counter.update(sample, now)]


def test_each_new_connection_is_counted_once():
    counter = HandshakeCounter()
    old = connection(1, "ESTABLISHED"), connection(2, "SYN_SENT")
    assert results(counter, 0, *old) == []
    waiting = connection(4, "SYN_SENT"), connection(5, "SYN_RECV")
    new = connection(3, "TIME_WAIT"), *waiting
    assert results(counter, 1, *old, *new, connection(6, "SYN_SENT"), connection(7, "SYN_RECV")) == [
        (3, Result.COMPLETED)
    ]
    ended = connection(6, "ESTABLISHED"), connection(7, "CLOSE")  # a scanner resets what is answered
    assert results(counter, 1.5, *old, *new, *ended) == [(6, Result.COMPLETED)]
    assert results(counter, 2, *old, *new, *ended) == [(4, Result.UNANSWERED), (5, Result.UNFINISHED)]
    assert results(counter, 9, *old, *new, *ended) == []


def test_an_old_connection_that_drifts_into_a_full_sample_proves_nothing():
    counter = HandshakeCounter()
    steady = [connection(port, "ESTABLISHED") for port in range(STEADY_PART)]
    results(counter, 0, *steady)
    assert results(counter, 1, *steady, connection(9999, "ESTABLISHED")) == []


KEY = ServiceKey(Family.INET, Protocol.TCP, Endpoint(ip_address("192.0.2.10"), 80))
SERVER = Endpoint(ip_address("10.0.0.1"), 80)
STICKY = [{"scheduler": "mh"}, {"scheduler": "sh"}, {"persistence_timeout": 300}]


def table_with(settings):
    return {KEY: ServiceEntry(Service(KEY, **settings), {SERVER: None})}


def handshake_of(number, result):
    return Handshake(KEY, (KEY, SERVER), (ip_address("10.1.0.10") + number).packed, result)


@pytest.mark.parametrize(
    ("settings", "sees_answers", "completed", "unfinished"),
    [
        ({}, False, 100, 100),
        ({}, True, 100, 100),
        ({"scheduler": "mh", "flags": SchedulerFlag.SCHED2}, False, 100, 100),
        *((settings, False, 2, 2) for settings in STICKY),
        *((settings, True, 100, 0) for settings in STICKY),
    ],
)
def test_neither_a_scanner_nor_a_busy_client_outweighs_others_where_it_stays_at_one_server(
    settings, sees_answers, completed, unfinished
):
    handshakes = [handshake_of(0, result) for result in (Result.COMPLETED, Result.UNFINISHED)] * 50
    servers = ServerResults(sees_answers=sees_answers)
    for now in (0, PERIOD):
        servers.add(handshakes, table_with(settings), now)
    counts = servers.totals[KEY, SERVER]
    assert (counts[Result.COMPLETED], counts[Result.UNFINISHED]) == (completed, unfinished)
    servers.add([], {KEY: ServiceEntry(Service(KEY), {})}, 2 * PERIOD)
    assert servers.totals == {}


@pytest.mark.parametrize("settings", STICKY)
def test_returning_clients_that_fail_count_in_each_half_minute_as_the_alert_needs(settings):
    servers = ServerResults(sees_answers=False)
    totals = []
    for second in range(300):
        clients = range(second % 10, 20, 10)  # each of 20 comes every 10 s
        servers.add([handshake_of(n, Result.UNFINISHED) for n in clients], table_with(settings), second)
        totals.append(sum(counts[Result.UNFINISHED] for counts in servers.totals.values()))
    assert min(totals[second] - totals[second - 30] for second in range(30, 300)) > 0
    assert min(totals[second] - totals[second - 45] for second in range(45, 300)) >= 10


def test_with_persistence_a_scan_from_changing_addresses_does_not_count():
    servers = ServerResults(sees_answers=False)
    for second in range(300):
        servers.add(
            [handshake_of(second, Result.UNFINISHED)], table_with({"persistence_timeout": 300}), second
        )
    assert servers.totals == {}
