"""Installs the guard in each Python program that has this directory on its path."""

import runpy
from pathlib import Path

runpy.run_path(str(Path(__file__).parents[1] / "guard.py"))["install"]()
