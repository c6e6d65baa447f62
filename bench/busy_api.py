"""Measures how late checks begin while 260 clients misuse the control socket. Run it on an idle machine.

python bench/busy_api.py
"""

from __future__ import annotations

import itertools
import runpy
import sys
import tempfile
from pathlib import Path

from isolated import isolate

from keepalive_py.probing.statistics import LATENESS_BOUNDS

CLIENTS = Path(__file__).parents[1] / "tests/unit/daemon/test_hostile_clients.py"
LIMIT = 0.05  # seconds that 99 of 100 probes may begin late


def main() -> int:
    with tempfile.TemporaryDirectory() as directory:
        counts = runpy.run_path(str(CLIENTS))["run_among_clients"](Path(directory))["late"]
    classes = zip((*LATENESS_BOUNDS, float("inf")), itertools.accumulate(counts), strict=True)
    lag = next(bound for bound, below in classes if below >= 0.99 * sum(counts))
    print(f"99 of 100 probes began within {lag * 1000:g} ms (limit: {LIMIT * 1000:g} ms)")
    return int(lag > LIMIT)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
