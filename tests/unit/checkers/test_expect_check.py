"""EXPECT_CHECK, and the method and body of HTTP checks."""

import asyncio
import re
from pathlib import Path

import pytest
from aiohttp import web
from conversing import converse
from lab.verdicts import first_verdict
from test_request_options import check_of, loaded

from keepalive_py.checkers.expect import MAX_REPLY_BYTES, expect_check
from keepalive_py.checkers.operations import Connect, ProbeFailed, Receive, Send, StartTls
from keepalive_py.config.tools.writer import write
from keepalive_py.health.verdict import PASSED, Failed, Passed, Reason

PAGE = (Path(__file__).parents[3] / "docs/checks.md").read_text()
RECIPES = dict(re.findall(r"(?ms)^EXPECT_CHECK \{ +# ([^\n]+)\n(.*?)^\}", PAGE))
SILENCE = ProbeFailed(Reason.TIMEOUT, "no answer in time")


def talk(lines, *answers):
    return converse(expect_check(check_of("EXPECT_CHECK", *lines)), None, *answers)


def test_the_lines_run_in_their_order_and_a_reply_may_come_in_pieces():
    lines = ("expect ab", "expect_regex c$", r'send "x\r\n\0\xff\x22"', "starttls", "expect ab", "tls_verify")
    operations, verdict = talk(lines, b"a", b"bc", None, None, b"ab")
    assert [type(each) for each in operations] == [Connect, Receive, Receive, Send, StartTls, Receive]
    assert (operations[3].data, operations[4].verify, verdict) == (b'x\r\n\0\xff"', True, PASSED)


@pytest.mark.parametrize(
    ("answers", "verdict"),
    [
        ([b""], Failed(Reason.CLOSED, "expected 'yes', got nothing")),
        ([SILENCE], Failed(Reason.TIMEOUT, "expected 'yes': no answer in time")),
        ([b"no\r\n", SILENCE], Failed(Reason.BAD_ANSWER, r"expected 'yes', got 'no\r\n'")),
        ([b"bad hunter2", b""], Failed(Reason.BAD_ANSWER, "expected 'yes', got 'bad ********'")),
        ([b"n" * MAX_REPLY_BYTES], Failed(Reason.BAD_ANSWER, f"expected 'yes', got '{'n' * 200}'")),
    ],
)
def test_a_wrong_reply(answers, verdict):
    lines = ("expect yes", r'send "PASS \x22hunter2\x22"', "expect yes")
    assert talk(lines, b"yes", None, *answers)[1] == verdict


@pytest.mark.parametrize(
    ("name", "answers", "passes"),
    [
        ("FTP", [b"220-Welcome\r\n", b"220 ready\r\n", None, b"221 Goodbye.\r\n"], True),
        ("FTP", [b"421 There are 220 users\r\n", b""], False),
        ("SSH", [b"a banner\r\nSSH-2.0-OpenSSH_9.2\r\n"], True),
        ("ZooKeeper", [None, b"Zookeeper version: 3.8\nMode: follower\n"], True),
        ("ZooKeeper", [None, b"This ZooKeeper instance is not currently serving requests\n", b""], False),
    ],
)
def test_the_recipes_without_a_server_in_the_system_tests(name, answers, passes):
    assert (talk([RECIPES[name]], *answers)[1] == PASSED) is passes


@pytest.mark.parametrize("lines", ["send hush hush", "send", "expect_regex (", "tls\nstarttls", 'expect ""'])
def test_mistakes_are_errors_that_do_not_quote_what_is_sent(lines):
    result = loaded("EXPECT_CHECK", "expect a", lines)
    assert result.exit_status == 5
    assert "hush" not in repr(result.diagnostics)


def test_no_output_shows_what_is_sent():
    config = loaded("EXPECT_CHECK", "expect a", "send hush", "expect b").config
    assert 'expect "a" send ******** expect "b"' in " ".join(write(config).split())
    assert "hush" not in repr(config) + write(loaded("HTTP_GET", "url {\npath /\nhttp_body hush\n}").config)


@pytest.mark.parametrize(
    ("lines", "request_seen"),
    [
        ('http_method post\nhttp_body "é\\x22\\n"', ("POST", 4, 'é"\n')),
        ("http_method PUT", ("PUT", 0, "")),
        ("http_method HEAD", ("HEAD", None, "")),
    ],
)
async def test_method_and_body_reach_a_web_server(lines, request_seen):
    seen = []

    async def handle(request):
        seen.append((request.method, request.content_length, await request.text()))
        return web.Response(text="a page")

    runner = web.ServerRunner(web.Server(handle))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    keeps_open = ("http_protocol 1.1", "http_header Connection keep-alive")
    check = check_of("HTTP_GET", *keeps_open, f"url {{\npath /\n{lines}\n}}", port=runner.addresses[0][1])
    verdict = await first_verdict(check)
    await asyncio.wait_for(runner.cleanup(), 60)
    assert (type(verdict), seen) == (Passed, [request_seen])


def test_head_has_no_body_to_search():
    assert loaded("HTTP_GET", "url {\npath /\nhttp_method HEAD\nregex a\n}").exit_status == 5
