"""A webhook waits as long as its receiver asks."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from keepalive_py.control import webhooks


@pytest.mark.parametrize(
    ("value", "seconds"), [("20", 20), ("Thu, 01 Jan 1970 00:01:00 GMT", 50), ("", 0), ("-1", 0), ("soon", 0)]
)
def test_the_header_is_read(value, seconds):
    assert webhooks.retry_after(value, 10) == seconds


@pytest.mark.parametrize(("header", "pauses", "lost"), [("20", [20], 0), ("999", [], 1)])
async def test_it_waits_unless_the_events_would_be_too_old(header, pauses, lost, monkeypatch):
    session, sleep = mock.MagicMock(), mock.AsyncMock()
    replies = [SimpleNamespace(status=429, headers={"Retry-After": header}), SimpleNamespace(status=200)]
    session.post.return_value.__aenter__.side_effect = replies
    monkeypatch.setattr(webhooks, "body_of", lambda *_: b"")
    monkeypatch.setattr(asyncio, "sleep", sleep)
    hook = mock.Mock(post=webhooks.post, block=SimpleNamespace(retry=60, url=SimpleNamespace(text="")))
    await webhooks.Hook.deliver(hook, session, [None])
    assert ([call.args[0] for call in sleep.call_args_list], hook.lose.call_count) == (pauses, lost)
