"""Gives benchmarks the tools of the tests, and their network namespace without a way out."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from isolation import isolate  # noqa: E402

__all__ = ["isolate"]
