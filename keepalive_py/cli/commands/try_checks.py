"""`keepalive-ctl checks try`: run the checks of a real server once, from a file and without a daemon."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys

import structlog

from keepalive_py.cli.commands import Command, examples, json_argument, print_json
from keepalive_py.cli.commands.config.check import file_arguments, options_of
from keepalive_py.cli.commands.daemon.lists import service_option
from keepalive_py.cli.output import print_diagnostics
from keepalive_py.cli.terminal import format_milliseconds
from keepalive_py.config.model import Config
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.single_checks import (
    Row,
    credentials_of,
    select,
    try_checks,
)
from keepalive_py.notify.launcher import ScriptCredentials

EXIT_FAILED = 1
EXIT_UNKNOWN = 2
PIPE_SIZE = 65536  # bytes


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("server", metavar="SERVER", help="real server: ADDRESS or ADDRESS:PORT")
    file_arguments(parser)
    service_option(parser)
    json_argument(parser)
    examples(parser, "keepalive-ctl checks try 10.0.0.11", "keepalive-ctl checks try 10.0.0.11:5432 new.conf")


def run(args: argparse.Namespace) -> int:
    """Return 1 if a check fails, else 2 if one cannot run or the file has errors."""
    loaded = load(options_of(args, args.file))
    print_diagnostics(loaded.errors if loaded.config else loaded.diagnostics, sys.stderr)
    for note in loaded.disabled:  # remarks about checks that are not run
        print(note, file=sys.stderr)
    if loaded.config is None:
        return EXIT_UNKNOWN
    config = select(loaded.config, args.server, args.service)
    if not any(rs.checks for vs in config.virtual_servers for rs in vs.real_servers):
        print(f"keepalive-ctl: {args.file} has no check of a real server {args.server}", file=sys.stderr)
        return EXIT_UNKNOWN
    # Print log lines as plain text to stderr, so that stdout has only the results.
    structlog.configure(
        processors=[lambda logger, level, fields: str(fields["event"])],
        logger_factory=lambda *_: structlog.PrintLogger(sys.stderr),
    )
    rows = asyncio.run(try_with_output(config, credentials_of(loaded)))
    if args.json:
        print_json(rows)
    else:
        print_rows(rows)
    results = {row["result"] for row in rows}
    if "failed" in results:
        return EXIT_FAILED
    return EXIT_UNKNOWN if "unknown" in results or loaded.errors or loaded.disabled else 0


async def try_with_output(config: Config, credentials: ScriptCredentials | None) -> list[Row]:
    """Run the checks, and copy what scripts print to standard error.

    Scripts get a pipe. They may run as another user, who must not get the caller's terminal.
    """
    reader, writer = os.pipe()
    os.fchmod(writer, 0o622)  # otherwise `>/dev/stderr` fails for that user, unlike under the daemon
    os.set_blocking(reader, False)

    def copy() -> None:
        with contextlib.suppress(BlockingIOError):
            sys.stderr.write(os.read(reader, PIPE_SIZE).decode(errors="replace"))

    loop = asyncio.get_running_loop()
    loop.add_reader(reader, copy)
    try:
        return await try_checks(config, credentials, output=writer)
    finally:
        loop.remove_reader(reader)
        copy()
        os.close(reader)
        os.close(writer)


def print_rows(rows: list[Row]) -> None:
    last_heading = ""
    for row in rows:
        heading = f"{row['server']} of {row['service']}"
        if heading != last_heading:
            print(heading)
        last_heading = heading
        weight = "" if row["weight"] is None else f"weight {row['weight']}"
        why = ": ".join(filter(None, (row["reason"], row["detail"])))
        parts = (f"{row['result']} in {format_milliseconds(row['duration_seconds'])}", why, weight)
        print(f"  {row['kind']} {row['label']}".rstrip() + f": {', '.join(filter(None, parts))}")


COMMAND = Command("checks try", "run the checks of a real server once, without a daemon", arguments, run)
