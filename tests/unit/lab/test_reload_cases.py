"""The generator and the oracle of `lab.reloads`, without daemons."""

from itertools import pairwise

import pytest
from lab.reloads.cases import CASES, FIXED, KEYWORDS, WITHOUT_CASE
from lab.reloads.families import family
from lab.reloads.host import Reading
from lab.reloads.host_state import Seconds
from lab.reloads.keywords import keyword_trials
from lab.reloads.properties import Trial
from lab.reloads.watcher import Sighting
from strategies import loaded

from keepalive_py.config.language.diagnostics import Severity


def test_each_keyword_with_an_effect_has_a_case_or_a_reason():
    """A new keyword belongs in a table of tests/lab/reloads/cases.py."""
    covered = {case.keyword for case in CASES} | FIXED.keys()
    assert [
        path for path in KEYWORDS if path not in covered and not path.startswith(tuple(WITHOUT_CASE))
    ] == [], "give it two values in tests/lab/reloads/cases.py"
    assert FIXED.keys() | WITHOUT_CASE.keys() <= KEYWORDS.keys()
    assert not [path for path in covered if path.startswith(tuple(WITHOUT_CASE))]


@pytest.mark.parametrize("trial", [*keyword_trials(), *map(family, range(3))], ids=lambda trial: trial.name)
def test_the_configurations_are_valid_and_differ(trial):
    results = [loaded(each.text) for each in trial.configurations]
    errors = (each for result in results for each in result.diagnostics if each.severity is Severity.ERROR)
    assert [each.summary for each in errors if each.code != "deprecated"] == []
    assert results[0].config != results[1].config


def test_a_family_has_each_pair_once_and_depends_on_its_seed_only():
    trial = family(7)
    pairs = [pair for route in trial.routes for pair in pairwise(route)]
    assert sorted(pairs) == [(one, other) for one in range(8) for other in range(8) if one != other]
    assert trial.configurations == family(7).configurations != family(8).configurations


@pytest.mark.parametrize(
    ("changes", "sightings", "found"),
    [
        ({}, [], ""),
        ({"pace": Seconds(1.2)}, [], ""),
        ({"pace": Seconds(3)}, [], "`pace` is 3.00 s, after a fresh start 1.00 s"),
        ({"old": ""}, [], "`old` is there, after a fresh start missing"),
        ({"settles": False}, [], "the host does not settle"),
        ({}, [Sighting(0, "old", None), Sighting(0, "new", None)], ""),
        ({}, [Sighting(0, "shared", None)], "`shared` was missing meanwhile, but is there with both"),
        ({}, [Sighting(0, "dead", 1, ("shared",))], "`dead` was 1 meanwhile, but is missing with both"),
        ({}, [Sighting(0, "dead", 1, ("old",))], ""),
    ],
)
def test_the_oracle(changes, sightings, found):
    common = {"settles": True, "shared": "", "pace": Seconds(1)}
    before, after = {**common, "old": ""}, {**common, "new": ""}
    readings = {0: [Reading(before), Reading(after | changes, sightings)], 1: [Reading(after)]}
    trial = Trial("", family(0, members=2).configurations, [(0, 1), (1,)], readings=readings)
    assert list(trial.violations()) == ([f"reload from 0 to 1: {found}"] if found else [])
