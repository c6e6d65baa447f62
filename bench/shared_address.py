"""What one port loses when the servers of another port of its address fail and return.

    python bench/shared_address.py

It needs root and BIRD. Three nodes with FULLNAT and without session replication announce the address to one
switch, and notice each change one after the other. The figures are medians.
"""

from __future__ import annotations

import argparse
from statistics import median_low

from isolated import isolate
from lab.announcements.neighbour import OPEN_CONNECTIONS, Losses, neighbour_losses
from lab.announcements.site import Setup, Site

RULES = {"different names": "names", "`rule any`": "any", "no rule: the last resort": "", "`rule all`": "all"}


def measure(rule: str, *, are_busy: bool) -> Losses:
    with Site(Setup("bird-rendered", rule=rule, nodes=3)) as site:
        site.start()
        return neighbour_losses(site, are_busy=are_busy)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    runs = range(parser.parse_args().runs)
    isolate()
    print("| | new connections that fail | busy connections that break | idle connections that break |")
    print("|---|--:|--:|--:|")
    for title, rule in RULES.items():
        busy = [measure(rule, are_busy=True) for _ in runs]
        idle = [measure(rule, are_busy=False) for _ in runs]
        cells = [f"{median_low(each.new for each in idle)} of {idle[0].attempts}"]
        for results in (busy, idle):
            cells.append(f"{median_low(each.open for each in results)} of {OPEN_CONNECTIONS}")
        print(f"| {title} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
