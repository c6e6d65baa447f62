"""The lab's client reports each way in which a connection can fail: other tests rely on it."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Iterator

import pytest

from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.traffic import Client
from keepalive_py.lab.waiting import eventually
from keepalive_py.lab.web_server import WebServer

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")


@pytest.fixture
def host() -> Iterator[Namespace]:
    with contextlib.closing(Namespace("host")) as namespace:
        yield namespace


def collect_errors(host: Namespace, address: str) -> set[str]:
    with Client(host, address, 80, timeout=0.2) as client:
        client.wait_connections(2)
    return {attempt.error for attempt in client.attempts}


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_a_server_replies_until_it_stops(host: Namespace, address: str) -> None:
    server = WebServer(host, "web")
    server.start()
    with Client(host, address, 80) as client:
        client.wait_servers("web")
    assert sorted(server.clients) == sorted((address, attempt.port) for attempt in client.attempts)
    server.stop()
    assert collect_errors(host, address) == {"Connection refused"}


def test_connections_that_hang_time_out(host: Namespace) -> None:
    with host.call(socket.create_server, ("", 80)):
        assert collect_errors(host, "127.0.0.1") == {"timeout after connecting"}
    link(host, "eth0", host, "eth1")
    host.ip("link set eth0 arp off", "addr add 10.0.0.1/24 dev eth0")
    assert collect_errors(host, "10.0.0.2") == {"timeout while connecting"}


def test_a_client_with_a_rate_continues_while_connections_hang(host: Namespace) -> None:
    listener = host.call(socket.create_server, ("", 80), backlog=1024)
    with Client(host, "127.0.0.1", 80, rate=100, timeout=60) as client, listener:
        # In the client's thread, which counts a batch of connections before it opens them.
        eventually(lambda: host.call(lambda: client.opened >= 50), within=30, what="50 open connections")
        assert not client.attempts
    earliest = sorted(client.attempts, key=lambda attempt: attempt.began)[:50]
    assert {attempt.error for attempt in earliest} == {"Connection reset by peer"}


def test_a_client_with_a_rate_catches_up_after_a_delay(host: Namespace) -> None:
    started = time.monotonic()
    with Client(host, "127.0.0.1", 80, rate=100) as client:
        client.wait_connections(1)
        host.call(time.sleep, 0.5)
        client.wait_connections(1)
        assert 50 <= client.opened <= 100 * (time.monotonic() - started)
