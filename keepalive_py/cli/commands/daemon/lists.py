"""`keepalive-ctl services`, `servers` and `checks`: tables of what the daemon balances.

A `Row` is one service, server or check in the API's JSON reply. Its "counters" are None if they are unknown,
and a single count of open connections can be None too. A `Cell` is a text, or a pair of colour and text.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from keepalive_py.cli.commands import Command, examples, json_argument, print_json, repeat, watch_argument
from keepalive_py.cli.commands.daemon.describe import (
    server_state,
    service_address,
    service_state,
    state_age,
)
from keepalive_py.cli.control_options import asking, control_argument
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.cli.terminal import Cell, Colorizer, format_milliseconds, sparkline, table
from keepalive_py.client.blocking import Client
from keepalive_py.client.formats import format_duration
from keepalive_py.client.server_reasons import check_result, state_reason

Row = dict[str, Any]

SERVICE_HEADS = ("Service", "State", "Scheduler", "Forward", "Weight", "Quorum", "Active", "Connections")
SERVER_HEADS = ("Server", "Service", "State", "Weight", "Active", "Inactive", "Since", "Reason")
SOURCE_HEADS = (*SERVER_HEADS[:-1], "Source", SERVER_HEADS[-1])  # if any server comes from a pool
# The columns of --rates, each with its field among the counters.
RATES = {
    "Connections/s": "connection_rate",
    "Packets in/s": "packet_rate_in",
    "Packets out/s": "packet_rate_out",
    "Bytes in/s": "byte_rate_in",
    "Bytes out/s": "byte_rate_out",
}
CHECK_HEADS = ("Server", "Service", "Check", "State", "Last result", "Duration", "History", "Age")


class Columns(NamedTuple):
    heads: Sequence[str]
    cells: Callable[[Row], Sequence[Cell]]


def service_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "service",
        nargs="?",
        metavar="SERVICE",
        help="show only this virtual server: its name, ADDRESS, ADDRESS:PORT, a group, or as it is printed",
    )
    rates_argument(parser)
    common_arguments(parser)
    examples(parser, "keepalive-ctl services 192.0.2.10:443 --rates")


def rates_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rates", action="store_true", help="show connections, packets and bytes per second")


def server_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "server",
        nargs="?",
        metavar="SERVER",
        help="show only this real server: ADDRESS, ADDRESS:PORT, or a name as printed",
    )
    service_option(parser)
    parser.add_argument("--state", choices=("up", "down"), help="show only servers in this state")
    common_arguments(parser)


def check_list_arguments(parser: argparse.ArgumentParser) -> None:
    server_arguments(parser)
    examples(parser, "keepalive-ctl checks 10.0.0.5")


def server_list_arguments(parser: argparse.ArgumentParser) -> None:
    rates_argument(parser)
    server_arguments(parser)
    examples(
        parser,
        "keepalive-ctl servers --state down",
        "keepalive-ctl servers --service 192.0.2.10:443 --rates --watch",
    )


def service_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--service", metavar="SERVICE", help="select only servers of this virtual server")


def common_arguments(parser: argparse.ArgumentParser) -> None:
    control_argument(parser)
    json_argument(parser)
    watch_argument(parser)


def listing(
    resource: str, heads: Sequence[str], cells: Callable[[Row], Sequence[Cell]]
) -> Callable[[Client, argparse.Namespace], int]:
    """Return a command that prints the rows of /v1/`resource` as a table.

    `heads` are the column titles, and `cells` converts one row. `asking` supplies the command's `Client`.
    """

    def run(client: Client, args: argparse.Namespace) -> int:
        query = {name: getattr(args, name, None) for name in ("service", "server", "state")}

        def show() -> None:
            reply = client.get(f"/v1/{resource}", **query)
            if args.json:
                print_json(reply)
            elif rows := reply[resource]:
                if getattr(args, "rates", False):
                    columns = rate_columns(Columns(heads, cells))
                elif resource == "servers" and any(map(is_from_a_pool, rows)):
                    columns = Columns(SOURCE_HEADS, source_cells)
                else:
                    columns = Columns(heads, cells)
                lines = table(*with_names(columns.heads, columns.cells, rows), Colorizer())
                print("\n".join(lines))
            else:
                print(nothing_found(resource, query))

        return repeat(show, args.watch)  # only once without --watch

    return run


def rate_columns(usual: Columns) -> Columns:
    """Keep the columns up to Service, which identify a row, and replace the others by the rates."""
    name_count = usual.heads.index("Service") + 1

    def cells(row: Row) -> Sequence[Cell]:
        counters = row["counters"] or {}
        rates = [str(counters.get(key, "-")) for key in RATES.values()]
        return (*usual.cells(row)[:name_count], *rates)

    return Columns((*usual.heads[:name_count], *RATES), cells)


def with_names(
    heads: Sequence[str], cells: Callable[[Row], Sequence[Cell]], rows: Sequence[Row]
) -> tuple[Sequence[str], list[Sequence[Cell]]]:
    """Return the heads and the cells of a table.

    If any service has a name, add a column Name after Service.
    """
    lines = [cells(row) for row in rows]
    if not any(row.get("service_name") for row in rows):
        return heads, lines
    position = heads.index("Service") + 1
    for index, row in enumerate(rows):
        lines[index] = (*lines[index][:position], row["service_name"] or "-", *lines[index][position:])
    return (*heads[:position], "Name", *heads[position:]), lines


def nothing_found(resource: str, query: Mapping[str, str | None]) -> str:
    names = list(filter(None, (query["server"], query["service"])))
    selection = f" of {' and '.join(names)}" if names else ""
    state = f" in state {query['state']}" if query["state"] else ""
    return f"no {resource}{selection}{state}"


def service_cells(row: Row) -> Sequence[Cell]:
    counters = row["counters"] or {}
    active = [
        server["counters"]["active_connections"] for server in row["real_servers"] if server["counters"]
    ]
    return (
        service_address(row),
        service_state(row),
        row["scheduler"],
        row["forwarding"],
        str(row["alive_weight"]),
        str(row["quorum"]),
        str(sum(active)) if active and None not in active else "-",
        str(counters.get("connections", "-")),
    )


def server_cells(row: Row) -> Sequence[Cell]:
    counters = {name: value for name, value in (row["counters"] or {}).items() if value is not None}
    return (
        row["server"],
        row["service"],
        server_state(row),
        str(row["effective_weight"] if row["effective_weight"] is not None else "-"),
        str(counters.get("active_connections", "-")),
        str(counters.get("inactive_connections", "-")),
        format_duration(state_age(row)),
        state_reason(row),
    )


def is_from_a_pool(row: Row) -> bool:
    """Tell whether a server comes from a dynamic source, such as DNS, and not from the configuration file."""
    return bool(row.get("source", "file") != "file")


def source_cells(row: Row) -> Sequence[Cell]:
    *first_cells, reason = server_cells(row)
    return (*first_cells, row["source"], reason)


def check_cells(row: Row) -> Sequence[Cell]:
    history = row["history"]
    return (
        row["server"],
        row["service"],
        row["kind"],
        ("green", "up") if row["up"] else ("red", "down"),
        check_result(row["last"]),
        format_milliseconds(row["duration_seconds"]),
        sparkline(history),
        format_duration(history[-1]["age_seconds"]) if history else "-",
    )


COMMANDS = (
    Command(
        "services",
        SUMMARIES["services"],
        service_arguments,
        asking(listing("services", SERVICE_HEADS, service_cells)),
    ),
    Command(
        "servers",
        SUMMARIES["servers"],
        server_list_arguments,
        asking(listing("servers", SERVER_HEADS, server_cells)),
    ),
    Command(
        "checks",
        SUMMARIES["checks"],
        check_list_arguments,
        asking(listing("checks", CHECK_HEADS, check_cells)),
    ),
)
