"""Webhooks to receivers that are well, slow, away, or do not want it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web
from until import until

from keepalive_py.config.blocks.control import Webhook
from keepalive_py.config.secret import Secret
from keepalive_py.control.event_log import EventLog
from keepalive_py.control.webhooks import Webhooks


class Receiver:
    """Takes posts, or does as it is told."""

    def __init__(self) -> None:
        self.posts: list[dict[str, Any]] = []
        self.headers: list[Any] = []
        self.status, self.url = 200, ""
        self.free = asyncio.Event()
        self.free.set()

    async def take(self, request: web.Request) -> web.Response:
        body = await request.read()
        await self.free.wait()
        if self.status == 200:
            self.posts.append(json.loads(body))
            self.headers.append(request.headers)
        return web.Response(status=self.status)

    @property
    def texts(self) -> list[str]:
        return [event["text"] for post in self.posts for event in post["events"]]


@pytest.fixture
async def receiver() -> AsyncIterator[Receiver]:
    found = Receiver()
    application = web.Application()
    application.router.add_post("/hook", found.take)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    host, port = runner.addresses[0][:2]
    found.url = f"http://{host}:{port}/hook"
    yield found
    found.free.set()
    await runner.cleanup()


class Rig:
    def __init__(self, said) -> None:
        self.journal = EventLog()
        self.warnings = said
        self.hooks = Webhooks()

    async def follow(self, url: str, headers: tuple[str, ...] = (), **fields: Any) -> None:
        secret = {"url": Secret(url), "headers": tuple(map(Secret, headers))}
        await self.hooks.configure([Webhook(**{"name": "chat", **secret, **fields})], self.journal)

    @property
    def state(self) -> dict[str, Any]:
        found: dict[str, Any] = self.hooks.status()["chat"]
        return found


@pytest.fixture
async def rig(said, short_back_off) -> AsyncIterator[Rig]:
    rig = Rig(said)
    yield rig
    await rig.hooks.close(0.0)


async def test_an_event_arrives(rig: Rig, receiver: Any) -> None:
    rig.journal.record("before", "not told")
    await rig.follow(url=receiver.url, headers=("Authorization: Bearer x",))
    rig.journal.record("kind", "told", reason="refused", service="web")
    await until(lambda: bool(receiver.posts))
    (post,) = receiver.posts
    assert post["node"]
    (event,) = post["events"]
    assert {**event, "at": 0} == {
        "id": rig.journal.id_of(2), "at": 0, "kind": "kind", "reason": "refused",
        "service": "web", "text": "told",
    }  # fmt: skip
    assert receiver.headers[0]["Authorization"] == "Bearer x"
    await until(lambda: rig.state["sent"] == 1)


async def test_a_stop_waits_for_the_last_request(rig, receiver):
    await rig.follow(url=receiver.url)
    hook = rig.hooks.hooks["chat"]
    receiver.free.clear()
    rig.journal.record("kind", "last")
    await until(lambda: rig.state["waiting"] == 0)
    asyncio.get_running_loop().call_soon(receiver.free.set)
    await rig.hooks.close(20)
    assert hook.deliveries.sent == 1


async def test_only_those_that_are_wanted(rig: Rig, receiver: Any) -> None:
    await rig.follow(url=receiver.url, events=("b",))
    for kind in "abab":
        rig.journal.record(kind, kind)
    await until(lambda: len(receiver.texts) == 2)
    assert receiver.texts == ["b", "b"]


async def test_many_at_once_are_few_requests(rig: Rig, receiver: Any) -> None:
    await rig.follow(url=receiver.url)
    for number in range(950):
        rig.journal.record("kind", str(number))
    await until(lambda: len(receiver.texts) == 950)
    assert receiver.texts == [str(number) for number in range(950)]
    assert len(receiver.posts) <= 12


async def test_a_receiver_that_is_down_comes_back(rig: Rig, receiver: Any) -> None:
    receiver.status = 503
    await rig.follow(url=receiver.url)
    rig.journal.record("kind", "told")
    await until(lambda: rig.state["failures"] >= 2)
    receiver.status = 200
    await until(lambda: receiver.texts == ["told"])
    await until(lambda: rig.state["sent"] == 1)
    assert len([line for line in rig.warnings if "delivery failed: HTTP status 503" in line]) == 1
    assert not rig.hooks.hooks["chat"].condition.problems


async def test_nobody_there(rig: Rig) -> None:
    await rig.follow(url="http://127.0.0.1:1/", retry=0.1)
    rig.journal.record("kind", "lost")
    await until(lambda: rig.state["lost"] == 1)
    assert "1 event(s) lost: not delivered in 0.1 s" in rig.warnings[-1]


async def test_a_receiver_that_does_not_want_it(rig: Rig, receiver: Any) -> None:
    receiver.status = 403
    await rig.follow(url=receiver.url)
    rig.journal.record("kind", "lost")
    await until(lambda: rig.state["lost"] == 1)
    assert rig.state["failures"] == 1
    receiver.status = 200
    rig.journal.record("kind", "told")
    await until(lambda: receiver.texts == ["told"])


async def test_a_slow_receiver_delays_nobody_and_costs_no_memory(rig: Rig, receiver: Any) -> None:
    receiver.free.clear()
    await rig.follow(url=receiver.url, queue=10)
    rig.journal.record("kind", "first")
    await until(lambda: rig.hooks.hooks["chat"].position == 1)
    for number in range(50):
        rig.journal.record("kind", str(number))
    assert rig.state["waiting"] == 50
    receiver.free.set()
    await until(lambda: receiver.texts[-1:] == ["49"])
    assert receiver.texts == ["first", *(str(number) for number in range(40, 50))]
    assert rig.state["lost"] == 40


@pytest.mark.slow
async def test_a_receiver_that_hangs_is_given_up(rig: Rig, receiver: Any) -> None:
    receiver.free.clear()
    await rig.follow(url=receiver.url, timeout=0.1, retry=0.2)
    rig.journal.record("kind", "lost")
    await until(lambda: rig.state["lost"] == 1)


async def test_a_hook_that_is_as_before_keeps_its_place(rig: Rig, receiver: Any) -> None:
    receiver.free.clear()
    await rig.follow(url=receiver.url)
    rig.journal.record("kind", "told")
    hook = rig.hooks.hooks["chat"]
    await rig.follow(url=receiver.url)
    assert rig.hooks.hooks["chat"] is hook
    await rig.hooks.configure([], rig.journal)
    assert rig.hooks.status() == {}
