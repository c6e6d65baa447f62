"""python -m lab.soak COUNT: run so many operations. The exit status is 1 if a property was violated."""

import argparse
import signal
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from isolation import isolate

from lab.soak.operations import OPERATIONS
from lab.soak.run import soak


def run(args, seed):
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the machines are removed
    with tempfile.TemporaryDirectory(prefix="soak.") as temporary:
        directory = Path(args.keep or temporary, str(seed))
        directory.mkdir(parents=True)
        return soak(
            directory,
            args.dataplane,
            seed,
            count=args.count / args.jobs,
            names=args.only,
            has_neighbour=args.neighbour,
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int)
    parser.add_argument("--dataplane", choices=("nftables", "ipvs"), default="nftables")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--jobs", type=int, default=1, help="systems side by side, which share the count")
    parser.add_argument("--only", nargs="+", default=(), choices=[each.__name__ for each in OPERATIONS])
    parser.add_argument("--keep", metavar="DIRECTORY", help="save the nodes' logs and conntrack events")
    parser.add_argument("--neighbour", action="store_true", help="add a service that changes all the time")
    arguments = parser.parse_args()
    isolate()
    with ProcessPoolExecutor(arguments.jobs) as pool:
        seeds = range(arguments.seed, arguments.seed + arguments.jobs)
        sys.exit(any(list(pool.map(run, [arguments] * arguments.jobs, seeds))))
