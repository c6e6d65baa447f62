"""`keepalive-ctl announcer feed`: announce the addresses of interfaces through ExaBGP or GoBGP, which do not
read interfaces themselves."""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Callable
from functools import partial
from ipaddress import ip_address, ip_network

from keepalive_py.announcer.routing import feed_class
from keepalive_py.announcer.routing.feed import RouteFeed, RouteSource, run_feed
from keepalive_py.cli.commands import Command, examples
from keepalive_py.config.blocks.bgp_announcer import Network
from keepalive_py.config.blocks.bgp_attributes import (
    MAX_NUMBER,
    ORIGINS,
    RouteAttributes,
    parse_community,
    parse_large_community,
)
from keepalive_py.config.routing_daemons import ROUTING_DAEMONS
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.links import Listener
from keepalive_py.net import Address

POLL_INTERVAL = 2.0  # seconds without a notification of the kernel


def network(text: str) -> Network:
    try:
        return ip_network(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"`{text}` is not a prefix") from None


def number(text: str) -> int:
    if not text.isdecimal() or int(text) > MAX_NUMBER:
        raise ValueError(f"a number up to {MAX_NUMBER}")
    return int(text)


# The options for BGP attributes. Each has the form of its value, for the help, and the parser of the value.
ATTRIBUTES: dict[str, tuple[str, Callable[[str], RouteAttributes]]] = {
    "community": ("AS:N", lambda text: RouteAttributes(communities=(parse_community(text),))),
    "large-community": (
        "AS:N:N",
        lambda text: RouteAttributes(large_communities=(parse_large_community(text),)),
    ),
    "local-preference": ("N", lambda text: RouteAttributes(local_preference=number(text))),
    "med": ("N", lambda text: RouteAttributes(med=number(text))),
}


def attribute(parse: Callable[[str], RouteAttributes], text: str) -> tuple[Address | None, RouteAttributes]:
    """Parse VALUE[@ADDRESS]. Without an address, the attribute applies to all routes."""
    value, at, address = text.partition("@")
    try:
        return (ip_address(address) if at else None), parse(value)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"`{text}` is invalid: {error}") from None


def arguments(parser: argparse.ArgumentParser) -> None:
    # `feed_class` is None for a routing daemon that reads the interfaces itself.
    parser.add_argument("daemon", choices=list(filter(feed_class, ROUTING_DAEMONS)), help="routing daemon")
    parser.add_argument(
        "--prefix",
        action="append",
        required=True,
        type=network,
        metavar="PREFIX",
        help="announce addresses of this prefix, as in bgp_announcer",
    )
    parser.add_argument(
        "--local-route",
        action="append",
        default=[],
        type=network,
        metavar="PREFIX",
        help="announce this prefix of local addresses while the node takes the servers' answers",
    )
    parser.add_argument(
        "--interface",
        default="kavip",
        metavar="NAME",
        help="announce the addresses of this interface (default kavip)",
    )
    parser.add_argument(
        "--drain-interface",
        default="kadrain",
        metavar="NAME",
        help="announce the addresses of this interface with GRACEFUL_SHUTDOWN (default kadrain)",
    )
    parser.add_argument(
        "--prepend",
        action="append",
        default=[],
        type=int,
        metavar="ASN",
        help="prepend ASN to the AS path of drained addresses",
    )
    parser.add_argument(
        "--prepend-to",
        action="append",
        default=[],
        type=ip_address,
        metavar="ADDRESS",
        help="with ExaBGP: prepend only for this peer",
    )
    for name, (form, parse) in ATTRIBUTES.items():
        parser.add_argument(
            f"--{name}",
            action="append",
            default=[],
            dest="attributes",
            type=partial(attribute, parse),
            metavar=f"{form}[@ADDRESS]",
            help="set this attribute for one address, or for all",
        )
    parser.add_argument("--origin", choices=ORIGINS, help="set this ORIGIN for all routes")
    parser.add_argument("--api", default="", metavar="HOST:PORT", help="API address of gobgpd")
    examples(parser, "keepalive-ctl announcer feed gobgp --prefix 192.0.2.0/24")


def run(args: argparse.Namespace) -> int:
    if args.prepend_to and args.daemon != "exabgp":
        raise KeepaliveError(f"--prepend-to works only with exabgp: give {args.daemon} an export policy")
    # The attributes by address. Those under None apply to all routes.
    attributes: dict[Address | None, RouteAttributes] = {}
    for address, value in args.attributes:
        attributes[address] = attributes.get(address, RouteAttributes()).merged(value)
    prefixes = tuple(args.prefix)
    local = tuple(args.local_route)
    source = RouteSource(
        args.interface,
        args.drain_interface,
        prefixes,
        tuple(args.prepend),
        attributes,
        local,
        args.origin,
        tuple(args.prepend_to),
    )
    feed = feed_class(args.daemon)
    assert feed is not None, "the choices of the parser have a feed"
    asyncio.run(run_until_closed(feed(source, args.api)))
    return 0


async def run_until_closed(feed: RouteFeed) -> None:
    """Run the feed, and wake it at each change of the kernel's interfaces.

    A feed that runs as a child of the routing daemon (`is_child`) gets that daemon's replies on standard
    input, and ends when the daemon closes it. Any other feed runs until the process is stopped.
    """
    changed = asyncio.Event()
    closed = asyncio.Event()
    listener = Listener()

    def on_kernel_change() -> None:
        listener.drain()
        changed.set()

    def on_input() -> None:
        data = os.read(0, 1 << 16)
        if not data:
            closed.set()
        elif feed.on_input(data):  # true if the feed now has more to send
            changed.set()

    loop = asyncio.get_running_loop()
    loop.add_reader(listener, on_kernel_change)
    if feed.is_child:
        loop.add_reader(0, on_input)
    tasks = [loop.create_task(run_feed(feed, changed, POLL_INTERVAL)), loop.create_task(closed.wait())]
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        task.cancel()
    # Raise the feed's exception, if it has failed.
    for task in done:
        task.result()


COMMAND = Command(
    "announcer feed", "announce the addresses of interfaces through ExaBGP or GoBGP", arguments, run
)
