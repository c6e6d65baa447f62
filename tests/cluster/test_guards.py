"""Each guard holds on a new node, after a restart, and on a node that is drained or behind."""

import contextlib

import pytest
from lab.guards import GUARDS, OPTIONS, Case
from lab.jobs.site import VIPS, Site

STATES = ("new", "restarted", "drained", "behind")
CASES = [
    (name, state)
    for state in STATES
    for name, guard in GUARDS.items()
    if guard.on_drained or state != "drained"
]
IN_CI = [
    "no_successor-restarted",
    "enable_leaves_a_disable-restarted",
    "put_removes_a_service-drained",
    "put_removes_a_service-behind",
]


@pytest.fixture(scope="module")
def spare():
    """Has a site for each state, if a test has left it as it found it."""
    sites = {}
    yield sites
    for site in sites.values():
        site.close()


def enter(case, state, *, shares_file):
    if shares_file or state == "behind":
        case.share_services()
    if state == "drained":
        case.succeeds("drain --node --reason state")
        case.site.wait_served(dict.fromkeys(VIPS, 1))
    elif state == "behind":
        case.fall_behind()


@pytest.mark.release(but=IN_CI)
@pytest.mark.parametrize(("name", "state"), CASES)
def test_a_guard_holds(name, state, spare, tmp_path):
    guard = GUARDS[name]
    is_in_cluster = state in ("drained", "behind")
    is_reusable = is_in_cluster and guard.kind == "node"
    site = spare.pop(state, None) if is_reusable else None
    with contextlib.ExitStack() as closing:
        if site is None:
            site = Site(tmp_path, "cluster" if is_in_cluster else guard.kind, options=OPTIONS)
            closing.callback(site.close)
            enter(Case(site), state, shares_file=guard.kind == "cluster")
        else:
            closing.callback(site.close)
        case = Case(site)
        with case.restored() if is_reusable else contextlib.nullcontext():
            steps = guard.run(case)
            next(steps)
            if state == "restarted":
                case.restart()
            next(steps, None)
        if is_reusable:
            spare[state] = site
            closing.pop_all()
