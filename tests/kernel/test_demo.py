"""`tox -e demo`, the first command of the README."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.release  # CI runs this demonstration in tests/traffic and tests/vm

DEMO = Path(__file__).parents[2] / "examples/health-checks/demo.py"


def test_the_demonstration_succeeds() -> None:
    """It fails by itself if the daemon does not do what the demonstration announces."""
    result = subprocess.run([sys.executable, DEMO], capture_output=True, text=True, timeout=240, check=False)

    assert result.returncode == 0, result.stdout + result.stderr
    assert "Demo finished." in result.stdout
