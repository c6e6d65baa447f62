"""Requests of all kinds, good and bad: the answer is JSON and says what was wrong."""

from __future__ import annotations

import asyncio

import pytest
from control_rig import Rig, rest_of

from keepalive_py.control.http import connection_limits
from keepalive_py.control.http.application import BODY_TIMEOUT


async def test_an_unknown_resource(rig: Rig) -> None:
    answer = await rig.ask("GET", "/v1/nonsense")
    assert answer.status == 404
    assert answer.error["code"] == "no-such-resource"


async def test_an_unknown_method(rig: Rig) -> None:
    answer = await rig.ask("PUT", "/v1/status")
    assert answer.status == 405
    assert answer.error["hint"] == "it supports GET"


async def test_an_unknown_parameter(rig: Rig) -> None:
    answer = await rig.ask("GET", "/v1/status?colour=red")
    assert answer.status == 400
    assert answer.error["code"] == "unknown-parameter"


async def test_a_body_where_none_belongs(rig: Rig) -> None:
    assert (await rig.ask("GET", "/v1/status", b"{}")).error["code"] == "unexpected-body"


async def test_a_body_that_is_too_large(rig: Rig) -> None:
    answer = await rig.ask("POST", "/v1/overrides", b"x" * (64 * 1024 + 1))
    assert (answer.status, answer.error["code"]) == (413, "too-large")


async def test_a_head_that_is_too_long(rig: Rig) -> None:
    answer = await rig.send(b"GET /v1/status HTTP/1.1\r\nHost: x\r\nA: " + b"a" * 20_000 + b"\r\n\r\n")
    assert answer.status == 400


async def test_our_own_mistake_is_one_answers_trouble(rig: Rig) -> None:
    rig.host.broken = True
    answer = await rig.ask("GET", "/v1/status")
    assert (answer.status, answer.error["code"]) == (500, "internal")
    assert [where for where, _ in rig.mistakes] == ["GET /v1/status"]
    rig.host.broken = False
    assert (await rig.ask("GET", "/v1/status")).status == 200


async def test_no_answer_may_be_kept_by_a_cache(rig: Rig) -> None:
    answer = await rig.ask("GET", "/v1/status")
    assert answer.header["cache-control"] == "no-store"


@pytest.mark.slow
async def test_who_does_not_finish_asking_is_cut_off(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "HEAD_TIMEOUT", 0.2)
    monkeypatch.setattr(connection_limits, "SWEEP_INTERVAL", 0.05)
    reader, writer = await rig.connect()
    writer.write(b"GET /v1/status HTTP/1.1\r\nHost: x\r\n")
    assert await rest_of(reader) == b""
    writer.close()
    assert (await rig.ask("GET", "/v1/status")).status == 200


async def test_a_body_that_is_not_wanted_is_not_waited_for(rig: Rig) -> None:
    answer = await asyncio.wait_for(
        rig.send(b"GET /v1/live HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n"), BODY_TIMEOUT / 2
    )
    assert answer.error["code"] == "unexpected-body"


async def test_head_is_answered_without_a_body(rig: Rig) -> None:
    for path in ("/v1/live", "/", "/v1/events"):
        answer = await rig.ask("HEAD", path)
        assert (answer.status, answer.body) == (200, b""), path


async def test_a_full_gate_closes_the_oldest_silent_connection(rig: Rig) -> None:
    assert (await rig.ask("GET", "/v1/status")).status == 200
    assert rig.control.server is not None
    rig.control.server.limiter.max_connections = 2
    held = [await rig.connect() for _ in range(2)]
    assert (await rig.ask("GET", "/v1/status")).status == 200
    assert await rest_of(held[0][0]) == b""
    assert not held[1][0].at_eof()
    for _, each in held:
        each.close()


async def test_a_full_gate_closes_no_connection_in_use(rig: Rig) -> None:
    assert (await rig.ask("GET", "/v1/status")).status == 200
    assert rig.control.server is not None
    rig.control.server.limiter.max_connections = 2
    held = [await rig.connect() for _ in range(2)]
    for reader, writer in held:
        writer.write(b"GET /v1/events HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.readuntil(b"retry: 2000")
    reader, writer = await rig.connect()
    assert await rest_of(reader) == b""
    assert rig.control.server.limiter.rejected == 1
    for _, each in [*held, (reader, writer)]:
        each.close()
    for _ in range(1000):
        if not rig.control.server.limiter.connections:
            break
        await asyncio.sleep(0.01)
    assert (await rig.ask("GET", "/v1/status")).status == 200


@pytest.mark.parametrize(
    ("line", "fields", "body", "status"),
    [
        ("GET /v1/status", "".join(f"X-{n}: {'a' * 1000}\r\n" for n in range(9)), "", 431),
        (f"GET /v1/status?{'a' * 5000}", f"X: {'a' * 5000}\r\n", "", 431),
        ("GET /v1/status", "Expect: \xff\r\n", "", 417),
        ("OPTIONS *", "Expect: \xff\r\n", "", 417),
        ("GET /v1/events?follow=false&limit=" + "9" * 400, "", "", 400),
        ("GET /v1/events?follow=false&limit=-" + "9" * 5000, "", "", 400),
        ("POST /v1/overrides", "Content-Length: 413\r\n", '{"seconds": ' + "9" * 400 + "}", 400),
        ("POST /v1/overrides", "Content-Length: 16\r\n", '{"seconds": NaN}', 400),
        *(
            ("POST /v1/overrides", f"Content-Encoding: {name}\r\nContent-Length: 8\r\n", "abcdefgh", 400)
            for name in ("gzip", "deflate", "br", "zstd")
        ),
        ("POST /v1/overrides", "Transfer-Encoding: chunked\r\n", "2\r\n{}\r\nzz\r\n", 400),
    ],
    ids=lambda value: str(value)[:24],
)
async def test_a_bad_request_is_no_internal_error(rig, line, fields, body, status):
    text = f"{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{fields}\r\n{body}"
    assert ((await rig.send(text.encode("latin-1"))).status, rig.mistakes) == (status, [])
