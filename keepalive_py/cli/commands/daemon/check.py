"""`keepalive-ctl checks run` and `keepalive-ctl why`: the checks of one real server."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from typing import Any

from keepalive_py.cli.commands import Command, examples, json_argument, print_json
from keepalive_py.cli.commands.daemon.describe import (
    server_state,
    state_age,
)
from keepalive_py.cli.commands.daemon.lists import service_option
from keepalive_py.cli.control_options import asking, control_argument
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.cli.terminal import Colorizer, format_milliseconds, sparkline
from keepalive_py.client.blocking import Client
from keepalive_py.client.formats import format_duration, pluralize, timestamp
from keepalive_py.client.override_lines import override_action
from keepalive_py.client.server_reasons import check_result, idle_reason, recovery_progress

Row = dict[str, Any]

SERVER_HELP = "real server: ADDRESS, ADDRESS:PORT, or a name as printed"


def arguments(parser: argparse.ArgumentParser, help: str = SERVER_HELP) -> None:
    parser.add_argument("server", metavar="SERVER", help=help)
    service_option(parser)
    control_argument(parser)
    json_argument(parser)


def run_arguments(parser: argparse.ArgumentParser) -> None:
    arguments(parser)
    examples(parser, "keepalive-ctl checks run 10.0.0.5")


def why_arguments(parser: argparse.ArgumentParser) -> None:
    arguments(parser, f"{SERVER_HELP}; or a service, for all its servers")
    examples(parser, "keepalive-ctl why 10.0.0.5", "keepalive-ctl why 10.0.0.5:443 --service 192.0.2.10:443")


def run(client: Client, args: argparse.Namespace) -> int:
    reply = client.post("/v1/checks/run", server=args.server, service=args.service)
    if args.json:
        print_json(reply)
    else:
        print(f"started {pluralize(reply['started'], 'check')}; see the results with: why {args.server}")
    return 0


def why(client: Client, args: argparse.Namespace) -> int:
    servers = client.get("/v1/servers", server=args.server, service=args.service)["servers"]
    # The argument names no real server, so try it as the name of a service.
    if not servers and not args.service:
        servers = client.get("/v1/servers", service=args.server)["servers"]
    if args.json:
        print_json(servers)
    elif servers:
        paint = Colorizer()
        print("\n".join(line for server in servers for line in explain(server, paint)))
    else:
        rest = f" in {args.service}" if args.service else ", and no such service with servers"
        print(f"keepalive-ctl: there is no real server {args.server}{rest}", file=sys.stderr)
    return 0 if servers else 1


def explain(server: Row, paint: Colorizer) -> Iterator[str]:
    """Describe a server: its state, each check, and its latest events."""
    colour, state = server_state(server)
    name = paint("bold", server["server"])
    yield f"{name} of {server['service']}: {paint(colour, state)} for {format_duration(state_age(server))}"
    yield from (f"  {line}" for line in pool_lines(server))
    for check in server["checks"]:
        yield from (f"  {line}" for line in check_lines(check, paint))
    if server["changes"]:
        yield "  latest events:"
    for change in server["changes"]:
        yield f"    {timestamp(change['at'])}  {change['text']} ({change['reason']})"


def pool_lines(server: Row) -> Iterator[str]:
    """Describe the weight of a server, and each setting or override that changes it."""
    weight = server["effective_weight"]
    pool = "not in the pool" if weight is None else f"in the pool with weight {weight}"
    yield f"{pool} (configured {server['configured_weight']})"
    if server.get("source", "file") != "file":
        yield f"source: {server['source']}"
    reason = idle_reason(server)
    if reason:
        yield reason
    # What `observe_clients` has seen. An ejection takes out a server whose clients fail.
    clients = server.get("clients")
    if clients:
        if clients["ejection"]:
            yield f"it returns when it answers, from {timestamp(clients['ejection']['trial_at'])} on"
        yield f"handshakes of clients: {clients['begun']} begun, {clients['completed']} completed"
    if server["state"] == "kept":
        yield "its checks fail; depool_threshold keeps it in the pool, because too few servers are up"
    if server["suppressed"]:
        yield f"flapping (damping_half_life): penalty {server['penalty']:.1f}, back in the pool below 1.5"
    if server["alive"] and server["slow_start_percent"] < 100:
        yield f"slow_start: it has {server['slow_start_percent']} % of its weight"
    if override := server["override"]:
        until = f" until {timestamp(override['expires_at'])}" if override["expires_at"] else ""
        reason = override["reason"] or "no reason given"
        yield f"override: {override_action(override)} by {override['by']}{until}, {reason}"
    counters = server["counters"]
    if counters and counters["active_connections"] is not None:
        active = counters["active_connections"]
        inactive = counters["inactive_connections"]
        yield f"{active} active, {inactive} inactive connections"


def check_lines(check: Row, paint: Colorizer) -> Iterator[str]:
    history = check["history"]
    ago = f", {format_duration(history[-1]['age_seconds'])} ago" if history else ""
    state = paint("green", "up  ") if check["up"] else paint("red", "down")
    title = f"{check['kind']} {check['label']}".strip()
    yield f"{state} {title}: {check_result(check['last'])}{ago}"
    if history:
        # `passed` is None for a run whose result is unknown, which is not a failure.
        failed = sum(run["passed"] is False for run in history)
        duration = format_milliseconds(check["duration_seconds"])
        yield f"     history {sparkline(history)}  {failed} of {len(history)} failed, last took {duration}"
    if progress := recovery_progress(check):
        yield f"     {progress}, then it is up"
    if check["failures"]:
        failures = pluralize(check["failures"], "failure")
        yield f"     {failures} in a row, down after {check['retry'] + 1}"


COMMANDS = (
    Command("checks run", "run the checks of a real server now", run_arguments, asking(run)),
    Command("why", SUMMARIES["why"], why_arguments, asking(why)),
)
