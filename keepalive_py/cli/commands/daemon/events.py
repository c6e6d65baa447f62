"""`keepalive-ctl events`: recent events, and new ones as they occur."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any

from keepalive_py.cli.commands import Command, examples, json_argument
from keepalive_py.cli.control_options import asking, control_argument
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.cli.terminal import Colorizer
from keepalive_py.client.api import NotAnswered, with_query
from keepalive_py.client.blocking import Client
from keepalive_py.config.language.spelling import nearest
from keepalive_py.system import waits
from keepalive_py.text import as_utf8

# Suffixes of the kinds of events that are printed in green, and in red. Red is tested first, because
# "not_announced" also ends with "announced".
GOOD_KINDS = ("_up", "_gained", "_passed", "_restored", "announced", "_deleted", "_refilled", "complete")
BAD_KINDS = (
    "_down",
    "_lost",
    "_failed",
    "_emptied",
    "_by_override",
    "_despite_failure",
    "_refused",
    "_withdrawn",
    "not_announced",
)
STREAM_TIMEOUT = 60.0  # seconds; the daemon sends a comment every few seconds
RETRY_INTERVAL = 1.0  # seconds until the next attempt to open a broken stream

Row = dict[str, Any]


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-f", "--follow", action="store_true", help="print new events until Ctrl-C")
    parser.add_argument("--kind", metavar="KIND", help="print only events of this kind, such as server_down")
    parser.add_argument(
        "-n", "--limit", type=int, metavar="N", help="print the latest N events (default 100)"
    )
    control_argument(parser)
    json_argument(parser)
    examples(parser, "keepalive-ctl events -n 20", "keepalive-ctl events -f --kind server_down --json")


def run(client: Client, args: argparse.Namespace) -> int:
    paint = Colorizer()
    # The stream continues after this event, so that none is lost or repeated when it is opened again.
    last_id = ""
    latest = client.get("/v1/events", follow="false", kind=args.kind, limit=args.limit)["events"]
    for event in latest:
        last_id = event["id"]
        show(event, args.json, paint)
    if args.kind and not latest:
        print(f"keepalive-ctl: {explain_none(client, args.kind)}", file=sys.stderr)
    while args.follow:
        last_id = follow(client, args, last_id, paint)
        waits.sleep(RETRY_INTERVAL)
    return 0


def explain_none(client: Client, kind: str) -> str:
    """Say that there is no event of this kind.

    In case it is misspelt, suggest a similar kind that did occur.
    """
    from keepalive_py.control.event_log import MAX_ENTRIES  # imports the model, which takes long

    known = {event["kind"] for event in client.get("/v1/events", follow="false", limit=MAX_ENTRIES)["events"]}
    close = nearest(kind, known)
    return f"no event of kind `{kind}` so far" + (f": did you mean `{close}`?" if close else "")


def follow(client: Client, args: argparse.Namespace, last_id: str, paint: Colorizer) -> str:
    """Print events until the stream breaks. Return the id of the last one."""
    resource = with_query("/v1/events", {"kind": args.kind or None})
    client.timeout = STREAM_TIMEOUT
    try:
        header = {"Last-Event-ID": last_id} if last_id else {}
        with client.open("GET", resource, header=header) as response:
            for event_id, event in messages(line.decode("utf-8", "replace") for line in response):
                last_id = event_id or last_id  # the notice about missed events has no id
                show(event, args.json, paint)
    except (NotAnswered, OSError):
        pass  # the daemon may be restarting
    return last_id


def messages(lines: Iterable[str]) -> Iterator[tuple[str, Row]]:
    """Parse the server-sent events of a stream. Return each with its id."""
    event_id = ""
    data = ""
    for line in lines:
        name, _, text = line.rstrip("\r\n").partition(": ")
        if name == "id":
            event_id = text
        elif name == "data":
            data = text
        elif not line.strip() and data:
            yield event_id, json.loads(data)
            event_id = ""
            data = ""


def show(event: Row, as_json: bool, paint: Colorizer) -> None:
    if as_json:
        print(as_utf8(json.dumps(event, ensure_ascii=False)).decode(), flush=True)
    elif "missed" in event:
        print(paint("yellow", f"({event['missed']} events were missed)"), flush=True)
    else:
        timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event["at"]))
        reason = f" ({event['reason']})" if event.get("reason") else ""
        print(f"{timestamp}  {paint(colour(event['kind']), event['text'])}{reason}", flush=True)


def colour(kind: str) -> str:
    if kind.endswith(BAD_KINDS):
        return "red"
    return "green" if kind.endswith(GOOD_KINDS) else ""


COMMAND = Command("events", SUMMARIES["events"], arguments, asking(run))
