"""What a read-only token can cost a daemon with many real servers."""

from __future__ import annotations

import asyncio
import json
import socket
import types
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from work import Calls

from keepalive_py.control.http.caller import NOBODY
from keepalive_py.control.http.resource import Call, Stream
from keepalive_py.control.resources import RESOURCES
from keepalive_py.daemon.reload.config_requests import ConfigRequests
from keepalive_py.testing import Daemon, run_daemon

SERVERS = 1000
READERS = 32
QUESTIONS = 5  # of each reader
TOKEN = "the-token-of-a-reader"
INSTANT = 10_000  # calls; a full journal takes half of them


def configuration(port: int, tokens: Path) -> str:
    servers = "".join(
        f" real_server 10.1.{number // 250}.{number % 250 + 1} 80 {{\n  TCP_CHECK {{\n  }}\n }}\n"
        for number in range(SERVERS)
    )
    return (
        f"control {{\n listen 127.0.0.1:{port}\n tokens {tokens}\n}}\n"
        f"virtual_server 10.0.0.1 80 {{\n lb_algo rr\n lb_kind NAT\n protocol TCP\n{servers}}}\n"
    )


@pytest.fixture
async def port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        return int(listening.getsockname()[1])


@pytest.fixture
async def lb(port: int, tmp_path: Path) -> AsyncIterator[Daemon]:
    tokens = tmp_path / "tokens"
    tokens.write_text(f"grafana read-only {TOKEN}\n")
    tokens.chmod(0o600)
    async with run_daemon(configuration(port, tokens), sockets=False) as daemon:
        yield daemon


async def ask(port: int, reader: int) -> int:
    """Ask for a preview from one of several addresses. Returns the status."""
    address = f"127.0.0.{reader % 8 + 1}"
    incoming, outgoing = await asyncio.open_connection("127.0.0.1", port, local_addr=(address, 0))
    head = "GET /v1/config/preview HTTP/1.1\r\nHost: x\r\nConnection: close\r\n"
    outgoing.write(f"{head}Authorization: Bearer {TOKEN}\r\n\r\n".encode())
    answer = await asyncio.wait_for(incoming.read(), 60)
    outgoing.close()
    assert json.loads(answer.partition(b"\r\n\r\n")[2])["changes"] == []
    return int(answer.split()[1])


@pytest.mark.slow
async def test_many_readers_cost_a_small_share_of_the_processor(
    lb: Daemon, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A preview reads the whole configuration. The readers get far more answers than are computed."""
    computed = []
    preview = ConfigRequests._load
    monkeypatch.setattr(ConfigRequests, "_load", lambda *call: computed.append(call) or preview(*call))

    async def read(reader: int) -> list[int]:
        return [await ask(port, reader) for _ in range(QUESTIONS)]

    statuses = await asyncio.gather(*map(read, range(READERS)))
    assert statuses == [[200] * QUESTIONS] * READERS
    assert len(computed) < QUESTIONS  # later questions too get an answer that was kept


@pytest.mark.slow
async def test_a_reload_that_the_api_has_not_asked_for_ends_the_shared_answers(lb, port, monkeypatch):
    monkeypatch.setattr("keepalive_py.control.http.response_cache.MIN_LIFETIME", 600)
    monkeypatch.setattr("keepalive_py.control.http.response_cache.MIN_COST", 0)
    computed = []
    preview = ConfigRequests._load
    monkeypatch.setattr(ConfigRequests, "_load", lambda *call: computed.append(call) or preview(*call))
    assert (await ask(port, 0), await ask(port, 0), len(computed)) == (200, 200, 1)
    assert await lb.reload()
    assert (await ask(port, 0), len(computed)) == (200, 2)


@types.coroutine
def with_own_calls(coroutine):
    """Return its result and its calls, without those of the checks that run while it waits."""
    calls = Calls()
    while True:
        try:
            with calls:
                awaited = coroutine.send(None)
        except StopIteration as end:
            return end.value, calls.count
        yield awaited


@pytest.mark.slow
async def test_resources_that_are_not_limited_cost_next_to_nothing(lb: Daemon) -> None:
    """Whatever the number of servers, and with a full journal."""
    journal = lb.balancer.event_log
    for number in range(5000):
        journal.record("kind", f"number {number}" * 10)
    for entry in journal.ring:
        assert entry.json
    host = lb.runtime.backend
    for resource in RESOURCES:
        if resource.method != "GET" or resource.is_shared:
            continue
        query = {field.name: field.default for field in resource.query}
        for more in ({}, {"follow": False, "limit": 4096}) if "follow" in query else ({},):
            call = Call(host, NOBODY, path={"file": "app.js"}, query={**query, **more})
            for _ in range(2):  # the first may import a module
                answer, calls = await with_own_calls(resource.handler(call))
                if isinstance(answer, Stream):
                    await answer.chunks.aclose()
            assert calls < INSTANT, resource.path
