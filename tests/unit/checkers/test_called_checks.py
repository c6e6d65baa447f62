"""The checks that are Python functions, without their workers: tests/checks has those."""

import asyncio
import configparser
import errno
import json
import subprocess
import sys
from pathlib import Path

import pytest
from aiohttp import web
from test_request_options import check_of, loaded, text_of

from keepalive_py.cli import ctl
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.health.saved_state import check_key
from keepalive_py.python_checks import Result, Target, libraries
from keepalive_py.python_checks.messages import decode_verdict
from keepalive_py.testing import PASSED, Failed, Passed, Reason, Unknown, run_function

ASKS = """
import aiohttp

async def asks(target):
    async with aiohttp.request("GET", f"http://{target.endpoint}/{target.options['page']}") as reply:
        return reply.status == 200
"""
BAD_WEIGHT = "the weight of the Result is not an int from 0 to 2147483647"
LOGIN = ("username lb", "password hush")


@pytest.mark.parametrize(
    "lines",
    [
        ("PYTHON_CHECK",),
        ("PYTHON_CHECK", "call checks.py:f"),
        ("PYTHON_CHECK", "call /checks.py"),
        ("PYTHON_CHECK", "call a:f", "option x"),
        ("PYTHON_CHECK", "call a:f", "secret_option x hush hush"),
        ("PYTHON_CHECK", "call a:f", "option x 1", "secret_option x hush"),
        ("PYTHON_CHECK", "call a:f", "tls"),
        ("MYSQL_CHECK", "password hush"),
        ("MYSQL_CHECK", *LOGIN, "max_lag 1"),
        ("MYSQL_CHECK", *LOGIN, "expect 1"),
        ("MYSQL_CHECK", *LOGIN, "password_file /x"),
        ("PGSQL_CHECK", *LOGIN, "role galera"),
        ("LDAP_CHECK", "username cn=lb"),
    ],
    ids=" ".join,
)
def test_a_mistake_is_an_error_without_the_secret(lines):
    result = loaded(*lines)
    assert result.exit_status == 5
    assert "hush" not in repr(result.diagnostics)


def test_the_saved_state_does_not_depend_on_a_password_and_the_shared_run_does():
    one, other = (check_of("PGSQL_CHECK", "username lb", f"password {word}") for word in ("one", "other"))
    assert check_key(one) == check_key(other)
    assert one.sharing_key() != other.sharing_key()
    assert check_key(one) != check_key(check_of("PGSQL_CHECK", "username lb", "role primary"))


@pytest.mark.parametrize(
    ("prefix", "command"),
    [
        ("/opt/own", f"{sys.executable} -m pip install 'asyncpg>=0.29'"),
        (
            "/usr/lib/keepalive-py",
            "pip install --upgrade --target /usr/local/lib/keepalive-py 'asyncpg>=0.29'",
        ),
    ],
)
def test_a_missing_extra_is_an_error_with_its_command(prefix, command, tmp_path, monkeypatch):
    (tmp_path / "c").write_text(text_of("PGSQL_CHECK", *LOGIN))
    monkeypatch.setattr(libraries, "EXTRAS", {"pgsql": {"aiohttp.web": "aiohttp"}})
    assert load(Options(config_file=str(tmp_path / "c"))).errors == []
    monkeypatch.setattr(libraries, "EXTRAS", {"pgsql": {"not_installed": "asyncpg>=0.29"}})
    monkeypatch.setattr(sys, "prefix", prefix)
    [error] = load(Options(config_file=str(tmp_path / "c"))).errors
    assert (error.summary.endswith(command), error.subject.line) == (True, 6)


def test_the_commands_install_what_the_extras_name():
    setup = configparser.ConfigParser()
    setup.read(Path(__file__).parents[3] / "setup.cfg")
    for extra, requirements in libraries.EXTRAS.items():
        assert setup["options.extras_require"][extra].split() == list(requirements.values())


@pytest.mark.slow
def test_a_daemon_without_these_checks_imports_none_of_them():
    code = "import sys, keepalive_py.daemon.assembly; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    words = ("python_checks", "checkers.called", "checkers.expect", "mysql", "asyncpg", "ldap", "grpc")
    found = {name for name in modules if any(word in name for word in words)}
    assert found == {"keepalive_py.python_checks", "keepalive_py.python_checks.component"}


@pytest.mark.parametrize("fields", [["passed", -1, ""], ["passed", 1.5, ""], ["failed", "why", ""], "passed"])
def test_the_daemon_does_not_trust_a_worker(fields):
    with pytest.raises(ValueError, match="not a"):
        decode_verdict(fields)


def wrapped(cause):
    error = RuntimeError("of a library")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("outcome", "verdict"),
    [
        (True, PASSED),
        (Result(True, "fine", 0), Passed("fine", 0)),
        (False, Failed(Reason.BAD_ANSWER, "the function returned False")),
        (Result(False, "a\nb"), Failed(Reason.BAD_ANSWER, "a\\nb")),
        (None, Failed(Reason.FAULT, "the function returned NoneType, not a bool or a Result")),
        (Result(True, weight=-1), Failed(Reason.FAULT, BAD_WEIGHT)),
        (KeyError("x"), Failed(Reason.FAULT, "KeyError: 'x'")),
        (SystemExit(3), Failed(Reason.FAULT, "SystemExit: 3")),
        (asyncio.CancelledError(), Failed(Reason.FAULT, "CancelledError")),
        (ExceptionGroup("", [ValueError("x")]), Failed(Reason.FAULT, "ValueError: x")),
        (wrapped(OSError(errno.ECONNREFUSED, "")), Failed(Reason.REFUSED, "RuntimeError: of a library")),
        (wrapped(OSError(errno.EMFILE, "")), Unknown(Reason.NO_DESCRIPTORS, "Too many open files")),
    ],
    ids=repr,
)  # fmt: skip
async def test_the_verdict_of_a_function(outcome, verdict, scripted_server):
    def plain(target):
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    async def function(target):
        return plain(target)

    for each in (function, plain, lambda target: function(target)):
        assert await run_function(each, await scripted_server()) == verdict


def test_the_endpoint_fits_into_a_url():
    assert [Target(address, 80).endpoint for address in ("10.0.0.1", "::1")] == ["10.0.0.1:80", "[::1]:80"]


# The test kit.


def application():
    async def page(request):
        return web.Response()

    app = web.Application()
    app.router.add_get("/health", page)
    return app


async def test_the_kit_runs_a_function_against_an_application_and_a_server_that_hangs(scripted_server):
    exec(ASKS, module := {})
    assert await run_function(module["asks"], application(), options={"page": "health"}) == PASSED
    assert await run_function(module["asks"], application(), options={"page": "other"}) != PASSED
    await (server := await scripted_server("http")).hang()
    verdict = await run_function(module["asks"], server, options={"page": ""}, connect_timeout=0.05)
    assert verdict.reason is Reason.TIMEOUT


async def test_a_live_daemon_calls_the_function_with_the_address_of_the_backend(live_daemon, tmp_path):
    (tmp_path / "checks.py").write_text(ASKS)
    text = text_of(
        "PYTHON_CHECK", f"call {tmp_path}/checks.py:asks", "option page health", "delay_loop 0.05", "fall 1"
    )
    lb = await live_daemon(text.replace("127.0.0.1", "10.0.0.1"), backends=application())
    await lb.check_now("10.0.0.1:80")
    await lb.expect_event("check_passed", within=60)
    await lb.backend("10.0.0.1:80").refuse()
    await lb.expect_event("server_down", reason="refused", within=60)


BLOCKS = [
    *((f"{kind}_CHECK", *LOGIN) for kind in ("MYSQL", "PGSQL", "LDAP", "GRPC")),
    ("EXPECT_CHECK", "tls", "expect hello"),
    ("PYTHON_CHECK", "call /etc/keepalived/missing.py:f"),
]


@pytest.mark.parametrize("lines", BLOCKS, ids=lambda lines: lines[0])
async def test_the_kit_scripts_each_kind(lines, mock_daemon, live_daemon, virtual_clock):
    text = text_of(*lines, "delay_loop 5").replace("127.0.0.1", "10.0.0.1")
    mock, live = await mock_daemon(text), await live_daemon(text, clock=virtual_clock, run_scripts=False)
    await live.advance(20)
    await live.expect_no_event("server_down")
    mock.fail("10.0.0.1:80", "bad-answer", check=lines[0])
    await live.backend("10.0.0.1:80").hang()
    await live.advance(20)
    await mock.expect_event("server_down", reason="bad-answer")
    await live.expect_event("server_down", reason="timeout")
    for behaviour, table in (("serve", {"10.0.0.1:80": 1}), ("fail", {})):
        await live.backend("10.0.0.1:80").set_behaviour(behaviour)
        await live.advance(20)
        await live.expect_service("TCP 192.0.2.1:80", table)


# `checks try`.


@pytest.mark.slow
async def test_try_runs_all_urls_and_tells_the_result_by_its_status(scripted_server, tmp_path):
    server, file = await scripted_server("http"), tmp_path / "c"
    file.write_text(text_of("HTTP_GET", "url {\npath /a\n}", "url {\npath /b\n}", port=server.port))

    async def run(name):
        command = [sys.executable, "-m", ctl.__name__, "checks", "try", name, file, "--json"]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=60)
        return done.returncode, [(row["result"], row["reason"]) for row in json.loads(done.stdout or "[]")]

    assert await run("127.0.0.1") == (0, [("passed", None)])
    assert [request.split()[1] for request in server.requests] == [b"/a", b"/b"]
    await server.fail()
    assert await run(server.endpoint) == (1, [("failed", "status")])
    assert await run("127.0.0.2") == (2, [])
