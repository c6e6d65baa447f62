"""`keepalive-ctl takeover`: replace a running keepalived by keepalive-py, or the reverse."""

from __future__ import annotations

import argparse

from keepalive_py.cli.commands import Command, examples
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.cli.takeover.programs import KEEPALIVE_PY, KEEPALIVED_PROGRAM, find_running
from keepalive_py.cli.takeover.replacement import replace


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--back", action="store_true", help="return to keepalived")
    parser.add_argument("--dry-run", action="store_true", help="list what will differ, and change nothing")
    parser.add_argument(
        "--force", action="store_true", help="accept differences in configuration, table or trackers"
    )
    parser.add_argument(
        "options", nargs="*", metavar="OPTION", help="after `--`: more options for the program that starts"
    )
    examples(
        parser,
        "keepalive-ctl takeover --dry-run",
        "keepalive-ctl takeover",
        "keepalive-ctl takeover -- --state-directory=/var/lib/lb",
    )


def run(args: argparse.Namespace) -> int:
    old, new = (KEEPALIVE_PY, KEEPALIVED_PROGRAM) if args.back else (KEEPALIVED_PROGRAM, KEEPALIVE_PY)
    replace(find_running(old), new, args.options, is_dry_run=args.dry_run, is_forced=args.force)
    print(
        "Nothing was changed" if args.dry_run else f"{new.name} (pid {find_running(new).pid}) has taken over"
    )
    return 0


COMMAND = Command("takeover", SUMMARIES["takeover"], arguments, run)
