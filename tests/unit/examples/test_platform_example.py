"""The suite of examples/platform passes as its user runs it."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_the_suite_passes():
    command = [sys.executable, "-B", "-m", "pytest", "-p", "no:cacheprovider"]
    directory = Path(__file__).parents[3] / "examples/platform"
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout
