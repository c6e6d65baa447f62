"""`keepalive-ctl version`: the versions of this command and of the running daemon."""

from __future__ import annotations

import argparse
from typing import Final

from keepalive_py import __version__
from keepalive_py.cli.commands import Command, examples, json_argument, print_json
from keepalive_py.cli.commands.daemon.overrides import duration
from keepalive_py.cli.control_options import asking, control_argument
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.client.api import NotAnswered
from keepalive_py.client.blocking import Client
from keepalive_py.system import waits

POLL_INTERVAL: Final = 0.5  # s
HINT: Final = """\
The daemon runs another version. To continue as the installed one:
  systemctl kill --kill-who=main --signal=RTMIN+10 keepalive-py
If the log says `Upgrade refused`, correct the cause first: after a restart, the daemon could stay down.
A daemon before 0.12.0 needs `systemctl restart keepalive-py` instead."""


def arguments(parser: argparse.ArgumentParser) -> None:
    control_argument(parser)
    json_argument(parser)
    parser.add_argument(
        "--wait",
        type=duration,
        metavar="TIME",
        help="wait up to TIME until the daemon runs the installed version (exit status 1: it does not)",
    )
    examples(parser, "keepalive-ctl version --wait 1m")


def running_version(client: Client) -> tuple[str | None, NotAnswered | None]:
    """Return the daemon's version and None, or None and the error if no daemon answers."""
    try:
        return client.get("/v1/status").get("version"), None
    except NotAnswered as error:
        return None, error


def run(client: Client, args: argparse.Namespace) -> int:
    """Print both versions.

    If no daemon answers, print the installed one first, and then raise NotAnswered.
    """
    deadline = waits.monotonic() + (args.wait or 0.0)
    daemon, problem = running_version(client)
    while daemon != __version__ and waits.monotonic() < deadline:
        waits.sleep(POLL_INTERVAL)  # during an upgrade there is a moment without an answer
        daemon, problem = running_version(client)
    if args.json:
        print_json({"installed": __version__, "running": daemon})
    else:
        print(f"installed  {__version__}")
        print(f"running    {daemon or '-'}")
        if daemon and daemon != __version__:
            print(HINT)
    if problem is not None:
        raise problem
    return int(args.wait is not None and daemon != __version__)


COMMAND = Command("version", SUMMARIES["version"], arguments, asking(run))
