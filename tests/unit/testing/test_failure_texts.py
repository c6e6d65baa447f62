"""A failed expectation shows what concerns it, and the fixtures tell type checkers their arguments."""

import inspect

import pytest
from lab.first_day import service

from keepalive_py.testing import Server, arguments, run_daemon, run_pair

CHECK = "TCP_CHECK {\n}"
SHOP = service(("10.0.0.1 80", CHECK), ("10.0.0.2 80", ""), more="delay_loop 1")
BLOG = service(*((f"10.0.1.{host} 80", CHECK) for host in range(1, 30))).replace("192.0.2.10", "192.0.2.20")
ANNOUNCER = "bgp_announcer {\nprefix 192.0.2.0/24\nannounce_after 0\n}\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "expect",
    [
        lambda lb, table: lb.expect_service("TCP 192.0.2.10:80", {"10.0.0.1:80": 1}),
        lambda lb, table: lb.expect_table({**table, "TCP 192.0.2.10:80": {}}),
        lambda lb, table: lb.expect_event("server_up", server="10.0.0.1:80"),
        lambda lb, table: lb.expect_no_event("server_down"),
        lambda lb, table: lb.expect_announced("192.0.2.20", "192.0.2.30"),
    ],
)
async def test_the_events_of_other_services_do_not_hide_the_cause(mock_daemon, expect):
    lb = await mock_daemon(SHOP + BLOG + ANNOUNCER)
    lb.fail("10.0.0.1:80", "timeout")
    await lb.advance(120)
    with pytest.raises(AssertionError) as error:
        await expect(lb, await lb.table())
    events = str(error.value).partition("\nevents")[2]
    assert "check_failed" in events
    assert "10.0.1." not in events


@pytest.mark.slow
async def test_wrong_addresses_are_marked(mock_daemon):
    lb = await mock_daemon(SHOP + ANNOUNCER)
    await lb.advance(5)
    with pytest.raises(
        AssertionError, match=r"10 +announced +<- not expected\n +192.0.2.30 +unknown +<- missing"
    ):
        await lb.expect_announced("192.0.2.30")


@pytest.mark.slow
async def test_the_exception_of_a_python_check_is_shown(live_daemon, virtual_clock, tmp_path):
    (tmp_path / "checks.py").write_text("async def f(target):\n    return {}['role']\n")
    check = f"PYTHON_CHECK {{\ncall {tmp_path}/checks.py:f\n}}"
    lb = await live_daemon(SHOP.replace(CHECK, check) + BLOG)
    with pytest.raises(AssertionError, match="KeyError"):
        await lb.expect_no_event("server_down", lasting=70)


@pytest.mark.parametrize(
    ("declared", "function"),
    [
        (arguments.DaemonArguments, run_daemon),
        (arguments.PairArguments, run_pair),
        (arguments.ServerArguments, Server),
    ],
)
def test_the_types_of_the_fixtures_have_all_arguments(declared, function):
    names = inspect.signature(function).parameters.keys() - {"config", "names", "kind"}
    assert declared.__optional_keys__ == names
