"""`keepalive-ctl vrrp`: the virtual routers of this node, and why they have their state."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from keepalive_py.cli.commands import Command, json_argument, print_json, repeat, watch_argument
from keepalive_py.cli.control_options import asking, control_argument
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.cli.terminal import Cell, Colorizer, table
from keepalive_py.client.blocking import Client
from keepalive_py.client.formats import format_duration

Row = Mapping[str, Any]

HEADS = ("Instance", "State", "Priority", "Interface", "VRID", "Master", "Next timer", "Since", "Reason")
COLORS = {"MASTER": "green", "BACKUP": "blue", "FAULT": "red"}


def arguments(parser: argparse.ArgumentParser) -> None:
    control_argument(parser)
    json_argument(parser)
    watch_argument(parser)


def run(client: Client, args: argparse.Namespace) -> int:
    def show() -> None:
        reply = client.get("/v1/vrrp")
        if args.json:
            print_json(reply)
        elif not reply["instances"]:
            print("no VRRP instances")
        else:
            print("\n".join(table(HEADS, [cells(row) for row in reply["instances"]], Colorizer())))
            for line in problems(reply):
                print(line)

    return repeat(show, args.watch)


def cells(row: Row) -> Sequence[Cell]:
    timer = row.get("next_timer_seconds")
    priority = row.get("effective_priority", "-")
    master = row.get("master") or "-"
    if row["state"] == "MASTER":
        master = "this node"
    elif row.get("master"):
        master = f"{master} ({row['master_priority']})"
    return (
        row["instance"],
        (COLORS.get(row["state"], "yellow"), row["state"]),
        str(priority),
        row.get("interface") or "-",
        str(row.get("virtual_router_id", "-")),
        master,
        "-" if timer is None else f"{timer:.1f} s",
        format_duration(row.get("age_seconds", 0.0)),
        row["reason"],
    )


def problems(reply: Mapping[str, Any]) -> Iterator[str]:
    """Yield what needs attention: faults, failed trackers, and adverts of another node that do not count."""
    yield from (f"Warning: {text}" for text in reply.get("warnings", ()))
    if reply["drained"]:  # the description of the node's drain, or ""
        yield f"This node is {reply['drained']}"
    for row in reply["instances"]:
        for name, fault in (row.get("faults", {}) | row.get("failed_trackers", {})).items():
            # The fault "yield" is the node's drain, which was printed once above.
            if name != "yield":
                yield f"{row['instance']}: {fault}"
        refused = row.get("refused_advert")
        if refused:
            also = "Both nodes may be masters. " if row["state"] == "MASTER" else ""
            yield (
                f"{row['instance']}: adverts of {refused['address']} are refused. {also}"
                f"Reason: {refused['reason']}"
            )


COMMAND = Command("vrrp", SUMMARIES["vrrp"], arguments, asking(run))
