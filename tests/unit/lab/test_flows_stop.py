"""A stopped flow must end, or tests that wait for its session to go would wait in vain."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from lab.flows import Flow


@pytest.mark.parametrize("turns", range(5))
async def test_a_flow_ends_if_it_is_stopped_as_a_reply_arrives(monkeypatch, turns):
    sent = asyncio.Queue()
    reader = asyncio.StreamReader()
    reader.feed_data(b"rs1 10.2.0.201\n")
    writer = Mock(write=sent.put_nowait)
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(return_value=(reader, writer)))
    task = asyncio.create_task(Flow(None, "192.0.2.10", 80)._run())

    reader.feed_data(await sent.get())
    for _ in range(turns):  # the reply takes a few turns of the loop to reach the flow
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task], timeout=5)

    assert task.cancelled()
    writer.transport.abort.assert_called_once()
