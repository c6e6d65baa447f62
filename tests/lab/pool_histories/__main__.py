"""Plays seeded histories without `redispatch`, with it, and with it and the servers in reverse order."""

import argparse
import functools
import sys
from concurrent.futures import ThreadPoolExecutor

from lab.pool_histories import real, simulated
from lab.pool_histories.history import generate


def compare(play, history):
    """Return the failed connections of the three runs."""
    reverse = history._replace(order=history.order[::-1])
    with ThreadPoolExecutor(1 if play is simulated.play else 3) as threads:
        return list(threads.map(play, (history, history, reverse), ("", "redispatch", "redispatch")))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--dataplane", choices=["nftables", "ipvs"], help="send real packets; it needs root")
    parser.add_argument("--rate", type=int, default=100, help="the most connections a second")
    chosen = parser.parse_args()
    play = functools.partial(real.play, dataplane=chosen.dataplane) if chosen.dataplane else simulated.play
    rows = []
    for seed in range(chosen.first, chosen.first + chosen.count):
        history = generate(seed, chosen.rate)
        off, *on = compare(play, history)
        rows.append((len(history.arrivals()), off, *on, max(on) > off))
        if chosen.dataplane or max(on) > off:
            print(f"seed {seed}: off {off}, on {on}", f"WORSE: {history}" * (max(on) > off), flush=True)
    begun, off, on, reverse, worse = map(sum, zip(*rows, strict=True))
    print(
        f"Of {begun} connections {off} fail without, {on} with, and {reverse} in reverse; {worse} are worse."
    )
    return bool(worse)


if __name__ == "__main__":
    sys.exit(main())
