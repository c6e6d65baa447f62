"""REDIS_CHECK against a real redis-server."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from lab.verdicts import first_verdict

from keepalive_py.checkers.redis import RedisCheck
from keepalive_py.config.secret import Secret
from keepalive_py.health.verdict import PASSED, Failed, Reason, Verdict
from keepalive_py.net import Endpoint, parse_address

PORT = 16379


@contextmanager
def redis_server(directory: Path, *options: str) -> Iterator[None]:
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(PORT), "--dir", str(directory), *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            log = []
            for line in process.stdout:
                log.append(line)
                if "Ready to accept connections" in line:
                    break
            assert process.poll() is None, "".join(log)
            yield
        finally:
            process.kill()


def verdict(username: str = "", password: str | None = None) -> Verdict:
    secret = None if password is None else Secret(password)
    target = Endpoint(parse_address("127.0.0.1"), PORT)
    return asyncio.run(first_verdict(RedisCheck(target=target, username=username, password=secret)))


def test_a_server_without_a_password(tmp_path: Path) -> None:
    with redis_server(tmp_path):
        assert verdict() == PASSED
        assert isinstance(verdict(password="x"), Failed)  # "called without any password configured"
    failed = verdict()
    assert isinstance(failed, Failed)
    assert failed.reason is Reason.REFUSED


@pytest.mark.parametrize("password", ["Xyzzy", "Xyzzy Plugh", "Xyzzy\udcff", "Xyzzy" * 60])
def test_a_password_that_the_server_repeats_is_hidden(tmp_path: Path, password: str) -> None:
    with redis_server(tmp_path, "--rename-command", "AUTH", ""):
        failed = verdict(password=password)
    assert "unknown command" in failed.detail
    assert "Xyzzy" not in failed.detail


@pytest.fixture(scope="module")
def _protected(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    users = ["--requirepass", "two words", *["--user", "probe", "on", ">its-own", "+ping"]]
    with redis_server(tmp_path_factory.mktemp("redis"), *users):
        yield


@pytest.mark.usefixtures("_protected")
@pytest.mark.parametrize(
    ("username", "password", "error"),
    [
        ("", None, "PING: NOAUTH Authentication required."),
        ("", "wrong", "AUTH: WRONGPASS invalid username-password pair or user is disabled."),
        ("", "two words", ""),
        ("probe", "its-own", ""),
        ("probe", "two words", "AUTH: WRONGPASS invalid username-password pair or user is disabled."),
    ],
)
def test_a_server_with_passwords(username: str, password: str | None, error: str) -> None:
    assert verdict(username, password) == (Failed(Reason.BAD_ANSWER, error) if error else PASSED)
