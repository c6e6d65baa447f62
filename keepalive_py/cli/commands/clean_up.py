"""`keepalive-ctl clean-up`: remove all that a daemon has left in the kernel."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys

from keepalive_py.cli.commands import Command
from keepalive_py.cli.dpvs_note import note_dpvs
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.config.blocks.bgp_announcer import STATE_DIRECTORY
from keepalive_py.errors import KeepaliveError
from keepalive_py.system.state_directory import StateDirectory


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--state-directory",
        metavar="DIR",
        default=STATE_DIRECTORY,
        help=f"read there what the daemon has changed (default {STATE_DIRECTORY})",
    )


def run(args: argparse.Namespace) -> int:
    from keepalive_py.daemon.clean_up import clean_up  # the other commands need not load the daemon's parts

    is_present = os.path.isdir(args.state_directory)
    # A missing default directory is normal, but a missing one that the user has named is probably a typo.
    if not is_present and args.state_directory != STATE_DIRECTORY:
        raise KeepaliveError(f"{args.state_directory} is not a directory")
    if not is_present:
        print(
            f"not verified: {STATE_DIRECTORY} is missing, so addresses, routes and sysctls may stay;"
            " name the daemon's directory with --state-directory",
            file=sys.stderr,
        )
        note_dpvs("the daemon's --state-directory")
    failures = asyncio.run(clean_up(StateDirectory(args.state_directory if is_present else ""), print))
    for text in failures:
        print(text, file=sys.stderr)
    return 1 if failures else 0


COMMAND = Command("clean-up", SUMMARIES["clean-up"], arguments, run)
