"""`keepalive-ctl config check` and `config diff`, and the arguments that select a configuration."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final

from keepalive_py import __version__
from keepalive_py.cli.commands import Command, print_json
from keepalive_py.cli.input_files import register_stdin
from keepalive_py.cli.output import print_diagnostics
from keepalive_py.cli.reading import load_with_tokens, with_checkout
from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.tools.diff import diff
from keepalive_py.config.tools.render import as_json
from keepalive_py.config.tools.review_formats import checkstyle, github, sarif
from keepalive_py.daemon.options import DEFAULT_CONFIG, Options
from keepalive_py.daemon.reload.loading import read
from keepalive_py.errors import KeepaliveError
from keepalive_py.sources.rendered import find_template

FORMATS: Final[Mapping[str, Callable[[Iterable[Diagnostic]], str]]] = {
    "sarif": partial(sarif, version=__version__),
    "github": github,
    "checkstyle": checkstyle,
}


def reading_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--extra-file", metavar="FILE", help="also read keywords of keepalive-py from FILE")
    parser.add_argument(
        "--config-id", metavar="ID", help="read the lines that @ID selects (default: node name)"
    )


def checkout_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--installed-includes",
        action="store_true",
        help="read this host's /etc/keepalived, and not the file's directory in its place",
    )


def file_arguments(parser: argparse.ArgumentParser) -> None:
    help = f"configuration file (default {DEFAULT_CONFIG}; - reads standard input)"
    parser.add_argument("file", metavar="FILE", nargs="?", default=DEFAULT_CONFIG, help=help)
    parser.add_argument(
        "-t", "--template", metavar="FILE", help="create the configuration from this Jinja2 template"
    )
    parser.add_argument("-v", "--values", metavar="FILE", help="values for the template, in YAML or JSON")
    reading_arguments(parser)
    checkout_argument(parser)


def options_of(arguments: argparse.Namespace, file: str) -> Options:
    register_stdin(file)
    template, values = (getattr(arguments, name, None) for name in ("template", "values"))
    if values and not template:
        raise KeepaliveError("-v needs -t")
    options = Options(
        config_file=file,
        extra_file=arguments.extra_file,
        config_id=arguments.config_id,
        template=template and find_template(template),
        values=values and find_template(values),
    )
    return options if getattr(arguments, "installed_includes", True) else with_checkout(options)


def check_arguments(parser: argparse.ArgumentParser) -> None:
    file_arguments(parser)
    format_arguments(parser)


def format_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_const", const="json", dest="format", help="print JSON")
    parser.add_argument(
        "--format",
        choices=("text", "json", *FORMATS),
        default="text",
        help="output format (default text); sarif, github and checkstyle are for code review tools",
    )


def check(arguments: argparse.Namespace) -> int:
    """Return the exit status of `keepalived -t`, but 5 if the file does not exist."""
    options = options_of(arguments, arguments.file)
    # The unit of a template starts only if this command passes, and a node balances without its tokens.
    ready = load_with_tokens(options, only_warns=bool(options.template))
    status = ready.exit_status_of_test or (5 if ready.config is None else 0)
    if arguments.format in FORMATS:
        print(FORMATS[arguments.format](ready.diagnostics), end="")
        return status
    if arguments.format == "json":
        diagnostics = [as_json(diagnostic) for diagnostic in ready.diagnostics]
        print_json(
            {
                "exit_status": status,
                "diagnostics": diagnostics,
                "files": ready.files,
                "remarks": ready.remarks,
            }
        )
        return status
    print_diagnostics(ready.diagnostics, sys.stdout)
    for remark in ready.remarks:
        print(remark)
    return status


def compare_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("old", metavar="OLD", help="configuration file; - reads standard input")
    parser.add_argument("new", metavar="NEW", help="configuration file")
    reading_arguments(parser)
    checkout_argument(parser)


def compare(arguments: argparse.Namespace) -> int:
    """Return the exit status of diff(1): 0 if they are equivalent, 1 if they differ, 2 if one is invalid."""
    configs = []
    errors = []
    for file in (arguments.old, arguments.new):
        loaded = read(options_of(arguments, file))
        print_diagnostics(loaded.diagnostics, sys.stderr)
        if loaded.config is None:
            return 2
        configs.append(loaded.config)
        losses = (each for each in loaded.diagnostics if each.is_loss)
        errors.append({each.summary for each in losses if each.severity is Severity.ERROR})
    changes = diff(*configs)
    for change in changes:
        print(change)
    if changes:
        return 1
    return 2 if errors[1] - errors[0] else 0  # they may be equal only because the addition is invalid


COMMANDS = (
    Command("config check", "check a configuration", check_arguments, check),
    Command("config diff", "show the differences between two configurations", compare_arguments, compare),
)
