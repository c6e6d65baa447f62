"""With the manual's pytest.ini, a test of a wrong file fails and names the cause."""

import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from lab.first_day import service

MANUAL = (Path(__file__).parents[3] / "docs/testing.md").read_text()
HTTP = "HTTP_GET {\nurl {\npath /health\n}\n}"
HEAD = """
import asyncio
from aiohttp import web
from keepalive_py.testing import DescribedServer, standstill
standstill.TIMEOUT = 0.1
SERVERS = [DescribedServer("10.0.0.1:80")]
"""
HEALTHY = 'await lb.expect_no_event("server_down", lasting=10)'


def script(command, more=""):
    return f'MISC_CHECK {{\nmisc_path "{command}"\nmisc_timeout 2\n{more}\n}}'


def one(check, more="", port=80):
    return service((f"10.0.0.1 {port}", check), more=f"delay_loop 2\n{more}")


# The file, the servers, the test, and the words of its failure.
WRONG = {
    "alpha_app": (one(HTTP, "alpha"), "backends=web.Application()", HEALTHY, "never passed its HTTP_GET"),
    "alpha": (one(HTTP, "alpha"), "servers=SERVERS", HEALTHY, "404"),
    "script": (one(script("/etc/keepalived/chek.sh")), "servers=SERVERS", HEALTHY, "chek.sh is missing"),
    "port": (one("TCP_CHECK {\nconnect_port 80\n}", port=81), "servers=SERVERS", HEALTHY, "no such server"),
    "fullnat": (one("TCP_CHECK {\n}").replace("NAT", "FNAT"), "servers=SERVERS", HEALTHY, "laddr_group_name"),
    "await": (one(HTTP), "servers=SERVERS", HEALTHY.removeprefix("await "), "was never awaited"),
    "sleep": (one(HTTP), "servers=SERVERS", "await asyncio.sleep(10)", "lb.advance"),
    "no_server": (one(script("/bin/true")), "servers=[]", HEALTHY, "timeout"),
}


@pytest.mark.slow
def test_each_wrong_test_fails_with_its_cause(tmp_path):
    (tmp_path / "pytest.ini").write_text(
        textwrap.dedent(re.search(r"    \[pytest\]\n(    .*\n)+", MANUAL)[0])
    )
    right = (one(script("/bin/false"), "alpha"), "servers=SERVERS", HEALTHY, "")
    tests = (
        f"async def test_{name}(live_daemon, virtual_clock):\n"
        f"    lb = await live_daemon({text!r}, {servers}, clock=virtual_clock)\n    {body}\n"
        for name, (text, servers, body, _) in {**WRONG, "right": right}.items()
    )
    (tmp_path / "test_it.py").write_text(HEAD + "".join(tests))
    command = [sys.executable, "-m", "pytest", "--tb=short", "--show-capture=no", "-rN", "--basetemp=tmp"]

    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120).stdout

    assert f"{len(WRONG)} failed, 1 passed" in output, output
    _, *parts = re.split(r"(?m)^_+ test_(\w+) _+$", output)
    for name, report in zip(parts[::2], parts[1::2], strict=True):
        assert WRONG[name][3] in report, report


@pytest.mark.parametrize("choice", [{"mock_scripts": True}, {"run_scripts": False}])
async def test_equal_scripts_follow_each_its_own_backend(live_daemon, virtual_clock, tmp_path, choice):
    check = script(f"/usr/bin/touch {tmp_path}/ran", "misc_dynamic")
    text = service(*((f"10.0.0.{host} 80", check) for host in (1, 2, 3, 4)), more="delay_loop 2")
    lb = await live_daemon(text, clock=virtual_clock, **choice)
    await lb.backend("10.0.0.1:80").refuse()
    await lb.backend("10.0.0.2:80").hang()
    await lb.backend("10.0.0.3:80").slow(1)
    lb.backend("10.0.0.4:80").exit_status = 7
    await lb.advance(10)

    await lb.expect_service("TCP 192.0.2.10:80", {"10.0.0.3:80": 1, "10.0.0.4:80": 5})
    await lb.expect_event("server_down", server="10.0.0.2:80", reason="timeout")
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("command", "choice", "runs"),
    [
        ("/bin/false http://10.0.0.1/", {}, False),
        ("/bin/false http://10.0.0.1/", {"run_scripts": True, "mock_scripts": True}, True),
        ("/bin/false", {}, True),
        ("/bin/false /etc/keepalived/own.sh 10.0.0.1", {}, True),
    ],
)
async def test_which_scripts_run(live_daemon, virtual_clock, command, choice, runs):
    lb = await live_daemon(one(script(command)), clock=virtual_clock, **choice)
    await lb.advance(10)
    await lb.expect_service("TCP 192.0.2.10:80", {} if runs else {"10.0.0.1:80": 1})


@pytest.mark.slow
async def test_the_script_of_a_server_from_dns_is_mocked(live_daemon, virtual_clock):
    pool = f"delay_loop 2\ndns_pool web.test 80 {{\nallowed_network 10.0.0.0/24\n{script('/bin/false')}\n}}"
    lb = await live_daemon(service(more=pool), clock=virtual_clock, mock_scripts=True)
    lb.set_dns("web.test", "10.0.0.1", "10.0.0.2")
    await lb.advance(20)
    await lb.backend("10.0.0.1:80").refuse()
    await lb.advance(5)
    await lb.expect_service("TCP 192.0.2.10:80", {"10.0.0.2:80": 1})


async def test_a_file_may_be_named_by_a_string(mock_daemon, tmp_path):
    (tmp_path / "keepalived.conf").write_text(one(""))
    lb = await mock_daemon(f"{tmp_path}/keepalived.conf")
    await lb.expect_service("TCP 192.0.2.10:80", {"10.0.0.1:80": 1})
