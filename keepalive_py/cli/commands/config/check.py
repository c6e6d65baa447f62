"""`keepalive-ctl config check` and `config diff`, and the arguments that select a configuration.

With conditions such as `@lb1`, one file means something else on each *node*. So the commands read it once for
each node, and keep the results by the node's name, or under "" if a single reading is enough. `merged` yields
each diagnostic once, and names its nodes unless all have it.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, replace
from functools import partial
from typing import Final

from keepalive_py import __version__
from keepalive_py.cli.commands import Command, examples, json_argument, print_json
from keepalive_py.cli.input_files import register_stdin
from keepalive_py.cli.output import print_diagnostics
from keepalive_py.config.build import Loaded
from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.tools.render import as_json
from keepalive_py.config.tools.review_formats import checkstyle, github, sarif
from keepalive_py.daemon.options import DEFAULT_CONFIG, Options
from keepalive_py.daemon.reload.loading import read
from keepalive_py.editing.nodes import merged, pair_nodes, read_nodes, select_nodes
from keepalive_py.editing.reading import with_checkout
from keepalive_py.editing.reports import Change, changes_between, errors_of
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
        "--config-id", metavar="ID", help="read the lines that @ID selects (default: each node, or this host)"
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
    """Return the daemon's options with which a command reads `file`.

    Several commands use this, and not all have every argument. If a command has --installed-includes and it
    is not given, the file's directory stands for /etc/keepalived (see `editing.reading`).
    """
    register_stdin(file)  # caches standard input or a pipe, which can be read only once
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
    examples(
        parser,
        "keepalive-ctl config check keepalived.conf",
        "keepalive-ctl config check --config-id lb2 keepalived.conf",
        "keepalive-ctl config check --format github -t keepalived.conf.j2 -v values.yaml",
    )
    exit_statuses(
        parser,
        "0  no node has an error",
        "2  a keyword lacks its value",
        "4  a file cannot be read",
        "5  an error in the configuration, or a missing file",
        "6  a required include is missing, or scripts run without enable_script_security",
    )


def exit_statuses(parser: argparse.ArgumentParser, *lines: str) -> None:
    """Add these lines to the help, after its examples."""
    parser.epilog = f"{parser.epilog}\n\n" + "\n  ".join(("exit status:", *lines))


def format_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_const", const="json", dest="format", help="print JSON")
    parser.add_argument(
        "--format",
        choices=("text", "json", *FORMATS),
        default="text",
        help="output format (default text); sarif, github and checkstyle are for code review tools",
    )


def check(arguments: argparse.Namespace) -> int:
    """Return the highest exit status that `keepalived -t` has on a node, but 5 if the file does not exist."""
    options = options_of(arguments, arguments.file)
    # With a template, the systemd unit starts the daemon only if this command passes. A node can balance
    # without its API tokens, so a mistake in the tokens file must not prevent that start.
    nodes = read_nodes(options, tokens_only_warn=bool(options.template))
    status = max(node.exit_status for node in nodes.values())
    diagnostics = list(merged({name: node.diagnostics for name, node in nodes.items()}))
    # Remarks concern the host and not the text: its scripts, interfaces and file permissions.
    notes = list(merged({name: node.remarks for name, node in nodes.items()}))
    if arguments.format in FORMATS:
        print(FORMATS[arguments.format]([*diagnostics, *notes]), end="")
    elif arguments.format == "json":
        files = dict.fromkeys(file for node in nodes.values() for file in node.ready.files)
        print_json(
            {
                "exit_status": status,
                "diagnostics": [as_json(diagnostic) for diagnostic in (*diagnostics, *notes)],
                "files": list(files),
                "remarks": [note.summary for note in notes],
            }
        )
    else:
        print_diagnostics([*diagnostics, *notes], sys.stdout)
    return status


def compare_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("old", metavar="OLD", help="configuration file; - reads standard input")
    parser.add_argument("new", metavar="NEW", help="configuration file")
    reading_arguments(parser)
    checkout_argument(parser)
    json_argument(parser)
    examples(
        parser,
        "keepalive-ctl config diff /etc/keepalived/keepalived.conf keepalived.conf",
        "keepalive-ctl config diff --json main/keepalived.conf branch/keepalived.conf",
    )
    exit_statuses(
        parser,
        "0  both mean the same on every node",
        "1  they differ",
        "2  one cannot be read, or they differ only in new errors",
    )


def compare(arguments: argparse.Namespace) -> int:
    """Return the exit status of diff(1): 0 if they are equivalent, 1 if they differ, 2 if one is invalid."""
    old = options_of(arguments, arguments.old)
    new = options_of(arguments, arguments.new)
    pairs = pair_nodes(
        select_nodes(old, read),
        select_nodes(new, read),
        # These read a file for a node that only the other file names.
        read_old=lambda node: read(replace(old, config_id=node)),
        read_new=lambda node: read(replace(new, config_id=node)),
    )
    for side in (0, 1):  # the old file, then the new one
        diagnostics = merged({name: pair[side].diagnostics for name, pair in pairs.items()})
        shown = [diagnostic for diagnostic in diagnostics if diagnostic.severity is not Severity.NOTE]
        print_diagnostics(shown, sys.stderr)
    configs = {}
    for name, (before, after) in pairs.items():
        if before.config is None or after.config is None:
            return 2
        configs[name] = before.config, after.config
    changes = changes_between(configs)
    print_changes(changes, as_json=arguments.json)
    if changes:
        return 1
    # An invalid line is ignored, so a file with a new error can mean the same as the old file. That must not
    # be reported as "no difference".
    has_new_errors = any(error_texts(after) - error_texts(before) for before, after in pairs.values())
    return 2 if has_new_errors else 0


def error_texts(loaded: Loaded) -> set[str]:
    return {error.summary for error in errors_of({"": loaded})}


def print_changes(changes: Iterable[Change], *, as_json: bool) -> None:
    if as_json:
        print_json([asdict(change) for change in changes])
        return
    for change in changes:
        print(change)


COMMANDS = (
    Command("config check", "check a configuration", check_arguments, check),
    Command("config diff", "show the differences between two configurations", compare_arguments, compare),
)
