"""HTTP_GET and SSL_GET from config to verdict, against servers that behave and that do not."""

from __future__ import annotations

import asyncio
import hashlib
import socket
import threading
import time
from typing import Any

import pytest

from keepalive_py.checkers.web.http import HttpGet, Url
from keepalive_py.checkers.web.regex import Pattern
from keepalive_py.health.verdict import Failed, Passed, Reason, Unknown
from keepalive_py.net import Endpoint, parse_address

BODY = bytes(range(256)) * 8192


class Server:
    """`answer` in pieces with a pause between; then closes, or stays open (`keeps`)."""

    def __init__(self, *pieces: bytes, pause: float = 0.0, keeps: bool = False) -> None:
        self.pieces, self.pause, self.keeps = pieces, pause, keeps
        self.request = b""

    async def talk(self, reader: Any, writer: Any) -> None:
        try:
            self.request = await reader.readuntil(b"\r\n\r\n")
            for piece in self.pieces:
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(self.pause)
            if self.keeps:
                await reader.read()
        except OSError:
            pass
        writer.close()

    async def __aenter__(self) -> Server:
        self.server = await asyncio.start_server(self.talk, "127.0.0.1", 0)
        self.target = Endpoint(parse_address("127.0.0.1"), self.server.sockets[0].getsockname()[1])
        return self

    async def __aexit__(self, *_: object) -> None:
        self.server.close()

    def check(self, timeout: float = 5.0, **url: Any) -> HttpGet:
        urls = (Url(path="/x", **url),)
        return HttpGet(target=self.target, urls=urls, connect_timeout=timeout, delay_loop=0.1)


async def test_the_request_on_the_wire_and_a_good_answer(real: Any) -> None:
    async with Server(b"HTTP/1.0 200 OK\r\n\r\nfine") as server:
        verdict = await real.ask(server.check(regex="^fine$"))

    assert verdict == Passed("Regex match", part="/x")
    port = server.target.port
    assert server.request == (
        f"GET /x HTTP/1.0\r\nUser-Agent: KeepAliveClient\r\nHost: 127.0.0.1:{port}\r\n\r\n".encode()
    )


async def test_a_large_body_is_digested_whole(real: Any) -> None:
    async with Server(b"HTTP/1.0 200 OK\r\n\r\n", BODY) as server:
        verdict = await real.ask(server.check(digest=hashlib.md5(BODY).digest()))

    assert verdict == Passed("MD5 digest", part="/x")


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nfine\r\n0\r\n\r\n",
        b"HTTP/1.1 204 No Content\r\n\r\n",
    ],
)
async def test_a_server_that_keeps_the_connection_open_passes(real: Any, answer: bytes) -> None:
    async with Server(answer, keeps=True) as server:
        assert await real.ask(server.check()) == Passed("HTTP status code", part="/x")


@pytest.mark.slow
async def test_a_body_without_end_is_a_timeout(real: Any) -> None:
    async with Server(b"HTTP/1.0 200 OK\r\n\r\nfine", keeps=True) as server:
        assert await real.ask(server.check(timeout=0.1)) == Failed(Reason.TIMEOUT, "no answer in time")


@pytest.mark.slow
async def test_a_server_that_drips_does_not_hold_a_check_forever(real: Any) -> None:
    """Every byte comes well within the timeout of a read; the whole run has a bound."""
    async with Server(b"HTTP/1.0 200 OK\r\n\r\n", *[b"x"] * 1000, pause=0.02) as server:
        assert await real.ask(server.check(timeout=0.1)) == Failed(Reason.TIMEOUT, "no answer in time")


async def test_a_slow_answer_within_the_bound_passes(real: Any) -> None:
    async with Server(b"HTTP/1.0 200", b" OK\r\n", b"\r\n", b"fi", b"ne", pause=0.01) as server:
        assert await real.ask(server.check(regex="fine")) == Passed("Regex match", part="/x")


async def test_a_server_that_closes_at_once_gave_no_data(real: Any) -> None:
    async with Server() as server:
        verdict = await real.ask(server.check())

    assert isinstance(verdict, Failed)
    assert verdict.reason is Reason.NO_DATA


EVIL = b"a" * 10**6 + b"1 is well"
HONEST = b"Lorem ipsum dolor sit amet <p> " * 20_000 + b"all is well"  # some 50 ms to search
PATTERN = "[a-z]+ is (well|up)"


@pytest.mark.slow
@pytest.mark.parametrize("ring", ["epoll"], indirect=True)
async def test_a_costly_page_of_one_server_harms_no_other(real: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The search in the costly page takes minutes. It ends in time and beside the event loop, it is a
    failure of that server alone, and the server recovers with its page."""
    head = b"HTTP/1.0 200 OK\r\n\r\n"
    searching_threads = []
    search = Pattern.search

    def noting_search(*arguments: Any, **options: Any) -> Any:
        searching_threads.append(threading.current_thread())
        return search(*arguments, **options)

    monkeypatch.setattr(Pattern, "search", noting_search)
    async with Server(head, EVIL) as evil, Server(head, HONEST) as honest:
        verdicts: asyncio.Queue[Any] = asyncio.Queue()

        def report(verdict: Any, started: float, ended: float) -> float:
            verdicts.put_nowait(verdict)
            return 0.0

        subscription = real.engine.add(evil.check(regex=PATTERN), report, first_in=0.0)
        first, second = [await asyncio.wait_for(verdicts.get(), 20) for _ in range(2)]
        assert (type(first), type(second), second.reason) == (Unknown, Failed, Reason.REGEX_TIMEOUT)
        assert len(searching_threads) >= 2
        assert threading.current_thread() not in searching_threads
        for _ in range(5):
            assert isinstance(await real.ask(honest.check(regex=PATTERN)), Passed)
        evil.pieces = head, HONEST
        while not isinstance(await asyncio.wait_for(verdicts.get(), 20), Passed):
            pass
        real.engine.remove(subscription)


@pytest.mark.slow
def test_a_server_that_accepts_and_is_silent_gives_no_answer(virtual: Any) -> None:
    """The timeout is that of the reply, not that of the connection twice."""
    timed = virtual()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        target = Endpoint(parse_address("127.0.0.1"), listener.getsockname()[1])
        check = HttpGet(target=target, urls=(Url(path="/x"),), connect_timeout=1, delay_loop=1000)
        timed.engine.add(check, timed.report("silent"), first_in=0.0)
        timed.loop.run(0.1)
        listener.settimeout(20)
        with listener.accept()[0]:
            timed.loop.reader()  # the connection is open
            time.sleep(1)  # for the kernel, whose clock tells io_uring's run how long ago that was
            timed.loop.run(0.8)
            assert timed.verdicts() == []
            timed.loop.run(0.6)

    assert timed.verdicts() == [Failed(Reason.TIMEOUT, "no answer in time")]


async def test_a_request_to_a_closed_port_is_refused(real: Any) -> None:
    async with Server() as server:
        pass
    await server.server.wait_closed()

    assert await real.ask(server.check()) == Failed(Reason.REFUSED, "Connection refused")
