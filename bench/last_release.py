"""Compare the CPU time of each interface with that of the last release.

    python bench/last_release.py [--release COMMIT] [--servers 1000] [--runs 3] [PART...]

It runs the parts of interfaces.py with both versions in turn, and takes the medians. It needs what that
script needs, and the history of git. The exit status is 1 if a ratio is above the limit.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Final

from isolated import isolate
from releases import LAST_RELEASE
from releases.installation import Installation

LIMIT: Final = 1.3
NOISE: Final = 0.01  # s; an idle daemon takes that much while a request is measured


def run(python: Path, words: list[str], figures: dict[str, list[float]]) -> None:
    script = Path(__file__).with_name("interfaces.py")
    for line in subprocess.check_output([python, script, *words], text=True).splitlines()[2:]:
        name, figure, *_ = line.strip("| ").split(" | ")
        figures.setdefault(name, []).append(float(figure))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--release", default=LAST_RELEASE)
    parser.add_argument("--servers", default="1000")
    parser.add_argument("--runs", type=int, default=3)
    given = parser.parse_args()
    words = [*given.parts, "--servers", given.servers]
    before: dict[str, list[float]] = {}
    now: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory() as home:
        release = Installation(Path(home), given.release).bin / "python"
        for _ in range(given.runs):
            run(release, words, before)
            run(Path(sys.executable), words, now)
    has_slowdown = False
    print(f"| CPU seconds | {given.release} | this checkout | ratio |\n|---|--:|--:|--:|")
    for name, figures in now.items():
        old, new = median(before[name]), median(figures)
        is_slower = new > LIMIT * old and new - old > NOISE
        has_slowdown |= is_slower
        flag = f" (limit {LIMIT})" if is_slower else ""
        print(f"| {name} | {old:.3f} | {new:.3f} | {new / max(old, 0.001):.2f}{flag} |")
    return int(has_slowdown)


if __name__ == "__main__":
    isolate()
    sys.exit(main())
