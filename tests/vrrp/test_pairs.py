"""keepalive-py and keepalived do the same as two keepaliveds, in each scenario.

Both nodes go through the same steps. After each one, these are compared: the lines of the FIFO, the calls of
the notify script, the addresses and the routes. KEEPALIVED=PATH runs another keepalived: `auth_hmac`
needs 2.4.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
from lab import stalls
from lab.daemons import Daemon, Keepalived, PreloadedKeepalivePy
from lab.preload import Preload
from lab.vrrp_pair import Pair, Record
from lab.vrrp_scenarios import SCENARIOS, Scenario

from keepalive_py.lab.namespace import Namespace

HAS_KEEPALIVED = shutil.which(Keepalived.program) is not None
LACKING = "" if HAS_KEEPALIVED and os.geteuid() == 0 else "lacking: keepalived, and to be root"
MAX_PARALLEL = int(os.environ.get("MAX_PARALLEL", "12"))

pytestmark = pytest.mark.skipif(bool(LACKING), reason=LACKING)

PAIRS = ("keepalive-py, keepalived", "keepalived, keepalive-py", "keepalive-py, keepalive-py")
KEEPALIVEDS = "keepalived, keepalived"
# Their timers are a second or more.
IN_CI = [
    f"{name}-{PAIRS[number % 2]}"
    for number, name in enumerate(
        ("PASS", "unicast", "VMAC", "nopreempt", "link of a group", "script with weight", "reload")
    )
]
KNOWS_HMAC = HAS_KEEPALIVED and Keepalived.version() >= (2, 4)
CASES = [
    (name, pair)
    for name in SCENARIOS
    for pair in PAIRS
    if name != "mistake" and (KNOWS_HMAC or not name.startswith("HMAC"))
]
Result = list[tuple[str, Record, Record]]


def run(directory: Path, scenario: Scenario, programs: str, preload: Preload) -> Result:
    """Run a scenario with a pair of daemons, and return what both nodes did in each step."""

    def keepalive_py(namespace: Namespace, home: Path) -> Daemon:
        options = ("--state-directory", str(home / "state"))
        return PreloadedKeepalivePy(namespace, home, preload, options=options)

    def keepalived(namespace: Namespace, home: Path) -> Daemon:
        return Keepalived(namespace, home, options=("-G",))  # without, each line also goes to the console

    directory.mkdir()
    a, b = (keepalived if program == "keepalived" else keepalive_py for program in programs.split(", "))
    pair = Pair(directory, a, b)
    records: Result = []
    try:
        pair.a.configure(scenario.configuration(150))
        pair.b.configure(scenario.configuration(100))
        scenario.play(pair, lambda step: records.append((step, pair.a.record(), pair.b.record())))
    finally:
        pair.close()
    return records


class Runs:
    """Runs scenarios in parallel, because they mostly wait for timers."""

    def __init__(self, pool: ThreadPoolExecutor, directory: Callable[[], Path], preload: Preload) -> None:
        self._pool = pool
        self._directory = directory
        self._preload = preload
        self._known: dict[tuple[str, str], Future[Result]] = {}

    def start(self, name: str, pair: str) -> Future[Result]:
        directory = self._directory() / "nodes"
        future = stalls.submit(self._pool, run, directory, SCENARIOS[name], pair, self._preload)
        self._known[name, pair] = future
        return future

    def get(self, name: str, pair: str) -> Future[Result]:
        """Return the last run of a scenario, or start the first one."""
        return self._known.get((name, pair)) or self.start(name, pair)


@pytest.fixture(scope="session")
def runs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Runs]:
    """Start all selected scenarios."""
    selected = [item.callspec.params for item in request.session.items if item.path == Path(__file__)]
    preload = Preload()
    with ThreadPoolExecutor(MAX_PARALLEL) as pool:
        runs = Runs(pool, lambda: tmp_path_factory.mktemp("pair"), preload)
        for each in selected:
            for pair in (KEEPALIVEDS, each["pair"]):
                runs.get(each["name"], pair)
        yield runs
        pool.shutdown(cancel_futures=True)
    preload.close()


@pytest.mark.release(but=IN_CI)
@pytest.mark.parametrize(("name", "pair"), CASES)
def test_a_pair_does_what_two_keepaliveds_do(name: str, pair: str, runs: Runs) -> None:
    differences = compare(runs.get(name, KEEPALIVEDS), runs.get(name, pair))
    assert not differences, "\n".join(differences)


@pytest.mark.release  # its adverts are 0.2 s apart
@pytest.mark.parametrize(("name", "pair"), [("mistake", "keepalive-py, keepalived")])
def test_a_mistake_in_a_reload_changes_nothing(name: str, pair: str, runs: Runs) -> None:
    """Keepalived ends, and leaves its address on both nodes."""
    for pair_of_daemons, expected in ((pair, (True, False)), (KEEPALIVEDS, (True, True))):
        _, *records = stalls.results(runs.get(name, pair_of_daemons))[0][-1]
        found = tuple("10.0.0.100/24 eth0" in record.addresses for record in records)
        assert found == expected, f"{pair_of_daemons}: {records}"


def compare(expected: Future[Result], found: Future[Result]) -> list[str]:
    """Describe how the second run differs from the first."""
    return [
        f"after `{step}`, node {node}: {field} {describe_difference(ours, theirs)}"
        for (step, *before), (_, *after) in zip(*stalls.results(expected, found), strict=True)
        for node, record, our_record in zip("ab", before, after, strict=True)
        for field, theirs, ours in zip(Record._fields, record, our_record, strict=True)
        if theirs != ours
    ]


def describe_difference(ours: object, theirs: object) -> str:
    """Show a few lines from the first difference on."""
    if isinstance(ours, tuple) and isinstance(theirs, tuple):
        start = next(
            (number for number, pair in enumerate(zip(ours, theirs, strict=False)) if pair[0] != pair[1]),
            min(len(ours), len(theirs)),
        )
        ours, theirs = ours[start : start + 8], theirs[start : start + 8]
    return f"is {ours}, with two keepaliveds {theirs}"
