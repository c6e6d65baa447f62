"""Selects the tests of a tier (`--tier`) and of a clock (`--clock`) by their marks.

slow        A unit test that `tox` leaves to `tox -e slow`.
sampled     A slow unit test of which `tox` runs a few cases.
release     A test that CI leaves to the release tier.
real_clock  A test that the test kernel must not run on its virtual clock.

The last two take arguments. `only` and `but` have patterns of the cases that the mark does or does not apply
to, as in `release(only=["frr-*"])`. `suite` limits the mark of a test that several suites import.
"""

from fnmatch import fnmatchcase
from pathlib import Path

from hypothesis import settings

HERE = Path(__file__).parent
TIERS = ("quick", "slow", "ci", "release", "all")
CLOCKS = ("virtual", "real")
SAMPLED_PARAMETERS = 2
SAMPLED_EXAMPLES = 5  # of Hypothesis


def suite_of(path):
    return next((each.name for each in (path, *path.parents) if each.parent == HERE), "")


def is_marked(item, name):
    return any(applies(item, **mark.kwargs) for mark in item.iter_markers(name))


def applies(item, only=("*",), but=(), suite=None):
    case = item.name.partition("[")[2].removesuffix("]")
    return (
        suite in (None, suite_of(item.path))
        and any(fnmatchcase(case, pattern) for pattern in only)
        and not any(fnmatchcase(case, pattern) for pattern in but)
    )


def of_clock(items, clock):
    return [item for item in items if is_marked(item, "real_clock") == (clock == "real")]


def of_tier(items, tier):
    """Return the items that a tier runs. `quick` and `slow` together are `ci`."""
    if tier == "all":
        return items
    items = [item for item in items if is_marked(item, "release") == (tier == "release")]
    if tier == "slow":
        return [item for item in items if is_marked(item, "slow") or is_marked(item, "sampled")]
    if tier == "quick":
        return sample([item for item in items if not is_marked(item, "slow")])
    return items


def sample(items):
    cases = {}
    selected = []
    for item in items:
        if is_marked(item, "sampled"):
            function = item.nodeid.partition("[")[0]
            cases[function] = cases.get(function, 0) + 1
            if cases[function] > SAMPLED_PARAMETERS:
                continue
            limit_examples(item.function)
        selected.append(item)
    return selected


def limit_examples(function):
    """A profile cannot do this, because `@settings` of a test takes precedence over it."""
    if present := getattr(function, "_hypothesis_internal_use_settings", None):
        count = min(present.max_examples, SAMPLED_EXAMPLES)
        function._hypothesis_internal_use_settings = settings(present, max_examples=count)
