"""Compare a shared node under overload with the plain kernel.

    CLOCK=real LIMIT=900 tests/kernel/boot env PYTHONPATH=tests python -m lab.shared_node 20 --dataplane ipvs
    PYTHONPATH=tests python -m lab.shared_node 200 --pairs 6 --shrink-the-table-of-this-host

The exit status is 1 if a quiet service loses more with our protections, or if a history has not filled the
table. With --limits only our node plays, and the noisy service must stay within 5 % of its limit.
With --below-limits a service that stays below its limits must lose no more clients than its twin without
them. That leaves the table of conntrack as it is, so it needs a test kernel only for IPVS.
"""

import argparse
import itertools
import os
import sys
import tempfile
from pathlib import Path

from isolation import isolate
from releases.installation import Installation

from lab.shared_node import below_limits
from lab.shared_node.history import generate
from lab.shared_node.limits import LIMITS, play_with_limits
from lab.shared_node.properties import MAX_PAIRS, compare


def evaluate_limits(chosen, directory):
    histories = (
        history for history in map(generate, itertools.count(chosen.first)) if history.overload in LIMITS
    )
    wrong = 0
    for history in itertools.islice(histories, chosen.count):
        result = play_with_limits(history, directory, chosen.dataplane)
        print(result, flush=True)
        wrong += not result.is_good
    print(f"{chosen.count} histories with limits: {wrong} were wrong.")
    return int(bool(wrong))


def evaluate_below_limits(chosen, directory, program):
    histories = [below_limits.generate(seed) for seed in range(chosen.first, chosen.first + chosen.count)]
    results = []
    for start in range(0, len(histories), chosen.pairs):
        some = histories[start : start + chosen.pairs]
        for result in below_limits.compare(
            some, directory / str(start), chosen.dataplane, program, has_neighbour=chosen.neighbour
        ):
            print(result, flush=True)
            results.append(result)
    visits = sum(result.visits for result in results)
    limited = sum(result.lost_with_limits for result in results)
    unlimited = sum(result.lost_without for result in results)
    print(f"Of {visits} clients {limited} were lost with limits, and {unlimited} without them.")
    print(f"The limits dropped {sum(result.dropped_packets for result in results)} packets.")
    worse = sum(not result.is_good for result in results)
    print(f"{len(results)} histories below the limits: {worse} were worse.")
    return int(bool(worse))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("count", type=int, help="of histories")
    parser.add_argument("--first", type=int, default=0, help="seed")
    parser.add_argument("--dataplane", choices=["nftables", "ipvs"], default="nftables")
    parser.add_argument("--pairs", type=int, default=1, help="of nodes, or of twins, that play at a time")
    parser.add_argument("--limits", action="store_true", help="give the services limits, and test those")
    parser.add_argument("--below-limits", action="store_true", help="test services below their limits")
    parser.add_argument(
        "--neighbour", action="store_true", help="with --below-limits: add a restless service"
    )
    parser.add_argument("--release", help="the commit of a release to test in place of this checkout")
    parser.add_argument(
        "--shrink-the-table-of-this-host",
        action="store_true",
        help="run without a test kernel; meanwhile this machine can track only 512 connections",
    )
    chosen = parser.parse_args()
    if not (
        chosen.below_limits or os.environ.get("KEEPALIVE_BOOTED") or chosen.shrink_the_table_of_this_host
    ):
        parser.error("this changes the whole kernel: run it with tests/kernel/boot")
    if chosen.pairs < 1 or (chosen.pairs > MAX_PAIRS and not chosen.below_limits):
        parser.error(f"--pairs must be from 1 to {MAX_PAIRS}: more would overfill the buckets of conntrack")
    isolate()
    with tempfile.TemporaryDirectory(dir="/run") as name:
        directory = Path(name)
        if chosen.limits:
            return evaluate_limits(chosen, directory)
        program = None
        if chosen.release:
            program = str(Installation(directory / "release", chosen.release).bin / "keepalive-py")
        if chosen.below_limits:
            return evaluate_below_limits(chosen, directory, program)
        comparisons = compare(
            map(generate, range(chosen.first, chosen.first + chosen.count)),
            directory,
            chosen.dataplane,
            pairs=min(chosen.pairs, chosen.count),
            program=program,
            report=lambda comparison: print(comparison, flush=True),
        )
    worse = sum(bool(comparison.worse_services) for comparison in comparisons)
    unfilled = sum(not comparison.has_filled_the_table for comparison in comparisons)
    visits = sum(comparison.ours.visits.total() for comparison in comparisons)
    ours = sum(comparison.ours.losses.total() for comparison in comparisons)
    plain = sum(comparison.plain.losses.total() for comparison in comparisons)
    print(f"Of {visits} quiet clients {ours} were lost, and {plain} on the plain kernel.")
    ours = sum(comparison.ours.broken_by_other_nodes for comparison in comparisons)
    plain = sum(comparison.plain.broken_by_other_nodes for comparison in comparisons)
    print(f"The drops of other nodes broke {ours} more, and {plain} on the plain kernel. They do not count.")
    exempt = sum(bool(comparison.exempt_services) for comparison in comparisons)
    print(f"In {exempt} histories more clients were lost within chance, while both kernels dropped.")
    print(f"{len(comparisons)} histories: {worse} were worse, and {unfilled} have not filled the table.")
    return int(bool(worse or unfilled))


if __name__ == "__main__":
    sys.exit(main())
