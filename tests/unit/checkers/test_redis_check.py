"""REDIS_CHECK against scripted replies, and its block. tests/checks/test_redis.py has a real server."""

from __future__ import annotations

import pytest
from conversing import converse
from strategies import loaded

from keepalive_py.checkers.operations import REMAINING, Connect, ProbeFailed, Receive, Send
from keepalive_py.checkers.redis import CHECKER, RedisCheck, redis_check
from keepalive_py.config.secret import HIDDEN, Secret
from keepalive_py.config.tools.writer import write
from keepalive_py.health.verdict import PASSED, Failed, Reason, Verdict
from keepalive_py.net import Endpoint, parse_address

TARGET = Endpoint(parse_address("192.0.2.5"), 6379)


def check(**settings: object) -> RedisCheck:
    return RedisCheck(target=TARGET, connect_timeout=2.0, **settings)  # type: ignore[arg-type]


def test_ping_and_pong() -> None:
    operations, verdict = converse(redis_check(check()), None, None, b"+PO", b"NG\r\n")
    assert operations == [
        Connect(TARGET, 2.0),
        Send(b"*1\r\n$4\r\nPING\r\n", 2.0),
        Receive(512, 2.0),
        Receive(512, REMAINING),
    ]
    assert verdict == PASSED


@pytest.mark.parametrize(
    ("username", "request_"),
    [
        ("", b"*2\r\n$4\r\nAUTH\r\n$5\r\na b\xc3\xa9\r\n"),
        ("probe", b"*3\r\n$4\r\nAUTH\r\n$5\r\nprobe\r\n$5\r\na b\xc3\xa9\r\n"),
    ],
)
def test_authentication_comes_before_ping(username: str, request_: bytes) -> None:
    config = check(username=username, password=Secret("a bé"))
    operations, verdict = converse(redis_check(config), None, None, b"+OK\r\n", None, b"+PONG\r\n")
    assert operations[1] == Send(request_, 2.0)
    assert verdict == PASSED


@pytest.mark.parametrize(
    ("reply", "verdict"),
    [
        (b"-LOADING Redis is loading\r\n", Failed(Reason.BAD_ANSWER, "PING: LOADING Redis is loading")),
        (b"HTTP/1.1 400 Bad Request\r\n", Failed(Reason.BAD_ANSWER, "PING: HTTP/1.1 400 Bad Request")),
        (b"x" * 512, Failed(Reason.BAD_ANSWER, "PING: " + "x" * 512)),
        (b"", Failed(Reason.CLOSED, "no reply to PING")),
        (ProbeFailed(Reason.TIMEOUT, "no data in time"), Failed(Reason.TIMEOUT, "no data in time")),
    ],
)
def test_any_other_reply_is_a_failure(reply: object, verdict: Verdict) -> None:
    assert converse(redis_check(check()), None, None, reply)[1] == verdict


def test_a_refused_password_ends_the_check() -> None:
    operations, verdict = converse(redis_check(check(password=Secret("x"))), None, None, b"-WRONGPASS no\r\n")
    assert verdict == Failed(Reason.BAD_ANSWER, "AUTH: WRONGPASS no")
    assert len(operations) == 3


TEXT = """
virtual_server 192.0.2.1 6379 {
    protocol TCP
    lb_algo rr
    lb_kind NAT
    real_server 192.0.2.2 6379 {
        REDIS_CHECK {
            username probe
            password "hunter 2"
        }
        REDIS_CHECK {
            username probe
        }
    }
}
"""


def test_the_block() -> None:
    result = loaded(TEXT)
    first, second = result.config.virtual_servers[0].real_servers[0].checks
    assert (first.username, first.password, first.target.port) == ("probe", Secret("hunter 2"), 6379)
    assert second.password is None
    assert [found.code for found in result.diagnostics if found.code != "own-keyword"] == ["no-password"]


def test_a_copy_without_the_password_is_refused() -> None:
    copy = write(loaded(TEXT).config)
    assert "hunter" not in copy
    assert HIDDEN in copy
    result = loaded(copy)
    assert result.exit_status == 5
    assert "hunter" not in str(result.diagnostics)


def test_a_changed_password_is_a_new_probe_but_the_same_check() -> None:
    one, other = check(password=Secret("a")), check(password=Secret("b"))
    assert one.identity() == other.identity()
    assert CHECKER.sharing_key is not None
    assert CHECKER.sharing_key(one) != CHECKER.sharing_key(other)
