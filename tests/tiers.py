"""Splits the unit tests into those of `tox` (`--tier quick`) and of `tox -e slow` (`--tier slow`).

slow.txt lists the slow test functions. Of those that it marks as `sampled`, the quick tier runs a few cases,
and the slow tier all. Without `--tier`, every test runs in full.
"""

from pathlib import Path

from hypothesis import settings

SAMPLED_PARAMETERS = 2
SAMPLED_EXAMPLES = 5  # of Hypothesis


def slow_tests():
    """Return for the id of each slow function whether the quick tier samples it."""
    lines = Path(__file__).with_name("slow.txt").read_text().splitlines()
    entries = (line.split() for line in lines if line.startswith("tests/"))
    return {name: marks == ["sampled"] for name, *marks in entries}


def select(items, tier):
    """Return the items that a tier runs."""
    listed = slow_tests()
    cases = {}
    selected = []
    for item in items:
        function = item.nodeid.partition("[")[0]
        if tier == "slow":
            is_selected = function in listed
        else:
            cases[function] = cases.get(function, 0) + 1
            is_sampled = listed.get(function, False) and cases[function] <= SAMPLED_PARAMETERS
            is_selected = is_sampled or function not in listed
            if is_sampled:
                limit_examples(item.function)
        if is_selected:
            selected.append(item)
    return selected


def limit_examples(function):
    """A profile cannot do this, because `@settings` of a test takes precedence over it."""
    if present := getattr(function, "_hypothesis_internal_use_settings", None):
        count = min(present.max_examples, SAMPLED_EXAMPLES)
        function._hypothesis_internal_use_settings = settings(present, max_examples=count)
