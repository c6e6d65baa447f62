import argparse
import contextlib
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from releases.installation import Installation

from lab import jobs
from lab.jobs.history import play
from lab.jobs.site import KINDS, Site


def play_on_one_site(directory, kind, seeds, programs):
    results = []
    directory.mkdir()
    with contextlib.closing(Site(directory, kind, (programs, programs))) as site:
        for seed in seeds:
            results.append(play(site, seed))
            if violation := results[-1][1]:
                print(violation, flush=True)
    return results


def main():
    parser = argparse.ArgumentParser(description=jobs.__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("count", type=int, help="the number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--sites", type=int, default=1, help="how many sites of each kind run at once")
    parser.add_argument("--release", help="test this commit instead of the checkout")
    given = parser.parse_args()
    seeds = range(given.first, given.first + given.count)
    site_count = len(KINDS) * given.sites
    with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor(site_count) as threads:
        programs = Installation(Path(name, "venv"), given.release).bin if given.release else None
        runs = [
            threads.submit(play_on_one_site, Path(name, str(index)), KINDS[index % len(KINDS)], own, programs)
            for index in range(site_count)
            if (own := [seed for seed in seeds if seed % site_count == index])
        ]
        results = [result for run in runs for result in run.result()]
    totals = sum((counts for counts, _ in results), Counter())
    print(", ".join(f"{count} {name}" for name, count in sorted(totals.items())))
    wrong = sum(bool(violation) for _, violation in results)
    print(f"{wrong} of {given.count} histories have a violation")
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
