"""CI and the release tier together run each test that exists, and no test runs in both."""

import configparser
import functools
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def shell(command):
    done = subprocess.run(["bash", "-c", command], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout[-2000:]}{done.stderr}"
    return done.stdout.splitlines()


@functools.cache
def collected(arguments):
    """Return the cases that pytest runs for these arguments. It fails if there is none."""
    lines = shell(f"{sys.executable} -m pytest --collect-only -p no:cacheprovider {arguments} -o addopts=-q")
    return [line for line in lines if line.startswith("tests/") and "::" in line]


def of_system_suites(tier):
    suites = shell(f"bash tests/system {sys.executable} --tier {tier} --list")
    return [case for suite in suites for case in collected(f"{suite} --tier {tier}")]


def of_tox(environment):
    settings = configparser.ConfigParser()
    settings.read(ROOT / "tox.ini")
    return collected(re.search(r"{posargs:(.*)}", settings[f"testenv:{environment}"]["commands"])[1])


@pytest.mark.release  # too long for CI
def test_each_case_runs_in_exactly_one_tier():
    unit = {*of_tox("unit"), *of_tox("slow")}  # the first has samples of the second
    in_ci = [*unit, *of_tox("serving"), *of_system_suites("ci")]
    in_release = [*of_system_suites("release"), *of_tox("packages")]

    suites = {file.relative_to(ROOT).parts[1] for file in ROOT.glob("tests/*/**/test_*.py")}
    existing = [case for suite in suites for case in collected(f"tests/{suite}")]
    runs = Counter(in_ci + in_release)
    assert {case: runs[case] for case in existing if runs[case] != 1} == {}
    assert not list(ROOT.glob("tests/test_*.py"))
