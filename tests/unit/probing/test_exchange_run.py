"""The direct path of HTTP_GET and DNS_CHECK gives the verdicts of their generators."""

import asyncio
import socket
import struct
from contextlib import closing

import pytest
from until import until

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.dns import DnsCheck
from keepalive_py.checkers.web.http import HttpGet, Url
from keepalive_py.health.verdict import Reason
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.probing import engine
from keepalive_py.probing.exchange_run import ExchangeRun
from keepalive_py.probing.jobs import Job

pytestmark = pytest.mark.parametrize("ring", ["io_uring"], indirect=True)

HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"
URLS = (Url(path="/", regex="up"),)
CLOSED_PORT = Endpoint(parse_address("127.0.0.1"), 9)


def target_of(name):
    return Endpoint(parse_address(name[0]), name[1])


async def reason_of_both(real, check):
    checker = REGISTRY[check.KIND]
    generated = await real.run(lambda: checker.probe(check, checker.memory(check)))
    assert await real.ask(check) == generated
    return getattr(generated, "reason", None)


def web_server(steps, requests):
    async def serve(reader, writer):
        with closing(writer):
            requests.append(await reader.readuntil(b"\r\n\r\n"))
            for step in steps:
                if step == "reset":
                    linger = struct.pack("ii", 1, 0)
                    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                elif step == "wait":
                    await reader.read()
                else:
                    writer.write(step)
                    await asyncio.sleep(0.01)

    return asyncio.start_server(serve, "127.0.0.1", 0)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("steps", "reason"),
    [
        ([HEAD + b"up"], None),
        ([HEAD, b"up"], None),
        ([b"HTTP/1.0 200 OK\r\n\r\nup"], None),
        ([HEAD + b"no"], Reason.REGEX),
        ([], Reason.NO_DATA),
        (["reset"], Reason.RESET),
        (["wait"], Reason.TIMEOUT),
        ([HEAD, "wait"], Reason.TIMEOUT),
    ],
)
async def test_http(real, steps, reason):
    requests = []
    async with await web_server(steps, requests) as server:
        timeout = 0.2 if reason is Reason.TIMEOUT else 10.0
        check = HttpGet(target=target_of(server.sockets[0].getsockname()), urls=URLS, connect_timeout=timeout)
        assert await reason_of_both(real, check) is reason
    assert reason is Reason.TIMEOUT or requests == [requests[0]] * 2


async def test_a_good_reply_needs_no_generator(real, monkeypatch):
    async with await web_server([HEAD + b"up"], []) as server:
        check = HttpGet(target=target_of(server.sockets[0].getsockname()), urls=URLS)
        first = await real.ask(check)
        monkeypatch.delattr(Job, "create_probe")
        assert await real.ask(check) == first


@pytest.mark.parametrize(("linger", "reason"), [(0, None), (1, Reason.RESET)], ids=["close", "reset"])
async def test_the_end_of_a_reply_without_a_length_has_already_arrived(real, linger, reason):
    class Server(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport

        def data_received(self, data):
            sock = self.transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", linger, 0))
            self.transport.write(b"HTTP/1.0 200 OK\r\n\r\nup")
            if not linger:
                self.transport.write_eof()
            self.transport.abort()

    async with await asyncio.get_running_loop().create_server(Server, "127.0.0.1", 0) as server:
        check = HttpGet(target=target_of(server.sockets[0].getsockname()), urls=URLS)
        assert await reason_of_both(real, check) is reason


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
@pytest.mark.parametrize(
    ("codes", "reason"),
    [
        ([0], None),
        ([None, 0], None),
        ([2], Reason.BAD_ANSWER),
        ([], Reason.TIMEOUT),
        ([None], Reason.TIMEOUT),
    ],
)
async def test_dns(real, address, codes, reason):
    class Server(asyncio.DatagramProtocol):
        def datagram_received(self, query, peer):
            for code in codes:  # None: the answer to another query
                start = bytes([query[0] ^ (code is None), query[1], 0x80, code or 0])
                server.sendto(start + query[4:], peer)

    server, _ = await asyncio.get_running_loop().create_datagram_endpoint(Server, (address, 0))
    with closing(server):
        timeout = 0.1 if reason is Reason.TIMEOUT else 10.0
        check = DnsCheck(target=target_of(server.get_extra_info("sockname")), connect_timeout=timeout)
        assert await reason_of_both(real, check) is reason


async def test_errors_of_the_socket(real):
    broadcast = Endpoint(parse_address("127.255.255.255"), 9)  # connect(2) refuses it
    for target, reason in ((CLOSED_PORT, Reason.REFUSED), (broadcast, Reason.UNREACHABLE)):
        assert await reason_of_both(real, DnsCheck(target=target)) is reason
        assert await reason_of_both(real, HttpGet(target=target, urls=URLS)) is reason


@pytest.mark.parametrize("reply", [b"", HEAD])
async def test_a_removed_check_closes_its_connection(real, reply):
    peers = asyncio.Queue()
    async with await asyncio.start_server(lambda *peer: peers.put_nowait(peer), "127.0.0.1", 0) as server:
        check = HttpGet(target=target_of(server.sockets[0].getsockname()), urls=URLS, connect_timeout=60.0)
        subscription = real.engine.add(check, None, first_in=0.0)
        reader, writer = await peers.get()
        with closing(writer):
            async with asyncio.timeout(20):
                await reader.readuntil(b"\r\n\r\n")
                writer.write(reply)
                await until(lambda: not reply or subscription.job.probe_run.successor)
                assert real.engine.running_endpoints() == [(check.target, writer.get_extra_info("peername"))]
                real.engine.remove(subscription)
                assert await reader.read() == b""


async def test_which_checks_take_it_even_if_their_hashes_are_equal(real, monkeypatch):
    monkeypatch.setattr(engine, "hash", lambda _: 1, raising=False)
    options = [{}, {"fwmark": 1}, {"bind_if": "lo"}, {"proxy_protocol": 1}]
    checks = [HttpGet(target=CLOSED_PORT, urls=URLS, **each) for each in options]

    jobs = [real.engine.add(check, None, first_in=99.0).job for check in checks]

    assert [job.config for job in jobs] == checks
    assert [type(job.probe_run) is ExchangeRun for job in jobs] == [True, True, False, False]
