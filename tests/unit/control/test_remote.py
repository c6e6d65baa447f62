"""The API on TCP: TLS, tokens, roles; and a mistake locks nobody out."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from control_rig import Answer, FakeHost, parsed, rest_of
from until import until

from keepalive_py.config.blocks.control import ControlApi
from keepalive_py.control.http import connection_limits
from keepalive_py.control.http.guesses import REFUSAL_DELAY
from keepalive_py.control.http.tcp_listener import TcpListener
from keepalive_py.net import Endpoint, parse_address

READER, OPERATOR = "the-token-of-a-reader", "the-token-of-an-operator"


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        return int(listening.getsockname()[1])


@dataclass
class Away:
    """A client on TCP."""

    remote: TcpListener
    block: ControlApi
    warnings: list[str]
    trust: ssl.SSLContext | None = None

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.block.listen.port, ssl=self.trust)

    async def ask(self, method: str, resource: str, token: str = "", body: bytes = b"") -> Answer:
        reader, writer = await self.connect()
        header = f"Authorization: Bearer {token}\r\n" if token else ""
        head = f"{method} {resource} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{header}"
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        answer = parsed(await rest_of(reader))
        writer.close()
        return answer


@pytest.fixture
async def away(tmp_path: Path, said) -> AsyncIterator[Away]:
    tokens = tmp_path / "tokens"
    tokens.write_text(f"grafana read-only {READER}\nalice operator {OPERATOR}\n")
    tokens.chmod(0o600)
    block = ControlApi(listen=Endpoint(parse_address("127.0.0.1"), free_port()), tokens=str(tokens))
    remote = TcpListener(FakeHost(), lambda where, error: said.append(f"{where}: {error}"))
    await remote.configure(block)
    yield Away(remote, block, said)
    await remote.close()


@pytest.mark.slow
async def test_roles(away: Away) -> None:
    order = json.dumps({"action": "drain", "server": "10.0.0.1"}).encode()
    assert (await away.ask("GET", "/v1/live")).status == 200
    for token, status in (("", 401), ("wrong", 401), (READER, 200), (OPERATOR, 200)):
        assert (await away.ask("GET", "/v1/status", token)).status == status, token
    answer = await away.ask("POST", "/v1/overrides", READER, order)
    assert (answer.status, answer.error["message"]) == (
        403,
        "grafana may not do this: it needs role operator",
    )
    answer = await away.ask("POST", "/v1/overrides", OPERATOR, order)
    assert (answer.status, answer.json["by"]) == (200, "alice")


@pytest.mark.parametrize(
    ("method", "resource", "status"),
    [("GET", "/v1/caller", 200), ("POST", "/v1/overrides", 403)],
)
async def test_each_request_of_a_reader_is_charged(away, monkeypatch, method, resource, status):
    monkeypatch.setattr("keepalive_py.control.http.lanes.REQUEST_COST", 100.0)
    assert (await away.ask(method, resource, READER)).status == status

    monkeypatch.setattr("keepalive_py.control.http.lanes.MAX_WAIT", 0.01)
    refused = await away.ask("GET", "/v1/caller", READER)

    assert refused.status == 503
    assert "grafana exceeds the processor time" in refused.error["message"]
    assert (await away.ask("GET", "/v1/status", OPERATOR)).status == 200
    assert (await away.ask("GET", "/v1/live")).status == 200


async def test_strangers_learn_nothing_of_parameters(away: Away) -> None:
    """Who is not known is told so before anything of the request is looked at."""
    assert (await away.ask("GET", "/v1/status?nonsense=1")).error["code"] == "unauthorized"
    assert (await away.ask("POST", "/v1/overrides", "", b"{")).error["code"] == "unauthorized"


async def test_the_header_that_says_how(away: Away) -> None:
    assert (await away.ask("GET", "/v1/status")).header["www-authenticate"] == "Bearer"


@pytest.mark.slow
async def test_tokens_are_read_again_at_a_reload(away: Away) -> None:
    Path(away.block.tokens).write_text(f"alice operator {OPERATOR}\n")  # noqa: ASYNC240
    await away.remote.configure(away.block)
    assert (await away.ask("GET", "/v1/status", READER)).status == 401
    assert (await away.ask("GET", "/v1/status", OPERATOR)).status == 200


async def test_a_mistake_at_a_reload_locks_nobody_out(away: Away) -> None:
    Path(away.block.tokens).chmod(0o644)  # noqa: ASYNC240
    await away.remote.configure(away.block)
    assert "other users may access it" in away.warnings[-1]
    assert "keeping the previous settings" in away.warnings[-1]
    assert (await away.ask("GET", "/v1/status", READER)).status == 200


@pytest.mark.slow
async def test_a_mistake_is_a_problem_until_it_is_corrected(away):
    os.chmod(away.block.tokens, 0o644)
    await away.remote.configure(away.block)
    assert away.remote.condition.problems[0].kind == "control_not_served"
    assert "other users may access it" in away.remote.condition.problems[0].evidence
    os.chmod(away.block.tokens, 0o600)
    await until(lambda: not away.remote.condition.problems)


async def test_a_missing_certificate_is_named(away: Away, tmp_path: Path) -> None:
    block = ControlApi(listen=away.block.listen, tokens=away.block.tokens, certificate=f"{tmp_path}/cert.pem")
    await away.remote.configure(block)
    assert f"{tmp_path}/cert.pem: No such file or directory" in away.warnings[-1]


async def test_it_goes_with_its_block(away: Away) -> None:
    await away.remote.configure(None)
    with pytest.raises(ConnectionRefusedError):
        await away.connect()


async def test_one_address_does_not_get_all_connections(away: Away) -> None:
    assert away.remote.server is not None
    away.remote.server.limiter.max_connections = 8
    head = f"GET /v1/events HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {READER}\r\n\r\n".encode()
    held = [await away.connect() for _ in range(2)]
    for reader, writer in held:
        writer.write(head)
        await reader.readuntil(b"retry: 2000")
    reader, writer = await away.connect()
    assert await rest_of(reader) == b""
    elsewhere = await asyncio.open_connection(
        "127.0.0.1", away.block.listen.port, local_addr=("127.0.0.2", 0)
    )
    elsewhere[1].write(head)
    await elsewhere[0].readuntil(b"retry: 2000")
    for _, each in [*held, (reader, writer), elsewhere]:
        each.close()


@pytest.mark.slow
async def test_a_burst_of_silent_connections_delays_no_client(away: Away) -> None:
    """The event loop does not run meanwhile, so the kernel alone accepts them."""
    address = ("127.0.0.1", away.block.listen.port)
    silent = [socket.create_connection(address, timeout=0.9) for _ in range(400)]  # s; a retry takes one
    assert (await away.ask("GET", "/v1/live")).status == 200
    for each in silent:
        each.close()


@pytest.mark.slow
async def test_silent_connections_lock_nobody_out(away: Away) -> None:
    silent = [
        await asyncio.open_connection(
            "127.0.0.1", away.block.listen.port, local_addr=(f"127.0.0.{number % 5 + 1}", 0)
        )
        for number in range(200)
    ]
    for _ in range(3):
        answer = await asyncio.wait_for(
            away.ask("GET", "/v1/status", READER), connection_limits.HEAD_TIMEOUT / 2
        )
        assert answer.status == 200
    for _, each in silent:
        each.close()


@pytest.mark.slow
async def test_unknown_tokens_are_logged_and_answered_slowly(away: Away) -> None:
    loop = asyncio.get_running_loop()
    began = loop.time()
    guesses = [asyncio.create_task(away.ask("GET", "/v1/status", f"guess-{number}")) for number in range(20)]
    for _ in range(1000):
        if away.warnings:
            break
        await asyncio.sleep(0.01)
    assert (await away.ask("GET", "/v1/status", READER)).status == 200
    assert not any(each.done() for each in guesses)
    assert {answer.status for answer in await asyncio.gather(*guesses)} == {401}
    assert loop.time() - began >= REFUSAL_DELAY
    assert away.warnings == ["Control API: rejected an unknown token from 127.0.0.1"]
    await away.remote.configure(None)
    assert away.warnings[1:] == ["Control API: rejected 19 more unknown tokens, from 127.0.0.1 (19)"]


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl(1)")
async def test_tls(away: Away, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate, key = str(tmp_path / "cert.pem"), str(tmp_path / "key.pem")
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=x"
    options = ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate]
    await asyncio.to_thread(subprocess.run, [*make.split(), *options], check=True, capture_output=True)
    away.block = ControlApi(
        listen=away.block.listen, tokens=away.block.tokens, certificate=certificate, key=key
    )
    await away.remote.configure(away.block)
    away.trust = ssl.create_default_context(cafile=certificate)
    assert (await away.ask("GET", "/v1/status", READER)).status == 200
    assert away.remote.server is not None
    away.remote.server.limiter.max_connections = 8  # two of each address
    silent = [await asyncio.open_connection("127.0.0.1", away.block.listen.port) for _ in range(5)]
    assert (await away.ask("GET", "/v1/status", READER)).status == 200
    for _, writer in silent:
        writer.close()
    monkeypatch.setattr(connection_limits, "HEAD_TIMEOUT", 0.2)  # who speaks no TLS, or nothing, is cut off
    for words in (b"GET / HTTP/1.1\r\n\r\n", b""):
        reader, writer = await asyncio.open_connection("127.0.0.1", away.block.listen.port)
        writer.write(words)
        await rest_of(reader)
        writer.close()
    assert (await away.ask("GET", "/v1/status", READER)).status == 200
    assert away.remote.server is not None
    for _ in range(1000):
        if not away.remote.server.limiter.connections:
            break
        await asyncio.sleep(0.01)
    assert not away.remote.server.limiter.connections


@pytest.mark.slow
async def test_a_broken_certificate_keeps_no_token_valid(away, tmp_path):
    Path(away.block.tokens).write_text(f"alice operator {OPERATOR}\n")  # noqa: ASYNC240
    block = ControlApi(listen=away.block.listen, tokens=away.block.tokens, certificate=f"{tmp_path}/cert.pem")
    await away.remote.configure(block)
    assert [(await away.ask("GET", "/v1/status", each)).status for each in (READER, OPERATOR)] == [401, 200]


@pytest.mark.slow
async def test_a_certificate_is_renewed_while_a_mistake_in_the_tokens_refuses_reloads(away, tmp_path):
    certificate, key = str(tmp_path / "cert.pem"), str(tmp_path / "key.pem")
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=x"
    words = [*make.split(), "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate]
    block = ControlApi(listen=away.block.listen, tokens=away.block.tokens, certificate=certificate, key=key)
    await asyncio.to_thread(subprocess.run, words, check=True, capture_output=True)
    await away.remote.configure(block)
    await asyncio.to_thread(subprocess.run, words, check=True, capture_output=True)
    os.chmod(block.tokens, 0o644)

    await away.remote.reread(block)

    away.trust = ssl.create_default_context(cafile=certificate)
    assert (await away.ask("GET", "/v1/status", READER)).status == 200
    assert await away.remote.find_new_mistakes(block)


@pytest.mark.slow
async def test_the_end_of_the_certificate_is_a_problem_until_it_is_renewed(away, tmp_path, monkeypatch):
    certificate, key = str(tmp_path / "cert.pem"), str(tmp_path / "key.pem")
    make = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=x -keyout {key} -out {certificate} -days"
    block = ControlApi(listen=away.block.listen, tokens=away.block.tokens, certificate=certificate, key=key)
    later = time.time() + 360 * 86400
    monkeypatch.setattr(time, "time", lambda: later)
    for days, kinds in (("365", ["certificate_expires"]), ("3650", [])):
        await asyncio.to_thread(subprocess.run, [*make.split(), days], check=True, capture_output=True)
        await away.remote.configure(block)
        assert [each.kind for each in away.remote.validity.problems("the API")] == kinds
    await away.remote.configure(None)
    assert away.remote.validity is None
