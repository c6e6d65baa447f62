"""`keepalive-ctl reload`: reload the configuration, wait for the result and report it."""

from __future__ import annotations

import argparse
import sys

from keepalive_py.cli.client import Client, asking
from keepalive_py.cli.commands import Command, examples, print_json
from keepalive_py.cli.commands.config.versions import (
    common_arguments,
    exit_status,
    print_preview,
    print_warnings,
    refusal_lines,
    status_lines,
    wait_finished,
)


def arguments(parser: argparse.ArgumentParser) -> None:
    common_arguments(parser)
    parser.add_argument("--confirm", action="store_true", help="accept any file that a start would run")
    parser.add_argument("--preview", action="store_true", help="show what would change, without a reload")
    examples(parser, "keepalive-ctl reload --preview", "keepalive-ctl reload --confirm")


def run(client: Client, args: argparse.Namespace) -> int:
    """Return 1 if the reload was refused, 3 if it waits for confirmation."""
    if args.preview:
        return print_preview(client.get("/v1/config/preview"), args)
    config = wait_finished(client, client.post("/v1/config/apply", confirm=args.confirm))
    status = exit_status(config)
    if args.json:
        print_json(config)
    elif config["refused"]:
        print("\n".join(refusal_lines(config)), file=sys.stderr)
    else:
        print("\n".join((*status_lines(config), *config["last_plan"])))
        print_warnings(config)
    return status


COMMAND = Command("reload", "reload the configuration and report the result", arguments, asking(run))
