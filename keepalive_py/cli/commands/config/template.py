"""`keepalive-ctl config render`: create a text from a template and values."""

from __future__ import annotations

import argparse
import os
import sys

from keepalive_py.cli.commands import Command, examples
from keepalive_py.cli.commands.config.check import checkout_argument
from keepalive_py.cli.input_files import BUNDLED_TEMPLATES
from keepalive_py.cli.output import print_diagnostics, write_document
from keepalive_py.config.language.diagnostics import Severity
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.rendering import render_limited
from keepalive_py.editing.nodes import read_node
from keepalive_py.editing.reading import with_checkout
from keepalive_py.errors import KeepaliveError
from keepalive_py.sources.rendered import find_template, refuse_empty_value


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-t", "--template", metavar="FILE", help="template: a file, or a name that --list shows"
    )
    parser.add_argument("-v", "--values", metavar="FILE", help="values for the template, in YAML or JSON")
    parser.add_argument(
        "--node",
        default=os.uname().nodename,
        metavar="NAME",
        help="create the text for this node (default: this one)",
    )
    parser.add_argument("--check", action="store_true", help="also check the text as a configuration")
    checkout_argument(parser)
    parser.add_argument("--list", action="store_true", help="list the templates of keepalive-py")
    examples(
        parser,
        "keepalive-ctl config render --list",
        "keepalive-ctl config render -t lb.conf.j2 -v values.yaml --node lb1",
    )


def run(args: argparse.Namespace) -> int:
    """Return 1 if the text cannot be created; with --check, the exit status of `config check`."""
    if args.list:
        print("\n".join(str(path) for path in sorted(BUNDLED_TEMPLATES.iterdir())))
        return 0
    if args.template is None:
        raise KeepaliveError("-t TEMPLATE is missing; --list shows the available ones")
    template = find_template(args.template)
    values = args.values and find_template(args.values)
    # Render in a child process with limited time and memory, as the daemon does.
    result = render_limited(template, values, args.node)
    if result.error is not None:
        print_diagnostics([*result.warnings, result.error], sys.stderr)
        return 1
    # The warning about an empty value becomes an error here, so that no text is printed.
    diagnostics = list(map(refuse_empty_value, result.warnings))
    if any(diagnostic.severity is Severity.ERROR for diagnostic in diagnostics):
        print_diagnostics(diagnostics, sys.stderr)
        return 1
    if not args.check:  # with --check, `check` prints them
        print_diagnostics(result.warnings, sys.stderr)
    write_document(result.text)
    if not args.check:
        return 0
    options = Options(template=template, values=values, config_id=args.node)
    return check(options if args.installed_includes else with_checkout(options))


def check(options: Options) -> int:
    reading = read_node(options)
    print_diagnostics([*reading.diagnostics, *reading.remarks], sys.stderr)
    return reading.exit_status


COMMAND = Command("config render", "create a configuration from a template and values", arguments, run)
