"""The subcommands of `keepalive-ctl`, one file each.

A file defines `COMMAND` or `COMMANDS` and is registered by its name in `cli.ctl.FILES`. A command adds its
arguments to a parser, runs with the parsed ones, and returns the exit status. Errors of the system, of the
kernel and of the daemon are not caught: `cli.ctl` prints them. `config check` belongs to the group `config`.
A command with another name than its file is also listed in `cli.ctl.FILES_OF_COMMAND`.

Some files only hold a part of a command. For example, `doctor` runs `doctor_node` or `doctor_real_server`,
and `doctor_selection` chooses the configuration and the virtual servers to examine.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from keepalive_py.cli.output import clear_screen
from keepalive_py.system import waits
from keepalive_py.text import as_utf8

MIN_WATCH_INTERVAL = 0.2  # seconds


@dataclass(frozen=True, slots=True)
class Command:
    """A subcommand of `keepalive-ctl`. `name` has one to three words. `help` starts with a verb."""

    name: str
    help: str
    arguments: Callable[[argparse.ArgumentParser], None]
    run: Callable[[argparse.Namespace], int]


def no_arguments(parser: argparse.ArgumentParser) -> None:
    """Serve as `Command.arguments` for a command without arguments."""


def json_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print JSON")


def namespace_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--namespace", metavar="NAME", help="read the kernel of this network namespace")


def watch_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--watch",
        nargs="?",
        type=float,
        const=2.0,
        metavar="SECONDS",
        help="refresh every SECONDS (default 2) until Ctrl-C",
    )


def examples(parser: argparse.ArgumentParser, *lines: str) -> None:
    """Print these lines unchanged at the end of the command's help."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = "\n  ".join(("examples:", *lines))


def print_json(value: object) -> None:
    print(as_utf8(json.dumps(value, indent=2, ensure_ascii=False)).decode())


def repeat(show: Callable[[], None], seconds: float | None) -> int:
    """Call `show` once, or every `seconds` until Ctrl-C."""
    while True:
        if seconds is not None:
            clear_screen()
        show()
        if seconds is None:
            return 0
        sys.stdout.flush()
        waits.sleep(max(MIN_WATCH_INTERVAL, seconds))


@contextlib.contextmanager
def without_gc() -> Iterator[None]:
    """Disable garbage collection while a command builds a large table or tree.

    The search for cycles would take up to half of the command's time, and the process ends soon anyway.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
