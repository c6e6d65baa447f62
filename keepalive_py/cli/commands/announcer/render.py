"""`keepalive-ctl render`: create the configuration of a routing daemon from the `bgp_announcer` block."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from ipaddress import ip_network

from keepalive_py.announcer.announcement import expected_local_routes, groups_within, local_routes_of
from keepalive_py.announcer.component import block_of
from keepalive_py.announcer.render import (
    Switch,
    companions_of,
    families_of,
    internal_peers,
    is_direct,
    nodes_of,
    peers_of,
    render,
)
from keepalive_py.cli.commands import Command, examples
from keepalive_py.cli.commands.config.check import options_of, reading_arguments
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.cli.output import print_diagnostics, write_document
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.model import Config
from keepalive_py.config.routing_daemons import ROUTING_DAEMONS
from keepalive_py.daemon.options import DEFAULT_CONFIG
from keepalive_py.daemon.reload.loading import read
from keepalive_py.dataplane.fullnat.local_addresses import configured_addresses
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import parse_address

NO_SERVICES = (
    "note: there is no virtual server yet; render again if one gets an address outside the prefixes, "
    "or if a local_address_group stays unused"
)
NO_MATE = (
    "note: with session replication, each switch must also learn the nodes' local routes from the other "
    "one, or a failed uplink costs connections; add --mate"
)
NOT_DIRECT = (
    "note: this switch is in the node's AS and uses single-hop BFD; a node with BIRD does so only if "
    "an uplink has `neighbour {address}`, so add that line and render the node's file again"
)
GROUP_LEFT_OUT = (
    "note: no service uses the local_address_group {names}, so this file has no route for it; before this "
    "node gets such a service, render with -f from a copy of the configuration that has the service"
)
SEVERAL_GROUPS = (
    "note: no service has local addresses of IPv{version} yet, so this file has routes for all of the groups "
    "{names}; if this node will not use all, render with -f from a copy of the configuration that has its "
    "services"
)
VERSION_LEFT_OUT = (
    "note: this file lacks the sessions of IPv{version}, as with peer {name}; for those, give each node's "
    "address of IPv{version} with --node too"
)
NODE_LEFT_OUT = "note: --node gives fewer addresses of one IP version than of the other"
DERIVED_ID = (
    "note: the router id is made from the name of the peer, and a new id restarts all sessions of the "
    "switch; set --router-id if the nodes name this switch differently, or to keep its present id"
)
HOST_ROUTE = (
    "note: FRR cannot withdraw the local address {address} while it is on an interface; "
    "choose local addresses in whole pairs that begin with an even number"
)


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("daemon", choices=ROUTING_DAEMONS, help="routing daemon")
    parser.add_argument(
        "-f", "--file", default=DEFAULT_CONFIG, help=f"configuration file (default {DEFAULT_CONFIG})"
    )
    parser.add_argument(
        "--switch", action="append", default=[], metavar="PEER",
        help="create the configuration of the switch of this peer, also for the other IP version if the "
        "uplink has a peer of that; without uplinks, name both peers",
    )  # fmt: skip
    parser.add_argument(
        "--node",
        action="append",
        default=[],
        type=parse_address,
        metavar="ADDRESS",
        help="with --switch: add another node of the switch",
    )
    parser.add_argument(
        "--mate", action="append", default=[], type=parse_address, metavar="ADDRESS",
        help="with --switch: add a neighbouring switch, used when no node is left",
    )  # fmt: skip
    parser.add_argument(
        "--upstream", action="append", default=[], type=parse_address, metavar="ADDRESS",
        help="with --switch: add a router in another AS, which learns the VIPs and sends a default route",
    )  # fmt: skip
    parser.add_argument(
        "--servers", action="append", default=[], type=ip_network, metavar="NETWORK",
        help="with --switch: let the real servers in this network learn the local_range by BGP",
    )  # fmt: skip
    parser.add_argument(
        "--router-id",
        type=parse_address,
        metavar="ADDRESS",
        help="with --switch: set its router id, which otherwise comes from the name of PEER",
    )
    parser.add_argument(
        "--template", dest="routing_template", metavar="FILE", help="use this Jinja2 template"
    )
    reading_arguments(parser)
    examples(
        parser,
        "keepalive-ctl render bird >/etc/bird/new.conf && mv /etc/bird/{new,bird}.conf",
        "keepalive-ctl render frr --switch tor1 --node 10.0.1.6 --mate 10.0.9.1",
    )


def has_two_switches(block: BgpAnnouncer) -> bool:
    """Tell whether the BGP peers belong to more than one switch.

    One switch can be two peers, for IPv4 and IPv6. So there are several only if an IP version occurs twice.
    """
    versions = [peer.address.version for peer in block.peers]
    return len(versions) > len(set(versions))


def run(args: argparse.Namespace) -> int:
    loaded = read(options_of(args, args.file))
    # "own-keyword" only notes that keepalived does not know a keyword, such as `bgp_announcer` itself.
    print_diagnostics(
        [diagnostic for diagnostic in loaded.diagnostics if diagnostic.code != "own-keyword"], sys.stderr
    )
    if loaded.config is None:
        return loaded.exit_status or 1
    block = block_of(loaded.config)
    if block is None:
        raise KeepaliveError(f"{args.file} has no bgp_announcer block")
    switch = None
    if args.switch:
        switch = Switch(
            peer=args.switch[0],
            others=tuple(args.node),
            mates=tuple(args.mate),
            router_id=args.router_id,
            routers=tuple(args.upstream),
            server_networks=tuple(args.servers),
            further_peers=tuple(args.switch[1:]),
        )
    write_document(render(loaded.config, block, args.daemon, switch, args.routing_template))
    for note in notes(loaded.config, block, switch, args):
        print(note, file=sys.stderr)
    return 0


def notes(
    config: Config, block: BgpAnnouncer, switch: Switch | None, args: argparse.Namespace
) -> Iterator[str]:
    """Yield a note for each case in which the rendered file is not enough."""
    if config.local_address_groups and not config.virtual_servers:
        yield NO_SERVICES
    # The routes to FULLNAT's local addresses: `own` cover those of this node, and `ranges` those of all
    # nodes.
    local_routes = expected_local_routes(config)
    if switch is not None and not switch.mates and local_routes.ranges and has_two_switches(block):
        yield NO_MATE
    yield from group_notes(config) if switch is None else switch_notes(config, block, switch)
    if switch is None and args.daemon == "frr":
        for address in configured_addresses(config):  # the local addresses that are put on an interface
            is_host_route = ip_network(address) in local_routes.own  # announced alone, as /32 or /128
            if is_host_route:
                yield HOST_ROUTE.format(address=address)


def group_notes(config: Config) -> Iterator[str]:
    """Yield a note for the unused local address groups that the file lacks, or that may be other nodes'."""
    used = local_routes_of(config, vips={})
    for version in (4, 6):
        groups = groups_within(config, [prefix for prefix in used.ranges if prefix.version == version])
        own = [prefix for prefix in used.own if prefix.version == version]
        unused = sorted(
            name
            for name, addresses in groups.items()
            if not all(any(address in prefix for prefix in own) for address in addresses)
        )
        if own and unused:
            yield GROUP_LEFT_OUT.format(names=" or ".join(unused))
        elif len(unused) > 1:
            yield SEVERAL_GROUPS.format(version=version, names=", ".join(unused))


def switch_notes(config: Config, block: BgpAnnouncer, switch: Switch) -> Iterator[str]:
    families = families_of(config, block)
    peers = peers_of(block, families, switch)
    for peer in peers.values():
        if peer in internal_peers(block) and peer.bfd and not is_direct(block, peer):
            yield NOT_DIRECT.format(address=peer.address)
        for companion in companions_of(block, families, peer):
            if companion.address.version not in peers:
                yield VERSION_LEFT_OUT.format(version=companion.address.version, name=companion.name)
    if len({len(nodes_of(peer, switch)) for peer in peers.values()}) > 1:
        yield NODE_LEFT_OUT
    if switch.router_id is None:
        yield DERIVED_ID


COMMAND = Command("render", SUMMARIES["render"], arguments, run)
