"""Play generated histories of nodes with BIRD or FRR behind two switches. Run it as root."""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from releases import LAST_RELEASE

from keepalive_py.lab.waiting import LabError
from lab.announcements.histories import generate
from lab.announcements.properties import compare, doubtful_part, play
from lab.announcements.violations import Violation


def evaluate(seed, args):
    """Print the result of one history, and return its counts."""
    history = generate(seed)
    if args.only_incidents:
        history = history.without_steps()
    began = time.monotonic()
    counts = Counter()
    try:
        ours = play(history, dataplane=args.dataplane, release=args.release)
        counts.update(ours.counts)
        violations = ours.violations
        doubtful = doubtful_part(history, ours)
        if args.compare and doubtful.steps:
            released = play(doubtful, dataplane=args.dataplane, release=LAST_RELEASE)
            counts["histories played with the release too"] += 1
            counts["histories in which the release violates a property"] += bool(released.violations)
            violations += compare(doubtful, ours, released, counts)
    except LabError as error:
        violations = [Violation("no end", str(error))]
    counts["wrong histories"] += bool(violations)
    counts.update({f"wrong histories with: {violation.kind}" for violation in violations})
    head = f"{seed:3} {'WRONG' if violations else 'right'} {time.monotonic() - began:.0f} s {history}"
    print("\n    ".join((head, *map(str, violations))), flush=True)
    return counts


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int, help="the number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=1, help="histories at a time")
    parser.add_argument("--dataplane", choices=("nftables", "ipvs"), default="nftables")
    parser.add_argument("--compare", action="store_true", help="try whether the last release serves more")
    parser.add_argument("--release", metavar="COMMIT", help="test this release in place of the checkout")
    parser.add_argument("--only-incidents", action="store_true", help="leave out the steps before them")
    args = parser.parse_args()
    totals = Counter()
    # A history's clients and servers are threads. In one process, those of another's flood would starve them.
    with ProcessPoolExecutor(args.jobs) as pool:
        for counts in pool.map(partial(evaluate, args=args), range(args.first, args.first + args.count)):
            totals.update(counts)
    for name, count in sorted(totals.items()):
        print(f"{count:4} {name}")
    return 1 if totals["wrong histories"] else 0


if __name__ == "__main__":
    sys.exit(main())
