"""`keepalive-ctl cluster status` and `may-stop`: all nodes of the cluster, as this node sees them."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from keepalive_py.cli.client import Client, asking, control_argument
from keepalive_py.cli.commands import Command, json_argument, print_json, repeat, watch_argument
from keepalive_py.cli.terminal import Cell, Colorizer, format_duration, table

Row = Mapping[str, Any]

HEADS = ("Node", "Version", "Generation", "Configuration", "Servers", "Down", "Addresses")
EXIT_NOT_FOLLOWED = 1
EXIT_MUST_STAY = 1


def arguments(parser: argparse.ArgumentParser) -> None:
    control_argument(parser)
    json_argument(parser)
    watch_argument(parser)


def run(client: Client, args: argparse.Namespace) -> int:
    """Return 1 if this node belongs to no cluster or cannot follow it."""
    reply: dict[str, Any] = {}

    def show() -> None:
        reply.clear()
        reply.update(client.get("/v1/cluster"))
        if args.json:
            print_json(reply)
        elif not reply:
            print("no cluster: there is no `cluster` block in the configuration")
        else:
            print("\n".join((*table(HEADS, map(cells, rows(reply)), Colorizer()), *remarks(reply))))

    repeat(show, args.watch)
    return EXIT_NOT_FOLLOWED if not reply or reply["error"] else 0


def rows(reply: Row) -> Iterator[Row]:
    for name, node in reply["nodes"].items():
        yield {**node, "name": f"{name} (this node)" if name == reply["node"] else name}


def cells(row: Row) -> Sequence[Cell]:
    down, generation = row.get("down_count", 0), row.get("generation")
    shared = row.get("version_running")  # the digest includes the settings of each node
    configuration = f"shared version {shared}" if shared else str(row.get("digest", "-"))
    return (
        row["name"],
        str(row.get("version", "-")),
        "-" if generation is None else str(generation),
        ("red", f"{configuration}, reload refused") if row.get("refused") else configuration,
        str(row.get("servers", "-")),
        ("red" if down else "", str(down)),
        ", ".join(row.get("addresses", ())) or "-",
    )


def remarks(reply: Row) -> Iterator[str]:
    """Yield what needs attention."""
    if reply["error"]:
        age = format_duration(time.time() - reply["followed_at"]) if reply["followed_at"] else ""
        yield f"etcd is not reachable: {reply['error']}; " + (
            f"the last known state is {age} old" if age else "no state is known"
        )
    outage = reply["maintenance"]
    if outage:
        since = format_duration(time.time() - outage["created_at"])
        reason = f": {outage['reason']}" if outage["reason"] else ""
        yield f"{outage['node']} is {outage['action']} by {outage['by']} since {since}{reason}"
    yield from version_remarks(reply)
    for server, nodes in reply["disagreements"].items():
        yield f"{server} is down only for {', '.join(nodes)}: check the network of these nodes"


def version_remarks(reply: Row) -> Iterator[str]:
    newest = reply.get("newest_version")
    if not newest:
        return
    state = "is complete" if newest["is_complete"] else "is being rolled out"
    state = f"failed on {newest['failure']}" if newest["failure"] else state
    running = {name: node.get("version_running") for name, node in reply["nodes"].items()}
    others = [
        f"{name} runs {f'version {number}' if number else 'none'}"
        for name, number in running.items()
        if number not in (None, newest["number"])
    ]
    yield "; ".join((f"version {newest['number']} of the shared file {state}", *others))


def may_stop(client: Client, _: argparse.Namespace) -> int:
    """Return 1 and print the reason if this node should not stop now."""
    obstacle = client.get("/v1/cluster").get("stop_obstacle")
    status = client.get("/v1/status") if obstacle is None else {}
    obstacle = status.get("stop_obstacle", obstacle)  # an older daemon lacks it
    if obstacle is None and (replication := status.get("session_replication")):
        obstacle = "" if replication["can_stop"] else "no other node has copies of all its connections"
    if obstacle:
        print(f"keepalive-ctl: this node should not stop now: {obstacle}", file=sys.stderr)
    return EXIT_MUST_STAY if obstacle else 0


COMMANDS = (
    Command(
        "cluster status", "list the nodes of the cluster and what they disagree about", arguments, asking(run)
    ),
    Command(
        "cluster may-stop",
        "exit with status 1 and the reason if this node should not stop now",
        control_argument,
        asking(may_stop),
    ),
)
