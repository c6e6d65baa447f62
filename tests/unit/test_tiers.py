"""Every test belongs to a tier, and the lists that sort them name tests that exist."""

import configparser
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import tiers

ROOT = Path(__file__).parents[2]
TEST_PATH = re.compile(r"tests/[\w/.]+")


def files_below(pattern: str) -> set[Path]:
    """Return the files that pytest collects for a path, which may have wildcards or name a test."""
    files = set()
    for path in ROOT.glob(pattern.partition("::")[0]):
        if path.is_dir():
            files.update(path.rglob("test_*.py"))
        else:
            files.add(path)
    assert files, f"{pattern} names no test"
    return files


def files_of_system_suites(keepalive_all: str) -> set[Path]:
    listing = subprocess.run(
        ["bash", ROOT / "tests/system", sys.executable, "--list"],
        env=os.environ | {"KEEPALIVE_ALL": keepalive_all},
        capture_output=True,
        text=True,
        check=True,
    )
    files = set()
    for suite in listing.stdout.splitlines():
        selected = set()
        for word in suite.split():
            option, _, value = word.partition("=")
            if word.startswith("tests/"):
                selected |= files_below(word)
            elif option in ("--ignore", "--deselect"):
                selected -= files_below(value)
        files |= selected
    return files


def files_of_tox() -> set[Path]:
    settings = configparser.ConfigParser()
    settings.read(ROOT / "tox.ini")
    files = set()
    for name in settings["tox"]["envlist"].split(", "):
        for path in TEST_PATH.findall(settings[f"testenv:{name}"]["commands"]):
            files |= files_below(path)
    return files


def entries_for_releases() -> list[str]:
    lines = (ROOT / "tests/only-with-all.txt").read_text().splitlines()
    return [line for line in lines if line.startswith("tests/")]


def test_every_file_of_tests_is_in_a_tier():
    in_a_tier = files_of_tox() | files_of_system_suites("1") | files_below("tests/packages")
    assert files_below("tests") - in_a_tier == set()


def test_the_release_tier_includes_that_of_ci():
    assert files_of_system_suites("") < files_of_system_suites("1")


@pytest.mark.parametrize("entry", entries_for_releases())
def test_an_entry_for_releases_names_a_test(entry):
    path, _, name = entry.partition("::")
    source = (ROOT / path).read_text()
    for shared_cases in re.findall(r"from lab\.(\w+) import \*", source):
        source += (ROOT / f"tests/lab/{shared_cases}.py").read_text()
    function = name.partition("[")[0]
    assert not function or f"def {function}" in source


def test_each_slow_entry_names_a_unit_test():
    for entry in tiers.slow_tests():
        path, *_, function = entry.split("::")
        assert path.startswith("tests/unit/")
        assert re.search(rf"def {function}\(", (ROOT / path).read_text()) or "::Test" in entry, entry


def test_the_two_tiers_together_run_each_unit_test_in_full(monkeypatch):
    monkeypatch.setattr(tiers, "slow_tests", lambda: {"a::moved": False, "a::property": True})
    names = ["a::quick[1]", "a::moved", *(f"a::property[{seed}]" for seed in range(4))]
    items = [SimpleNamespace(nodeid=name, function=None) for name in names]
    quick, slow = ([item.nodeid for item in tiers.select(items, tier)] for tier in ("quick", "slow"))
    assert (quick, slow) == (["a::quick[1]", "a::property[0]", "a::property[1]"], names[1:])
    assert "step tox -e slow\n" in (ROOT / ".ci/run").read_text()


def test_the_guide_for_contributors_names_tests_that_exist():
    paths = TEST_PATH.findall((ROOT / "CONTRIBUTING.md").read_text())
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []
