"""`keepalive-ctl config lint`: find settings that are valid but probably wrong."""

from __future__ import annotations

import argparse
import sys

from keepalive_py.cli.commands import Command, examples, print_json
from keepalive_py.cli.commands.config.check import (
    FORMATS,
    exit_statuses,
    file_arguments,
    format_arguments,
    options_of,
)
from keepalive_py.cli.output import print_diagnostics
from keepalive_py.config.tools.render import as_json
from keepalive_py.editing.nodes import read_nodes
from keepalive_py.editing.reports import errors_of, notes_of, warnings_of


def lint_arguments(parser: argparse.ArgumentParser) -> None:
    file_arguments(parser)
    format_arguments(parser)
    examples(parser, "keepalive-ctl config lint keepalived.conf", "keepalive-ctl config lint --format sarif")
    exit_statuses(parser, "0  nothing was found", "1  there are warnings", "2  there are errors")


def lint(args: argparse.Namespace) -> int:
    """Return 1 if there are warnings, 2 if the configuration is invalid."""
    # One reading for each node that `@NAME` lines select. `written` is the parser's result, before this host
    # has examined scripts and keys.
    readings = read_nodes(options_of(args, args.file))
    errors = errors_of({name: reading.written for name, reading in readings.items()})
    warnings = warnings_of(readings)
    if args.format in FORMATS:
        print(FORMATS[args.format]([*errors, *warnings]), end="")
    elif args.format == "json":
        print_json([as_json(diagnostic) for diagnostic in (*errors, *warnings)])
    else:
        print_diagnostics(errors, sys.stderr)
        print_diagnostics(warnings, sys.stdout)
    print_diagnostics(notes_of(readings), sys.stderr)
    if errors:
        return 2
    return 1 if warnings else 0


COMMANDS = (Command("config lint", "find settings that are valid but probably wrong", lint_arguments, lint),)
