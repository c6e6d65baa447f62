"""Runs `python -m lab.reloads` for pytest, whose threads and plugins the hosts must not inherit."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lab.reloads.properties import TIMED
from lab.stalls import WrongState

TESTS = Path(__file__).resolve().parents[2]


def require_properties(*words: str) -> None:
    if os.geteuid() != 0:
        pytest.skip("lacking: root")
    done = subprocess.run(
        [sys.executable, "-m", "lab.reloads", *words, "--hosts", "3"],
        env={**os.environ, "PYTHONPATH": str(TESTS)}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        text=True, timeout=1800, check=False,
    )  # fmt: skip
    print(done.stdout)
    violations = [line for line in done.stdout.splitlines() if line.startswith("    ")]
    if done.returncode:
        raise failure(violations)


def failure(violations: list[str]) -> AssertionError:
    kind = AssertionError if violations and all(map(TIMED.search, violations)) else WrongState
    return kind("\n".join(["a reload differs from a fresh start:", *violations]))
