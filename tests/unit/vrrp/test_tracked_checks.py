"""A vrrp_script with a check in place of its script."""

from unittest.mock import MagicMock

import pytest
from strategies import loaded

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.blocks.vrrp.script import NO_TRACKERS
from keepalive_py.config.tools.diff import diff
from keepalive_py.config.tools.writer import write
from keepalive_py.daemon.needs import is_vrrp_only
from keepalive_py.daemon.options import Options
from keepalive_py.health.verdict import PASSED, Failed, Passed, Reason, Unknown
from keepalive_py.system import registry
from keepalive_py.vrrp.trackers.scripts import ScriptTrackers

VIP = "192.0.2.10"
TCP = "TCP_CHECK {;connect_port 80;}"
LINES = {
    "HTTP_GET": "url {;path /;}", "SSL_GET": "url {;path /;}", "EXPECT_CHECK": "expect ready",
    "PYTHON_CHECK": "call /etc/checks.py:up", "MYSQL_CHECK": "username lb", "PGSQL_CHECK": "username lb",
}  # fmt: skip


def config(lines, priority=100):
    instance = f"interface eth0;virtual_router_id 7;priority {priority};track_script {{;app;}}"
    text = f"vrrp_script app {{;{lines};}};vrrp_instance V {{;{instance};virtual_ipaddress {{;{VIP};}};}};"
    return text.replace(";", "\n")


@pytest.mark.parametrize("kind", [each for each in REGISTRY if each not in NO_TRACKERS])
def test_each_check_has_the_timing_of_its_block_and_is_written_again(kind):
    port = "" if kind == "PING_CHECK" else "connect_port 81"
    result = loaded(config(f"{kind} {{;{port};{LINES.get(kind, '')};}};interval 2;timeout 3"))
    assert result.exit_status == 0, result.diagnostics
    (check,) = result.config.tracked_checks()
    assert (str(check.target.address), check.delay_loop, check.connect_timeout) == ("127.0.0.1", 2, 3)
    assert loaded(write(result.config)).config == result.config
    assert not is_vrrp_only(result.config, Options())


@pytest.mark.parametrize(
    ("lines", "code", "is_kept"),
    [
        (f"script /bin/true;{TCP}", "several-checks", False),
        (f"{TCP};{TCP}", "several-checks", False),
        ("TCP_CHECK {;}", "no-port", False),
        ("PGSQL_CHECK {;connect_port 5432;}", "check-without-username", False),
        ("TCP_CHECK {;connect_port 80;retry 3;}", "check-timing", True),
        (f"user nobody;{TCP}", "check-user", True),
    ],
)
def test_a_mistake_is_a_loss(lines, code, is_kept):
    result = loaded(config(lines))
    assert code in [each.code for each in result.diagnostics if each.is_loss]
    assert bool(result.config.vrrp_scripts) == is_kept


def test_a_difference_names_the_check_and_no_password():
    text = "REDIS_CHECK {;connect_port 6379;password %s;}"
    (change,) = diff(*(loaded(config(text % word)).config for word in ("hunter2", "hunter3")))
    assert "REDIS_CHECK" in str(change)
    assert "hunter" not in str(change)


def test_only_whole_and_known_results_count():
    values, run_check = [], MagicMock()
    with (own := registry.ProblemRegistry()).use():
        trackers = ScriptTrackers(None, lambda name, value: values.append(value), run_check)
        trackers.configure(loaded(config(f"{TCP};fall 2;rise 2")).config.vrrp_scripts)
    report, failed = run_check.call_args.args[1], Failed(Reason.REFUSED)
    assert [report(each, 0, 0.25) for each in (PASSED, failed, Passed(partial=True))] == [0.75, 0.75, 0]
    report(Unknown(Reason.NO_DESCRIPTORS), 0, 0)
    assert (values, [each.kind for each in own.held()]) == ([1], ["tracker_unknown"])
    for verdict in (failed, PASSED, failed, PASSED):
        report(verdict, 0, 0)
    assert (values, own.held()) == ([1, 0], [])
    trackers.configure({})
    run_check.return_value.assert_called_once_with()


@pytest.mark.slow
@pytest.mark.parametrize("weight", ["", "weight -20"])
async def test_the_kit_fails_it_like_a_script(mock_pair, weight):
    lines = f"{TCP};fall 3;{weight}"
    pair = await mock_pair({"a": config(lines, 110), "b": config(lines)})
    await pair.expect_holder(VIP, "a", within=5)
    for fail in (pair["a"].fail_script, pair["a"].hang_script):
        fail("app")
        await pair.expect_holder(VIP, "b", within=10, not_before=2, lasting=1)
        assert "TCP_CHECK of 127.0.0.1:80" in pair["a"].runtime.components.problems()[0].evidence
        await pair["a"].reload(config(lines.replace("80", "80;connect_timeout 0.9"), 110))
        await pair.expect_holder(VIP, "b", lasting=10)
        pair["a"].recover_script("app")
        await pair.expect_holder(VIP, "a", within=10)
