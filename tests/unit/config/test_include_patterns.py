"""Patterns of `include` match as fnmatch(3) does, without exponential time."""

import fnmatch
import itertools

import pytest

from keepalive_py.config.language.source import matching_paths


def matching(pattern, names):
    return matching_paths(pattern, lambda _directory: names, lambda path: path in names)


@pytest.mark.slow
def test_all_short_patterns_match_the_same_names_as_the_standard_library():
    names = ["".join(letters) for length in range(1, 5) for letters in itertools.product("ab", repeat=length)]
    for parts in itertools.product(["*", "?", "a", "[b]"], repeat=5):
        pattern = "".join(parts)
        assert matching(pattern, names) == sorted(fnmatch.filter(names, pattern)), pattern


def test_many_stars_end_at_once():
    assert matching("*a" * 40 + "b", ["a" * 200, "a" * 200 + "b"]) == ["a" * 200 + "b"]
