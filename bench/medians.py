"""Run a benchmark three times, and print its output with the median in place of each number.

    python bench/medians.py python bench/compare.py --windows 0

The output of each run goes to standard error. If the words of a line differ between the runs, as when only
one run is above a limit, all versions of that line are printed. The exit status is 1 if any run has failed.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Sequence
from itertools import zip_longest

RUNS = 3
NUMBER = re.compile(r"-?\d+(?:,\d{3})*(?:\.\d+)?")


def median_of(numbers: Sequence[str]) -> str:
    return sorted(numbers, key=lambda text: float(text.replace(",", "")))[len(numbers) // 2]


def combine(versions: Sequence[str]) -> str:
    """Return one line for the versions that the runs have printed, or else each of them."""
    wordings = {tuple(NUMBER.sub("0", line).split()) for line in versions}
    if len(wordings) > 1:
        return "\n".join(f"run {run}: {line}" for run, line in enumerate(versions, 1))
    columns = zip(*map(NUMBER.findall, versions), strict=True)
    return NUMBER.sub(lambda _: median_of(next(columns)), versions[0])


def main(command: Sequence[str]) -> int:
    runs = []
    for _ in range(RUNS):
        runs.append(subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False))
        print(runs[-1].stdout, file=sys.stderr)
    for versions in zip_longest(*(run.stdout.splitlines() for run in runs), fillvalue=""):
        print(combine(versions))
    return int(any(run.returncode for run in runs))


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1:]))
