"""`keepalive-ctl drain`, `undrain`, `disable`, `enable`, `weight` and `overrides`.

An override is an operator's change that the daemon applies on top of the configuration. Its target is a real
server, a virtual address or the whole node. The commands use the API's resource /v1/overrides.

`asking` turns a function into a command, and passes it a `Client` of the daemon. The client omits parameters
that are None, so `flag or None` sends a flag only if it is set.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from keepalive_py.cli.client import Client, RequestRejected, asking, control_argument
from keepalive_py.cli.commands import Command, examples, json_argument, print_json, repeat, watch_argument
from keepalive_py.cli.commands.daemon.describe import (
    override_action,
    override_author,
    override_target,
    seconds_left,
)
from keepalive_py.cli.terminal import Cell, Colorizer, format_duration, pluralize, table
from keepalive_py.control.http.errors import NODE_OUT, TOO_FEW_NODES
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import parse_address

POLL_INTERVAL: Final = 0.5  # seconds
DEFAULT_LOCK_TIMEOUT: Final = 1800.0  # seconds
# The states in which a virtual address still has a route to this node.
ANNOUNCED_STATES: Final = ("announced", "last_resort", "draining")
NOT_VERIFIED: Final = "withdrawn on this node, not verified"
HEADS: Final = ("Target", "Override", "By", "Ends in", "Servers", "Active", "Inactive", "Reason")
UNITS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400}  # seconds

Row = dict[str, Any]
Run = Callable[[argparse.Namespace], int]


def duration(text: str) -> float:
    match = re.fullmatch(r"(\d+)([smhd]?)", text)
    if match is None:
        raise argparse.ArgumentTypeError(f"`{text}` is not a duration, such as 90s, 30m, 2h or 1d")
    return int(match[1]) * UNITS[match[2] or "s"]


def server_arguments(parser: argparse.ArgumentParser, nargs: str | None = None) -> None:
    parser.add_argument(
        "server", nargs=nargs, metavar="SERVER", help="real server: ADDRESS (every port) or ADDRESS:PORT"
    )
    parser.add_argument(
        "--service", metavar="SERVICE", help="change it only in this virtual server (default: in all)"
    )
    parser.add_argument(
        "--local", action="store_true", help="change it only on this node, not in the whole cluster"
    )
    control_argument(parser)
    json_argument(parser)


def target_arguments(parser: argparse.ArgumentParser) -> None:
    server_arguments(parser, "?")
    parser.add_argument("--vip", metavar="ADDRESS", help="select this announced virtual address")
    parser.add_argument("--node", action="store_true", help="select all announced addresses of this node")


def override_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--for",
        dest="seconds",
        type=duration,
        metavar="TIME",
        help="remove the override after TIME: 90s, 30m, 2h (default: keep it)",
    )
    parser.add_argument(
        "--reason", metavar="TEXT", help="show TEXT with the override, and keep overrides with other reasons"
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="accept that no server is left for new connections, that another node is out of service, or "
        "that DPVS treats open connections in another way",
    )


def drain_arguments(parser: argparse.ArgumentParser) -> None:
    target_arguments(parser)
    override_arguments(parser)
    parser.add_argument(
        "--wait",
        type=duration,
        default=0.0,
        metavar="TIME",
        help="wait up to TIME until a server's connections have ended, or addresses are withdrawn",
    )
    parser.add_argument(
        "--lock-timeout",
        type=duration,
        default=DEFAULT_LOCK_TIMEOUT,
        metavar="TIME",
        help="with --node: wait up to TIME while another node is out of service (default 30m, 0: no wait)",
    )
    examples(
        parser,
        "keepalive-ctl drain 10.0.0.5 --for 30m --reason 'new kernel' --wait 5m",
        "keepalive-ctl drain 10.0.0.5:443 --service 192.0.2.10:443",
        "keepalive-ctl drain --vip 192.0.2.10",
        "keepalive-ctl drain --node --wait 60s",
        "keepalive-ctl drain --node --lock-timeout 0",
    )


def disable_arguments(parser: argparse.ArgumentParser) -> None:
    server_arguments(parser)
    override_arguments(parser)
    examples(parser, "keepalive-ctl disable 10.0.0.5:443 --service 192.0.2.10:443 --for 1h")


def weight_arguments(parser: argparse.ArgumentParser) -> None:
    server_arguments(parser)
    parser.add_argument("weight", type=int, metavar="WEIGHT", help="weight while the server is in the pool")
    override_arguments(parser)
    examples(parser, "keepalive-ctl weight 10.0.0.5 10 --for 1h --reason 'warm caches first'")


def reason_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--reason", metavar="TEXT", help="end only the override that has this reason")


def undrain_arguments(parser: argparse.ArgumentParser) -> None:
    target_arguments(parser)
    reason_argument(parser)


def enable_arguments(parser: argparse.ArgumentParser) -> None:
    server_arguments(parser)
    reason_argument(parser)


def list_arguments(parser: argparse.ArgumentParser) -> None:
    control_argument(parser)
    json_argument(parser)
    watch_argument(parser)


def target_of(args: argparse.Namespace) -> dict[str, object]:
    """Return the parameters of the API for the target. Raises KeepaliveError unless there is exactly one."""
    vip = getattr(args, "vip", None)
    node = getattr(args, "node", False)
    if sum(map(bool, (args.server, vip, node))) != 1:
        raise KeepaliveError("give exactly one of SERVER, --vip ADDRESS and --node")
    return {
        "server": args.server,
        "service": args.service,
        "vip": vip,
        "node": node or None,
        "local": args.local or None,
    }


def create(action: str) -> Run:
    """Return a command that creates an override. `getattr` reads the options that only some commands have."""

    def run(client: Client, args: argparse.Namespace) -> int:
        body = {
            "action": action,
            **target_of(args),
            "weight": getattr(args, "weight", None),
            "seconds": args.seconds,
            "reason": args.reason,
            "force": args.force or None,
            "on_behalf_of": os.environ.get("SUDO_USER"),
        }
        reply = post_with_retries(client, body, getattr(args, "lock_timeout", 0.0))
        if args.json:
            print_json(reply)
        else:
            print("\n".join((*result_lines(reply), *reach_lines(reply, action, vars(args)))))
        timeout = getattr(args, "wait", 0.0)
        return wait_drained(client, args, timeout, reply.get("overrides", ())) if timeout else 0

    return asking(run)


def post_with_retries(client: Client, body: Row, timeout: float) -> Row:
    """Create an override, and return the daemon's reply.

    The daemon refuses to drain a node while another is out of service, or too few would remain. Retry after
    these refusals for up to `timeout` seconds, and print each new reason.
    """
    deadline = time.monotonic() + timeout
    printed = ""
    while True:
        try:
            return dict(client.post("/v1/overrides", **body))
        except RequestRejected as error:
            if error.code not in (NODE_OUT, TOO_FEW_NODES) or time.monotonic() >= deadline:
                raise
            text = str(error).partition("\n")[0]
            if text != printed:
                time_left = format_duration(deadline - time.monotonic())
                print(f"waiting up to {time_left}: {text}", file=sys.stderr, flush=True)
            printed = text
        time.sleep(POLL_INTERVAL)


def result_lines(reply: Row) -> Iterator[str]:
    """Describe the reply to a new override.

    `overrides` are those of servers, `addresses` the drains of a virtual address or of the node.
    """
    for override in (*reply.get("overrides", ()), *reply.get("addresses", ())):
        scope = ""
        if override.get("service") == "":
            scope += " in all its virtual servers"
        if override.get("cluster"):
            scope += " on all nodes"
        time_left = seconds_left(override)
        ending = "until the override is removed" if time_left is None else f"for {format_duration(time_left)}"
        yield f"{override_target(override)}{scope}: {override_action(override)}, {ending}"
    yield from replaced_lines(reply)
    yield from prevailing_lines(reply)
    if not reply.get("persisted", True):
        yield "not saved, it ends with a restart: --state-directory is missing or not writable, see the log"
    if not reply.get("applied", True):
        yield "not applied to IPVS yet, see the log of the daemon"


def replaced_lines(reply: Row) -> Iterator[str]:
    """Name the replaced overrides, unless the same author has given the same reason again."""
    created = (*reply.get("overrides", ()), *reply.get("addresses", ()))
    authors = set(map(override_author, created))
    for other in reply.get("replaced", ()):
        if override_author(other) not in authors:
            yield f"this replaces: {summary(other)}"


def prevailing_lines(reply: Row) -> Iterator[str]:
    """Name the other overrides that still apply after the change.

    `kept` are those of the same target that a deletion has left. `prevailing` are in force on its servers.
    """
    others = (*reply.get("prevailing", ()), *reply.get("kept", ()))
    for text in dict.fromkeys(map(summary, others)):
        yield f"but this still holds: {text}"


def summary(override: Row) -> str:
    return f"{override_target(override)}: {override_action(override)}, {override_author(override)}"


def reach_lines(reply: Row, command: str, arguments: Mapping[str, Any]) -> Iterator[str]:
    """Warn that the change applies only to this node, and print the command for the other nodes.

    `arguments` has the command's arguments. `peers_not_reached` in the reply names the features, such as
    VRRP, through which other nodes may get this node's clients. There is no warning for --local and --node,
    which ask for a local change.
    """
    features = reply.get("peers_not_reached")
    if not features or arguments["local"] or arguments.get("node"):
        return
    if not arguments["server"]:
        yield "this holds on this node alone, so its peers may serve the address"
        return
    yield f"this holds on this node alone: without etcd it does not reach its peers ({', '.join(features)})"
    yield f"run on each of the other nodes: {command_line(command, arguments)}"


def command_line(command: str, arguments: Mapping[str, Any]) -> str:
    words = ["keepalive-ctl", command, arguments["server"]]
    if command == "weight":
        words.append(str(arguments["weight"]))
    for option, name in (
        ("--service", "service"),
        ("--for", "seconds"),
        ("--reason", "reason"),
        ("--wait", "wait"),
    ):
        if value := arguments.get(name):
            words += [option, value if isinstance(value, str) else f"{value:.0f}s"]
    if arguments.get("force"):
        words.append("--force")
    return shlex.join(words)


def wait_drained(
    client: Client, args: argparse.Namespace, timeout: float, created: Sequence[Row] = ()
) -> int:
    """Wait until a drain has taken effect, and print what remains whenever that changes.

    For a server, that is its open connections; `created` are the drains that the command has made. For an
    address or the node, it is the announcements. Return 0 when nothing remains, and 1 after the timeout.
    """
    deadline = time.monotonic() + timeout
    printed = ""
    while True:
        listing = client.get("/v1/overrides")
        if args.server:
            count, text = remaining_connections(listing, created)
        else:
            count, text = remaining_addresses(listing, None if args.node else args.vip)
        if text != printed and not args.json:
            print(text, flush=True)
        printed = text
        if count == 0:
            if args.json and text.startswith(NOT_VERIFIED):
                print(f"keepalive-ctl: {text}", file=sys.stderr)
            return 0
        if time.monotonic() >= deadline:
            print(f"keepalive-ctl: timeout after {timeout:g} s: {text}", file=sys.stderr)
            return 1
        time.sleep(POLL_INTERVAL)


def remaining_connections(listing: Row, created: Sequence[Row]) -> tuple[int | None, str]:
    """Count the connections of the drained servers; None if that is not known. Raises KeepaliveError if a
    drain has ended."""
    rows = listing["overrides"]
    present = {(row["service"], row["server"]): row for row in rows if row["action"] == "drain"}
    count = 0
    for drain in created:
        row = present.get((drain["service"], drain["server"]))
        if row is None:
            raise KeepaliveError(f"{override_target(drain)} is no longer drained")
        remaining = row.get("remaining", row["active_connections"])  # an older daemon has only the latter
        if remaining is None:
            return None, f"connections left: unknown ({row['obstacle']})"
        count += remaining
    if not count:
        return 0, "no connections left"
    where = " on this node" if any(drain.get("cluster") for drain in created) else ""
    return count, f"{pluralize(count, 'connection')} left{where}"


def remaining_addresses(listing: Row, drained_vip: str | None) -> tuple[int, str]:
    """Count the addresses that are still announced, or whose route is not known to have gone yet. Raises
    KeepaliveError if the drain has ended."""
    # The drain of the whole node is listed with the address "".
    vip = str(parse_address(drained_vip)) if drained_vip else ""
    drains = [drain for drain in listing["addresses"] if drain["vip"] == vip]
    if not drains:
        raise KeepaliveError(f"{vip or 'the node'} is no longer drained")
    # An address remains while this node announces it, and then while the routing daemon still exports it or
    # has not been asked yet ("pending"). An older daemon sends no `exports`.
    exports = drains[0].get("exports", {})
    announced = []
    for address, state in drains[0]["states"].items():
        export = exports.get(address, {})
        if state in ANNOUNCED_STATES or export.get("state") in ("pending", "exported"):
            evidence = export.get("evidence")
            announced.append(f"{address} ({evidence})" if evidence else address)
    if announced:
        return len(announced), f"still announced: {', '.join(announced)}"
    unverified = {export["evidence"] for export in exports.values() if export["state"] == "not_verified"}
    if unverified:
        return 0, f"{NOT_VERIFIED}: {'; '.join(sorted(unverified))}"
    return 0, "no longer announced"


def undrain(client: Client, args: argparse.Namespace) -> int:
    return show_deletion(client.delete("/v1/overrides", **target_of(args), reason=args.reason), args)


def enable(client: Client, args: argparse.Namespace) -> int:
    """End an override of a server. If it has several, end the one that disables it."""
    query = {**target_of(args), "reason": args.reason}
    try:
        reply = client.delete("/v1/overrides", **query, prefer="disable")
    except RequestRejected as error:
        if error.code != "unknown-parameter":
            raise
        # An older daemon does not know `prefer`. It has only one override for each target, so it needs none.
        reply = client.delete("/v1/overrides", **query)
    return show_deletion(reply, args)


def show_deletion(reply: Row, args: argparse.Namespace) -> int:
    if args.json:
        print_json(reply)
        return 0
    for override in reply["deleted"]:
        print(f"{override_target(override)}: no longer {override_action(override)}")
    for line in prevailing_lines(reply):
        print(line)
    if not reply.get("persisted", True):
        print("not saved, a restart restores the override: the state directory is not writable, see the log")
    is_drain = all(override.get("action") == "drain" for override in reply["deleted"])
    for line in reach_lines(reply, "undrain" if is_drain else "enable", vars(args)):
        print(line)
    return 0


def show_all(client: Client, args: argparse.Namespace) -> int:
    def show() -> None:
        reply = client.get("/v1/overrides")
        rows = [cells(override) for override in (*reply["overrides"], *reply["addresses"])]
        if args.json:
            print_json(reply)
        else:
            print("\n".join(table(HEADS, rows, Colorizer())) if rows else "no overrides")

    return repeat(show, args.watch)


def cells(override: Row) -> list[Cell]:
    """Return an override's row of the table.

    It is "covered" if another one for its target takes precedence.
    """
    time_left = seconds_left(override)
    numbers = map(override.get, ("servers", "active_connections", "inactive_connections"))
    return [
        override_target(override),
        ("yellow", override_action(override) + (" (covered)" if override.get("covered") else "")),
        override["by"],
        "-" if time_left is None else format_duration(time_left),
        *("-" if number is None else str(number) for number in numbers),
        override["reason"],
    ]


COMMANDS = (
    Command(
        "drain",
        "stop new connections to a real server, a virtual address or the node",
        drain_arguments,
        create("drain"),
    ),
    Command(
        "undrain",
        "end the drain or other override of a real server, a virtual address or the node",
        undrain_arguments,
        asking(undrain),
    ),
    Command(
        "disable",
        "remove a real server from its pools, and end its connections",
        disable_arguments,
        create("disable"),
    ),
    Command(
        "enable",
        "put a disabled real server back, as `undrain SERVER` does",
        enable_arguments,
        asking(enable),
    ),
    Command("weight", "set the weight of a real server", weight_arguments, create("weight")),
    Command("overrides", "list overrides and the connections that remain", list_arguments, asking(show_all)),
)
