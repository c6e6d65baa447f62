"""Plays seeded histories without `redispatch` and with it, each also with the servers in reverse order."""

import argparse
import functools
import sys
from concurrent.futures import ThreadPoolExecutor

from lab.pool_histories import real, simulated
from lab.pool_histories.history import generate, with_slow_servers_and_stops


def compare(play, history):
    """Return the failed connections without the keyword and with it, each for both orders. An order is its
    own control: round robin can keep step with the clients, so that one server gets only half-open ones."""
    orders = history, history._replace(order=history.order[::-1])
    with ThreadPoolExecutor(1 if play is simulated.play else 4) as threads:
        failed = list(threads.map(play, orders * 2, ("", "", "redispatch", "redispatch")))
    return failed[:2], failed[2:]


def is_worse(off, on):
    return any(with_it > without for without, with_it in zip(off, on, strict=True))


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
        if chosen.dataplane and seed % 2:
            history = with_slow_servers_and_stops(history)
        off, on = compare(play, history)
        rows.append((len(history.arrivals()), *off, *on, worse := is_worse(off, on)))
        if chosen.dataplane or worse:
            print(f"seed {seed}: off {off}, on {on}", f"WORSE: {history}" * worse, flush=True)
    begun, *failed, worse = map(sum, zip(*rows, strict=True))
    print(f"Of {begun} connections {failed[:2]} fail without, and {failed[2:]} with; {worse} are worse.")
    return bool(worse)


if __name__ == "__main__":
    sys.exit(main())
