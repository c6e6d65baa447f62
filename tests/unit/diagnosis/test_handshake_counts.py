"""Each handshake gets one result, and a connection from before the first sample gets none."""

from ipaddress import ip_address

import pytest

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


@pytest.mark.parametrize(
    ("settings", "unfinished"), [({}, 100), ({"scheduler": "sh"}, 2), ({"persistence_timeout": 60}, 2)]
)
def test_one_scanner_counts_once_where_it_stays_at_one_server(settings, unfinished):
    table = {KEY: ServiceEntry(Service(KEY, **settings), {SERVER: None})}
    scan = [Handshake(KEY, (KEY, SERVER), b"scan", result) for result in Result] * 50
    servers = ServerResults()
    servers.add(scan, table, 0)
    servers.add(scan, table, PERIOD)
    counts = {Result.COMPLETED: 100, Result.UNANSWERED: 100, Result.UNFINISHED: unfinished}
    assert servers.totals == {(KEY, SERVER): counts}
    servers.add([], {KEY: ServiceEntry(Service(KEY), {})}, 2 * PERIOD)
    assert servers.totals == {}
