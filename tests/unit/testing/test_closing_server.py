"""A client that connects just before a server stops serving is not left waiting."""

import asyncio
import contextlib
import gc
import socket

import pytest

from keepalive_py.testing.servers import Server


@pytest.fixture
def no_collection():
    """The garbage collector would close a forgotten socket at some time."""
    gc.disable()
    yield
    gc.enable()


# A blackhole keeps silent to a client that it has not accepted yet.
STAGES = [("refuse", stage) for stage in range(7)] + [("blackhole", stage) for stage in range(2, 7)]


@pytest.mark.parametrize(("behaviour", "iterations"), STAGES)
@pytest.mark.parametrize("kind", ["tcp", "http"])
async def test_a_connection_ends_at_each_stage_of_its_accept(kind, behaviour, iterations, no_collection):
    server = Server(kind=kind)
    await server.serve()
    with socket.create_connection((server.address, server.port)) as client:
        client.setblocking(False)
        for _ in range(iterations):
            await asyncio.sleep(0)
        await server.set_behaviour(behaviour)

        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 1), 2) == b""
    await server.aclose()


@pytest.mark.parametrize("behaviour", ["refuse", "blackhole"])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_server_serves_after_a_change_that_nobody_has_waited_for(behaviour, is_cancelled):
    server = Server()
    await server.serve()
    change = asyncio.create_task(server.set_behaviour(behaviour))
    await asyncio.sleep(0)
    if is_cancelled:
        change.cancel()
    await server.serve()
    await asyncio.wait([change])

    async with asyncio.timeout(2):
        reader, writer = await asyncio.open_connection(server.address, server.port)
        writer.write(b"hello\n")
        assert await reader.read(100)
    writer.close()
    await server.aclose()


def test_a_reply_that_is_pending_at_the_end_of_a_test_leaves_no_traceback(caplog):
    async def leave_a_slow_server():
        server = Server(kind="http")
        await server.slow(60)
        with socket.create_connection((server.address, server.port)):
            for _ in range(7):  # all stages of the accept
                await asyncio.sleep(0)
            assert server.hits == 1
            await server.aclose()

    asyncio.run(leave_a_slow_server())
    assert caplog.messages == []
