"""Run the rows of one dataplane, as root. IPVS needs the test kernel."""

import argparse
import sys
import time

from lab.feature_pairs import rows, trial


def main():
    parser = argparse.ArgumentParser(prog="python -m lab.feature_pairs", description=__doc__)
    parser.add_argument("row", nargs="*", metavar="FEATURE=VALUE", help="one row, as a run prints it")
    parser.add_argument("--dataplane", choices=list(rows.FEATURES["dataplane"]), default="nftables")
    parser.add_argument("--numbers", type=int, nargs="+", help="only these rows of the array")
    parser.add_argument("--neighbour", action="store_true", help="add a service that changes all the time")
    args = parser.parse_args()
    chosen = [(0, rows.parse(args.row))] if args.row else [
        (number, row)
        for number, row in enumerate(rows.array())
        if row["dataplane"] == args.dataplane and number in (args.numbers or [number])
    ]  # fmt: skip
    wrong = partial = 0
    for number, row in chosen:
        began, verdict = time.monotonic(), "right"
        try:
            if untested := trial.run(row, has_neighbour=args.neighbour):
                partial, verdict = partial + 1, f"right, but {untested}"
        except Exception as error:
            wrong, verdict = wrong + 1, f"WRONG: {type(error).__name__}: {error}"
        print(f"{number}: {rows.title(row)}: {time.monotonic() - began:.0f} s: {verdict}", flush=True)
    print(f"{len(chosen)} rows, {wrong} wrong, {partial} without a feature that this kernel lacks")
    return bool(wrong)


sys.exit(main())
