"""The demo of README.md, from start to end."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

DEMO = Path(__file__).resolve().parents[3] / "examples/health-checks/demo.py"


@pytest.mark.slow
def test_the_demo_finishes() -> None:
    result = subprocess.run([sys.executable, DEMO], capture_output=True, text=True, timeout=600, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.endswith("Demo finished.\n")
