"""Runs the same scenarios with keepalived and keepalive-py, and compares the effects.

After every step these are the kernel's table, the notify calls, the FIFO, the log lines about state
changes, the requests to the real servers and the exit status. Intended differences are listed in
differences.toml, line by line, with the reason.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
from lab import compare, stalls
from lab.daemons import Daemon, Keepalived, PreloadedKeepalivePy
from lab.needs import lacking
from lab.preload import Preload
from lab.scenario import Scenario, load
from lab.scenario_run import MAX_PARALLEL, Record, patient_threads, run_scenario
from lab.servers import self_signed

from keepalive_py.lab.namespace import Namespace

HERE = Path(__file__).parent
SCENARIOS = {scenario.id: scenario for scenario in load(HERE / "scenarios")}
INTENDED = compare.load_intended(HERE / "differences.toml")
LACKING = lacking("keepalived", "ipvsadm", "ip", "openssl")
IN_CI = (
    "methods", "T28", "schedulers", "defaults", "protocols", "persistence", "thresholds", "group-DR",
    "group-v6", "group-reload", "mixed-family", "twice",
    "T1", "T11", "http-digest", "ssl", "misc", "T14", "dns", "file", "two-checkers", "timeout",
    "T4", "T6-inhibit", "T7", "quorum-weights", "init-notifies",
    "T18", "T20", "T22", "reload-sorry", "restart",
)  # fmt: skip

Both = tuple[Future[list[Record]], Future[list[Record]]]
Runs = dict[str, Both]


def keepalived(namespace: Namespace, directory: Path, options: tuple[str, ...]) -> Daemon:
    return Keepalived(namespace, directory, options=options)


@pytest.fixture(scope="session")
def runs(request: pytest.FixtureRequest) -> Iterator[Runs]:
    """Run every selected scenario with both daemons, in parallel in the background."""
    with tempfile.TemporaryDirectory() as directory:
        tls = self_signed(Path(directory))
    preload = Preload()

    def ours(namespace: Namespace, path: Path, options: tuple[str, ...]) -> Daemon:
        return PreloadedKeepalivePy(namespace, path, preload, options=options)

    with patient_threads(), ThreadPoolExecutor(MAX_PARALLEL) as pool:

        def start(scenario: Scenario) -> Both:
            return (
                stalls.submit(pool, run_scenario, scenario, keepalived, tls),
                stalls.submit(pool, run_scenario, scenario, ours, tls),
            )

        yield {scenario.id: start(scenario) for scenario in _selected(request)}
        pool.shutdown(cancel_futures=True)
    preload.close()


def _selected(request: pytest.FixtureRequest) -> list[Scenario]:
    named = [
        item.callspec.params.get("scenario") for item in request.session.items if hasattr(item, "callspec")
    ]
    return [SCENARIOS[name] for name in named if name in SCENARIOS]


@pytest.mark.release(but=IN_CI)
@pytest.mark.skipif(bool(LACKING), reason=LACKING)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_keepalive_py_does_what_keepalived_does(scenario: str, runs: Runs) -> None:
    report = _compare(scenario, runs[scenario])
    assert not report, report


def _compare(scenario: str, both: Both) -> str:
    keepalived_records, our_records = stalls.results(*both)
    differences = compare.differences(scenario, keepalived_records, our_records)
    intended = [each for each in INTENDED if each.scenario == scenario]
    report = compare.report(differences, intended)
    final = (each for each in differences if each.step == len(our_records) and each not in intended)
    if any(each.aspect in ("table", "exit") for each in final):
        raise stalls.WrongState(report)
    return report


def test_every_listed_difference_is_of_a_scenario() -> None:
    assert {difference.scenario for difference in INTENDED} <= set(SCENARIOS)
