"""A server that becomes a blackhole, or ends being one, shows a client nothing in between."""

import asyncio
import errno
import select
import socket
import sys

import pytest

from keepalive_py.testing.servers import Server


@pytest.fixture(params=["127.0.0.1", "::1"])
async def server(request):
    yield (made := Server(request.param))
    await made.aclose()


def knock(server):
    """Return what happens to one SYN. On loopback that is settled at once."""
    with socket.socket(socket.AF_INET6 if ":" in server.address else socket.AF_INET) as client:
        client.setblocking(False)
        client.connect_ex((server.address, server.port))
        answer = select.poll()
        answer.register(client, select.POLLOUT)
        if not answer.poll(1):
            return "blackhole"
        return {0: "serve", errno.ECONNREFUSED: "refuse"}[
            client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        ]


@pytest.mark.parametrize(
    ("before", "after"),
    [("serve", "blackhole"), ("blackhole", "serve"), ("blackhole", "blackhole"), ("blackhole", "refuse")],
)
async def test_a_client_between_any_two_lines_meets_the_old_behaviour_or_the_new(server, before, after):
    seen = set()

    def trace(frame, *_):
        if frame.f_globals["__name__"] != Server.__module__:
            return None
        seen.add(knock(server))
        return trace

    await server.set_behaviour(before)
    usual = sys.gettrace()
    sys.settrace(trace)
    try:
        await server.set_behaviour(after)
    finally:
        sys.settrace(usual)
    assert seen <= {before, after}


async def test_a_blackhole_takes_no_connection_and_serves_afterwards(server):
    await server.blackhole()
    assert {knock(server) for _ in range(5)} == {"blackhole"}
    await server.serve()
    reader, writer = await asyncio.open_connection(server.address, server.port)
    writer.write(b"hello\n")
    assert await reader.read(100)
    writer.close()
    assert server.hits == 1
    await server.blackhole()
    await server.refuse()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(server.address, server.port)
