"""The test kit against the daemon. `python -m lab.planted_mistakes 200` tries more."""

import subprocess
import sys
from pathlib import Path

import pytest
from lab.planted_mistakes import MISTAKES

pytestmark = pytest.mark.release  # takes minutes


@pytest.mark.usefixtures("site")
def test_each_kind_of_mistake_has_the_same_effect_in_the_kit():
    command = [sys.executable, "-m", "lab.planted_mistakes", str(len(MISTAKES))]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "refused" in done.stdout
    assert "another table" in done.stdout
