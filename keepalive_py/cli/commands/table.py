"""`keepalive-ctl table`: the IPVS table of the kernel, or the table of DPVS. No daemon is needed."""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Iterator

from keepalive_py.cli.commands import Command, examples, json_argument, namespace_argument, print_json
from keepalive_py.cli.dpvs_note import note_dpvs
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.config.blocks.dpvs import SCHEMES, DpvsAgent
from keepalive_py.config.model import SchedulerFlag
from keepalive_py.dataplane import choose, in_use
from keepalive_py.dataplane.interface import Counters, ServiceCounters
from keepalive_py.net import DPVS
from keepalive_py.plan.table import Destination, ServiceEntry, ServiceKey, Table

AllCounters = dict[ServiceKey, ServiceCounters]
NO_COUNTERS = Counters()


def arguments(parser: argparse.ArgumentParser) -> None:
    json_argument(parser)
    namespace_argument(parser)
    parser.add_argument(
        "--agent",
        type=agent_address,
        metavar="URL",
        help="show the table of DPVS, from the dpvs-agent at URL",
    )
    parser.add_argument("--device", default="", help="with --agent: name a device of DPVS (default dpdk0)")
    examples(parser, "keepalive-ctl table --agent http://127.0.0.1:53225")


def agent_address(text: str) -> str:
    if not text.startswith(SCHEMES) or text in SCHEMES:
        raise argparse.ArgumentTypeError(f"{text!r} is neither http://HOST:PORT nor unix:PATH")
    return text.rstrip("/")


def run(args: argparse.Namespace) -> int:
    agent = DpvsAgent(agent=args.agent, device=args.device) if args.agent else None
    if agent is None:
        note_dpvs("`keepalive-ctl table --agent URL`")  # suggests this command if DPVS runs on this host
    table, counters = asyncio.run(read(args.namespace, agent))
    if args.json:
        print_json([entry_as_json(entry, counters) for entry in in_order(table)])
    else:
        for line in lines(table, counters):
            print(line)
    return 0


async def read(namespace: str | None, agent: DpvsAgent | None = None) -> tuple[Table, AllCounters]:
    dataplane = await choose(
        DPVS if agent else in_use(namespace),
        namespace=namespace,
        agent=agent,
        warn=lambda text: print(text, file=sys.stderr),
    )
    try:
        return await dataplane.read(), await dataplane.counters()
    finally:
        await dataplane.close()


def in_order(table: Table) -> list[ServiceEntry]:
    return [table[key] for key in sorted(table, key=str)]


def lines(table: Table, counters: AllCounters) -> Iterator[str]:
    yield f"{'Service':<48} {'Scheduler':<10} Flags"
    yield f"  -> {'Real server':<43} {'Forward':<8} {'Weight':>6} {'Active':>8} {'Inactive':>8}"
    for entry in in_order(table):
        yield f"{entry.service.key!s:<48} {entry.service.scheduler:<10} {flags(entry)}".rstrip()
        service_counters = counters.get(entry.service.key)
        for destination in entry.destinations.values():
            yield destination_line(
                destination,
                counters_of(service_counters, destination),
                counts_open_connections(service_counters),
            )
        for address in entry.local_addresses:
            yield f"  local address {address}"


def flags(entry: ServiceEntry) -> str:
    service = entry.service
    shown = service.flags & ~SchedulerFlag.PERSISTENT  # shown with its timeout below
    words = [str(flag.name).lower() for flag in SchedulerFlag if flag & shown]
    if service.persistence_timeout:
        words.append(f"persistent {service.persistence_timeout}")
    if service.persistence_engine:
        words.append(f"pe {service.persistence_engine}")
    if service.options.syn_proxy:
        words.append("synproxy")
    return " ".join(words)


def method(destination: Destination) -> str:
    return "LOCAL" if destination.local else destination.forwarding.value


def destination_line(destination: Destination, counters: Counters, counts_open: bool = True) -> str:
    """Format a real server. `counts_open` is false if the dataplane does not count open connections."""
    active, inactive = (
        (counters.active_connections, counters.inactive_connections) if counts_open else ("-", "-")
    )
    return (
        f"  -> {destination.endpoint!s:<43} {method(destination):<8} {destination.weight:>6}"
        f" {active:>8} {inactive:>8}"
    )


def counts_open_connections(service_counters: ServiceCounters | None) -> bool:
    """Return whether the dataplane reports open connections."""
    return service_counters is None or service_counters.knows_open_connections


def counters_of(service_counters: ServiceCounters | None, destination: Destination) -> Counters:
    return (
        NO_COUNTERS
        if service_counters is None
        else service_counters.destinations.get(destination.endpoint, NO_COUNTERS)
    )


def entry_as_json(entry: ServiceEntry, counters: AllCounters) -> dict[str, object]:
    service = entry.service
    service_counters = counters.get(entry.service.key)
    # If the dataplane does not count open connections, report these counters as null, not as 0.
    kinds = () if counts_open_connections(service_counters) else ("active", "inactive", "persistent")
    unknown = {f"{kind}_connections": None for kind in kinds}
    return {
        "service": str(service.key),
        "scheduler": service.scheduler,
        "flags": flags(entry).split(),
        "persistence_timeout": service.persistence_timeout,
        "counters": counters_as_json(NO_COUNTERS if service_counters is None else service_counters.service),
        "local_addresses": [str(address) for address in entry.local_addresses],
        "destinations": [
            {
                "endpoint": str(destination.endpoint),
                "forwarding": method(destination),
                "weight": destination.weight,
                "upper_threshold": destination.u_threshold,
                "lower_threshold": destination.l_threshold,
                "counters": counters_as_json(counters_of(service_counters, destination)) | unknown,
            }
            for destination in entry.destinations.values()
        ],
    }


def counters_as_json(counters: Counters) -> dict[str, int]:
    return {name: getattr(counters, name) for name in Counters.__slots__}


COMMAND = Command("table", SUMMARIES["table"], arguments, run)
