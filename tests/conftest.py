"""The rules of all suites: no packet leaves the machine, property tests are seeded, and a test that cannot
run fails.

Only the suites of a plain `tox` may skip what the host forbids, and not in CI. The mark `needs` names what a
test asks of the host.
KEEPALIVE_LEAVE_OUT=traffic,vm leaves suites out.
"""

import os
from collections import Counter
from pathlib import Path

import pytest
import structlog
import tiers
from hypothesis import HealthCheck, settings
from isolation import guard, isolate
from lab import needs, stalls
from tiers import suite_of

from keepalive_py.system import registry

MAY_SKIP = ("unit", "traffic")
LEFT_OUT = pytest.StashKey[int]()

# A busy machine is not a bug. --hypothesis-profile=random tries other examples in each run.
settings.register_profile(
    "random", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("seeded", settings.get_profile("random"), derandomize=True, database=None)
settings.load_profile("seeded")


def suites_left_out():
    names = set(os.environ.get("KEEPALIVE_LEAVE_OUT", "").replace(",", " ").split())
    if os.environ.get("KEEPALIVE_WITHOUT_KERNEL") == "1":
        names |= {"boot", "kernel", "differential", "vm", "image"}
    return names


def pytest_addoption(parser):
    parser.addoption("--tier", choices=tiers.TIERS, default="all", help="see tests/tiers.py")
    parser.addoption("--clock", choices=tiers.CLOCKS, help="only the tests for this clock of the test kernel")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    isolate(as_root=all(suite_of(Path(each).resolve()) == "traffic" for each in config.args))
    if stalls.RECORD in os.environ:
        config.pluginmanager.register(stalls.StallWatch())


def pytest_collection_modifyitems(config, items):
    selected = tiers.of_tier(items, config.getoption("tier"))
    if clock := config.getoption("clock"):
        selected = tiers.of_clock(selected, clock)
    config.hook.pytest_deselected(items=list(set(items).difference(selected)))
    items[:] = selected
    names = suites_left_out()
    if names and (left_out := [item for item in items if suite_of(item.path) in names]):
        items[:] = [item for item in items if suite_of(item.path) not in names]
        config.hook.pytest_deselected(items=left_out)
        config.stash[LEFT_OUT] = len(left_out)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    for mark in item.iter_markers("needs"):
        for need in mark.args:
            if reason := needs.why_without(need):
                pytest.skip(reason)


def reason_of_skip(report):
    return report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr


def fail_if_skipped(report, path):
    suite = suite_of(path)
    if report.skipped and (suite not in MAY_SKIP or os.environ.get("CI")):
        reason = reason_of_skip(report)
        report.outcome = "failed"
        report.longrepr = f"Cannot run here. {reason}. KEEPALIVE_LEAVE_OUT={suite} leaves this suite out."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return fail_if_skipped((yield), item.path)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return fail_if_skipped((yield), collector.path)


def pytest_sessionfinish(session):
    if guard.refusals():
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
    elif LEFT_OUT in session.config.stash and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK


def pytest_terminal_summary(terminalreporter, config):
    skipped = Counter(
        (suite_of(config.rootpath / report.fspath), reason_of_skip(report).removeprefix("Skipped: "))
        for report in terminalreporter.stats.get("skipped", ())
    )
    if skipped:
        parts = (f"{count} of tests/{suite}: {reason}" for (suite, reason), count in skipped.most_common())
        terminalreporter.write_line(f"SKIPPED on this host: {'; '.join(parts)}", yellow=True, bold=True)
    if LEFT_OUT in config.stash:
        terminalreporter.write_line(f"LEFT OUT on request: {config.stash[LEFT_OUT]} tests")
    for refusal in sorted(set(guard.refusals()))[:20]:
        terminalreporter.write_line(f"FAILED to stay on loopback: a send to {refusal}")


@pytest.fixture(autouse=True)
def no_log_settings_of_other_tests():
    """A command that runs in the test's process sets where the log goes."""
    before = structlog.get_config()
    yield
    structlog.configure(**before)


@pytest.fixture(autouse=True)
def no_problems_of_other_tests():
    registry.current().forget_all()
