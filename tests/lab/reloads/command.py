"""Runs `python -m lab.reloads` for pytest, whose threads and plugins the hosts must not inherit."""

from __future__ import annotations

import os
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from lab.stalls import WrongState

TESTS = Path(__file__).resolve().parents[2]


def require_laws(*words: str) -> None:
    if os.geteuid() != 0:
        pytest.skip("lacking: root")
    done = subprocess.run(
        [sys.executable, "-m", "lab.reloads", *words, "--hosts", "3"],
        env={**os.environ, "PYTHONPATH": str(TESTS)}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        text=True, timeout=1800, check=False,
    )  # fmt: skip
    print(done.stdout)
    for line in done.stdout.splitlines():
        if "REPEATED" in line:
            warnings.warn(line, stacklevel=1)
    violations = [line for line in done.stdout.splitlines() if line.startswith("    ")]
    if done.returncode:  # it has repeated the trials with a stall itself
        raise WrongState("\n".join(["a reload differs from a fresh start:", *violations]))
