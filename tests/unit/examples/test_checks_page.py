"""The examples and times of docs/checks.md."""

import re
from pathlib import Path

import pytest
from strategies import loaded

PAGE = (Path(__file__).parents[3] / "docs/checks.md").read_text()
BLOCKS = re.findall(r"(?ms)^```\n(.*?)^```", PAGE)
TIMES = re.findall(r"(?m)^\| `(\w+)` \| (\d) \| (\d) s \| (\d+) s \| (\d+) s \|", PAGE)


def service(checks):
    head = "virtual_server 192.0.2.10 80 {\nprotocol TCP\nlvs_sched rr\nlvs_method NAT\ndelay_loop 5\n"
    return f"{head}real_server 10.0.0.11 80 {{\n{checks}}}\n}}\n"


def test_the_examples_have_no_mistake():

    result = loaded("global_defs {\nenable_script_security\n}\n" + service("".join(BLOCKS)))

    assert {each.code for each in result.diagnostics} == {"own-keyword"}
    assert len(result.config.virtual_servers[0].real_servers[0].checks) == "".join(BLOCKS).count("\n}\n")


@pytest.mark.parametrize(("kind", "retry", "delay", "refused", "silent"), TIMES)
async def test_the_times_follow_from_the_defaults(mock_daemon, kind, retry, delay, refused, silent):
    text = service(f"{kind} {{\n" + "url {\npath /\n}\n" * (kind == "HTTP_GET") + "}\n")
    (check,) = loaded(text).config.virtual_servers[0].real_servers[0].checks
    assert (check.retry, check.delay_before_retry) == (int(retry), int(delay))
    assert int(silent) == int(refused) + (check.retry + 1) * check.connect_timeout

    lb = await mock_daemon(text)
    await lb.check_now("10.0.0.11:80")
    lb.fail("10.0.0.11:80", "refused")
    await lb.advance(int(refused) - 0.5)
    await lb.expect_no_event("server_down")
    await lb.advance(1)
    await lb.expect_event("server_down")
