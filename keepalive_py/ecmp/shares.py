"""Compute how flows are distributed over next hops, and how many of them move. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from keepalive_py.ecmp import linux, tables
from keepalive_py.ecmp.flow import Flow, NextHop
from keepalive_py.ecmp.siphash import siphash
from keepalive_py.net import Address

Choice = Callable[[Flow], str]
SEED = bytes(16)
BUCKETS = 1024
METHODS = ("linux-l3", "linux-l4", "modulo", "resilient")


@dataclass(frozen=True, slots=True)
class Move:
    """The effect of a change of the next hops. All numbers are fractions of the flows, from 0 to 1.

    `shares` is the new distribution by next hop. `moved` have another next hop than before. `needlessly` have
    moved although their old next hop still exists.
    """

    shares: dict[str, float]
    moved: float
    needlessly: float


def flows(destination: Address, port: int, count: int) -> list[Flow]:
    """Return `count` flows of different clients. They are pseudo-random, and reproducible."""
    generated = []
    for number in range(count):
        value = siphash(number.to_bytes(8, "little"), SEED)
        if destination.version == 4:
            source = ip_address(100 << 24 | value & 0xFFFFFF)  # in 100.0.0.0/8
        else:
            source = ip_address(0xFD << 120 | value)  # in fd00::/8
        source_port = 1024 + (value >> 32) % 64512
        generated.append(Flow(source, destination, source_port=source_port, destination_port=port))
    return generated


def chooser(method: str, hops: Sequence[NextHop], before: Sequence[NextHop] = (), *, seed: int = 0) -> Choice:
    """Return the function by which a router selects the name of a flow's next hop.

    `method` is one of METHODS. `before` are the former next hops. They matter only for a resilient table,
    which keeps as many of their buckets as it can.
    """
    if method.startswith("linux"):
        policy = linux.LAYER3 if method == "linux-l3" else linux.LAYER4
        return lambda flow: linux.choose(linux.flow_hash(flow, seed, policy), hops).name
    names = [hop.name for hop in hops]
    if method == "modulo":
        return lambda flow: tables.modulo(names, _any_hash(flow))
    table = tables.resilient([hop.name for hop in before] or names, BUCKETS)
    if before:
        table = tables.changed(table, names)
    return lambda flow: table[_any_hash(flow) % BUCKETS]


def _any_hash(flow: Flow) -> int:
    """Stand in for a switch's unpublished hash. Any uniform hash gives the same shares."""
    return linux.flow_hash(flow, seed=1)


def shares(choice: Choice, among: Sequence[Flow]) -> dict[str, float]:
    counted = Counter(choice(flow) for flow in among)
    return {name: count / len(among) for name, count in sorted(counted.items())}


def move(
    method: str,
    before: Sequence[NextHop],
    after: Sequence[NextHop],
    among: Sequence[Flow],
    *,
    seed: int = 0,
) -> Move:
    """Return the effect of a change from the next hops `before` to `after`."""
    old = chooser(method, before, seed=seed)
    new = chooser(method, after, before, seed=seed)
    remaining_hops = {hop.name for hop in after}
    pairs = [(old(flow), new(flow)) for flow in among]
    moved = sum(was != now for was, now in pairs)
    needlessly = sum(was != now and was in remaining_hops for was, now in pairs)
    return Move(shares(new, among), moved / len(among), needlessly / len(among))
