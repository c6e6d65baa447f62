"""Roll generated changes through a cluster of three nodes under traffic. Run it as root."""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
from itertools import islice
from pathlib import Path

from releases.installation import Installation

from lab.rollouts.changes import Change, generate
from lab.rollouts.crowded_node import FILE, CrowdedNode
from lab.rollouts.properties import harms_clients, roll_out
from lab.rollouts.site import NO_DAMPING, Site
from lab.rollouts.typo_properties import play_typos
from lab.rollouts.typos import generate_typos


def play(site: Site, changes: list[Change]) -> int:
    outcomes = []
    for change in changes:
        outcome = roll_out(site, change)
        outcomes.append(outcome)
        print(f"{change.number:3} {'' if outcome.is_right else 'WRONG '}{outcome}", flush=True)
    harmful = [outcome for outcome in outcomes if outcome.change.is_harmful]
    harmless = [outcome for outcome in outcomes if not outcome.change.is_harmful]
    stopped = [outcome for outcome in harmful if outcome.nodes <= 1 and not outcome.is_complete]
    print(f"{len(stopped)} of {len(harmful)} harmful changes stopped at the first node.")
    print(
        f"{sum(outcome.is_complete for outcome in harmless)} of {len(harmless)} harmless changes completed."
    )
    longest = max((outcome.failing_time for outcome in stopped), default=0.0)
    print(f"Where a change was stopped, clients failed for {longest:.1f} s at most.")
    return 0 if all(outcome.is_right for outcome in outcomes) else 1


def play_control(site: Site, changes: list[Change]) -> int:
    wrong = [change.name for change in changes if harms_clients(site, change) != change.is_harmful]
    print(f"Clients agree on {len(changes) - len(wrong)} of {len(changes)} changes.", *wrong)
    return 1 if wrong else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int, help="the number of changes")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--first", type=int, default=0, help="skip the changes before this number")
    parser.add_argument("--release", metavar="COMMIT", help="run this release from the git history")
    parser.add_argument("--control", action="store_true", help="reload all nodes without a trial")
    parser.add_argument(
        "--keep", type=Path, metavar="DIRECTORY", help="keep files and logs in this new directory"
    )
    parser.add_argument("--neighbour", action="store_true", help="add a service that changes all the time")
    parser.add_argument("--typos", action="store_true", help="try derived typos on one crowded node")
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = args.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directory.mkdir(exist_ok=True)
        programs = Installation(directory / "release", args.release).bin if args.release else None
        if args.typos:
            node = stack.enter_context(contextlib.closing(CrowdedNode(directory, programs)))
            typos = enumerate(generate_typos(FILE, args.seed))
            return play_typos(node, list(islice(typos, args.first, args.count)))
        announcer_lines = NO_DAMPING if args.release or args.control else ""
        site = stack.enter_context(
            contextlib.closing(Site(directory, programs, announcer_lines, has_neighbour=args.neighbour))
        )
        changes = list(generate(args.seed, args.count))[args.first :]
        site.start(changes[0].before)
        return play_control(site, changes) if args.control else play(site, changes)


if __name__ == "__main__":
    sys.exit(main())
