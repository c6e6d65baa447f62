"""`keepalive-ctl ecmp`: the node that an ECMP router chooses for a flow, and the flows that move when a node
leaves or joins."""

from __future__ import annotations

import argparse
from pathlib import Path

from keepalive_py.cli.commands import Command, examples
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.ecmp.flow import Flow, NextHop
from keepalive_py.ecmp.shares import METHODS, chooser, flows, move, shares
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import Protocol, parse_address, parse_endpoint

SEED_FILE = Path("/proc/sys/net/ipv4/fib_multipath_hash_seed")
EXAMPLE = "192.0.2.10"
MAX_FLOWS = 1_000_000


def hop(text: str) -> NextHop:
    """Parse `NAME` or `NAME*WEIGHT`."""
    name, _, weight = text.partition("*")
    if not name or (weight and not (weight.isdigit() and 1 <= int(weight) <= 256)):
        raise argparse.ArgumentTypeError(f"`{text}` is not NAME or NAME*WEIGHT, with a weight of 1 to 256")
    return NextHop(name, int(weight or 1))


def flow(text: str) -> Flow:
    """Parse `SOURCE:PORT,DESTINATION:PORT[,PROTOCOL]`, with IPv6 addresses in brackets."""
    try:
        source, destination, *protocol = text.split(",")
        client = parse_endpoint(source)
        server = parse_endpoint(destination)
        if client.family is not server.family:
            raise ValueError
        kind = Protocol[protocol[0].upper()] if protocol else Protocol.TCP
    except (ValueError, KeyError):
        raise argparse.ArgumentTypeError(f"`{text}` is not SOURCE:PORT,DESTINATION:PORT[,tcp|udp]") from None
    return Flow(client.address, server.address, kind, client.port, server.port)


def count(text: str) -> int:
    if not text.isdigit() or not 1 <= int(text) <= MAX_FLOWS:
        raise argparse.ArgumentTypeError(f"`{text}` is not a number from 1 to {MAX_FLOWS}")
    return int(text)


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "hops", nargs="+", type=hop, metavar="NODE[*WEIGHT]", help="next hops, in the order of the route"
    )
    parser.add_argument(
        "--method", choices=METHODS, default="linux-l4", help="hash of the router (default linux-l4)"
    )
    parser.add_argument(
        "--seed", type=int, metavar="N", help="value of net.ipv4.fib_multipath_hash_seed on a Linux router"
    )
    parser.add_argument(
        "--flow",
        action="append",
        default=[],
        type=flow,
        metavar="FLOW",
        help="show the node of this flow: SRC:PORT,DST:PORT[,tcp|udp]",
    )
    parser.add_argument(
        "--leave", action="append", default=[], metavar="NODE", help="show the effect if this node leaves"
    )
    parser.add_argument(
        "--join",
        action="append",
        default=[],
        type=hop,
        metavar="NODE",
        help="show the effect if this node joins",
    )
    parser.add_argument(
        "--flows", type=count, default=20000, metavar="N", help="number of flows to simulate (default 20000)"
    )
    examples(parser, "keepalive-ctl ecmp --method resilient a b c d --leave b")


def run(args: argparse.Namespace) -> int:
    names = [hop.name for hop in args.hops]
    unknown = [name for name in args.leave if name not in names]
    if unknown:
        raise KeepaliveError(f"--leave {unknown[0]}: it is not one of the nodes")
    after = [hop for hop in args.hops if hop.name not in args.leave] + args.join
    if not after:
        raise KeepaliveError("no node would be left")
    if args.flow:
        explain(args, after)
    else:
        simulate(args, after)
    return 0


def explain(args: argparse.Namespace, after: list[NextHop]) -> None:
    """Print the node of each flow with the next hops `after`. The hash function is known for Linux only."""
    seed = args.seed if args.seed is not None else own_seed()
    if not args.method.startswith("linux"):
        raise KeepaliveError("the hash function of a switch is not public: omit --flow to see shares")
    if not seed:
        raise KeepaliveError(
            "the hash of the router has a random key: set net.ipv4.fib_multipath_hash_seed there"
            " (Linux 6.11), and pass it as --seed"
        )
    if any(flow.source.version == 6 for flow in args.flow):
        raise KeepaliveError("--flow supports IPv4 only: Linux has another hash function for IPv6")
    choice = chooser(args.method, after, args.hops, seed=seed)
    for flow in args.flow:
        print(f"{flow}: {choice(flow)}")


def own_seed() -> int:
    """Return this host's seed of the ECMP hash, in case it is the router. 0 means a random key, or none."""
    try:
        return int(SEED_FILE.read_text())
    except (OSError, ValueError):
        return 0


def simulate(args: argparse.Namespace, after: list[NextHop]) -> None:
    """Print each node's share of sample flows, and how many flows move if the next hops become `after`."""
    sample = flows(parse_address(EXAMPLE), 443, args.flows)
    seed = args.seed or 1  # the shares do not depend on it
    print_shares("now", shares(chooser(args.method, args.hops, seed=seed), sample))
    if args.leave or args.join:
        result = move(args.method, args.hops, after, sample, seed=seed)
        print_shares("after", result.shares)
        print(f"moved: {result.moved:.1%} of the flows, {result.needlessly:.1%} although their node remains")


def print_shares(title: str, shares_by_node: dict[str, float]) -> None:
    print(f"{title}: " + ", ".join(f"{name} {share:.1%}" for name, share in shares_by_node.items()))


COMMAND = Command("ecmp", SUMMARIES["ecmp"], arguments, run)
