"""Compare reloads with fresh starts. Needs root. The exit status is 1 if a property is violated."""

from __future__ import annotations

import argparse
import math
import re
import sys
import time
from pathlib import Path

from lab.reloads import properties
from lab.reloads.cases import CASES
from lab.reloads.families import MEMBERS, family
from lab.reloads.host_state import IPVS
from lab.reloads.keywords import keyword_trials, restart_trials

MAX_SHOWN = 40


def arguments() -> argparse.Namespace:
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--way", choices=("reload", "rollback", "rollout", "upgrade"), default="reload")
    common.add_argument("--ipvs", action="store_true", help="use IPVS, and the keywords that need it")
    common.add_argument("--hosts", type=int, default=6, help="how many run at once")
    common.add_argument("--keep", type=Path, help="directory for the files, logs and facts of failed trials")
    parser = argparse.ArgumentParser(prog="python -m lab.reloads", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    keywords = commands.add_parser("keywords", parents=[common], help="add, change and remove keywords")
    keywords.add_argument("pattern", nargs="?", default="", help="for the scene or the path of a keyword")
    keywords.add_argument("--alone", action="store_true", help="give each case a daemon of its own")
    commands.add_parser("restarts", parents=[common], help="change the keywords that need a restart")
    pairs = commands.add_parser("pairs", parents=[common], help="reload between random configurations")
    pairs.add_argument("count", type=int, help="at least so many pairs")
    pairs.add_argument("--seed", type=int, default=0, help="of the first family")
    pairs.add_argument("--members", type=int, choices=(2, 4, 6, 8), default=MEMBERS, help="of a family")
    return parser.parse_args()


def trials_of(given: argparse.Namespace) -> list[properties.Trial]:
    if given.command == "restarts":
        return restart_trials()
    if given.command == "pairs":
        families = math.ceil(given.count / given.members / (given.members - 1))
        return [family(given.seed + number, given.way, given.members) for number in range(families)]
    possible = (case for case in CASES if case.scene.startswith("ipvs") == given.ipvs)
    chosen = (
        case
        for case in possible
        if any(re.search(given.pattern, each) for each in (case.scene, case.keyword))
    )
    return keyword_trials(chosen, given.way, alone=given.alone)


def keep(trial: properties.Trial, directory: Path) -> None:
    directory = directory / re.sub(r"\W+", "_", trial.name)
    directory.mkdir(parents=True, exist_ok=True)
    for number, configuration in enumerate(trial.configurations):
        (directory / f"{number}.conf").write_text(configuration.text)
    for before, after, reading in trial.steps():
        name = f"{'start' if before is None else before}-{after}"
        facts = {**reading.facts, **(reading.after_stop or {})}
        (directory / f"{name}.log").write_text(reading.log)
        (directory / f"{name}.facts").write_text(
            "".join(f"{key} = {facts[key]!r}\n" for key in sorted(facts))
        )


def main() -> int:
    given, began = arguments(), time.monotonic()
    trials = trials_of(given)
    if given.ipvs or IPVS.exists():  # otherwise the daemon chooses, as it does for users
        for trial in trials:
            trial.options = ("--dataplane", "ipvs" if given.ipvs else "nftables")
    steps = failed = 0
    for trial, violations in properties.evaluate(trials, given.hosts):
        count = sum(before is not None for before, _, _ in trial.steps())
        steps, failed = steps + count, failed + bool(violations)
        print(f"{trial.name}: {count} steps, {len(violations)} violations", flush=True)
        for text in violations[:MAX_SHOWN]:
            print(f"    {text}", flush=True)
        if violations and given.keep:
            keep(trial, given.keep)
            (given.keep / re.sub(r"\W+", "_", trial.name) / "violations").write_text("\n".join(violations))
        trial.readings.clear()
    seconds = time.monotonic() - began
    print(f"{steps} steps by {given.way} in {seconds:.0f} s; {failed} of {len(trials)} trials failed")
    return int(bool(failed) or not steps)


if __name__ == "__main__":
    sys.exit(main())
