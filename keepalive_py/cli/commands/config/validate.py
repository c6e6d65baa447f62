"""`keepalive-ctl config validate`: tell whether a reload would accept a file that is not installed yet.

The new text is called the candidate, and stands in for one of the configuration's files. If a daemon runs, it
previews a reload with the candidate. Otherwise this process makes the same checks itself.
"""

from __future__ import annotations

import argparse
import os
import socket
import sys
from dataclasses import replace

from keepalive_py.cli.commands import Command, examples
from keepalive_py.cli.commands.config.check import options_of, reading_arguments
from keepalive_py.cli.commands.config.versions import Json, common_arguments, print_preview
from keepalive_py.cli.input_files import read_input
from keepalive_py.client.blocking import Client
from keepalive_py.daemon.options import DEFAULT_CONFIG
from keepalive_py.daemon.reload.candidate import Candidate
from keepalive_py.daemon.reload.loading import load, usual_target
from keepalive_py.daemon.reload.preview import describe
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.errors import KeepaliveError
from keepalive_py.sources.paths import absolute_path
from keepalive_py.text import encode_text


def arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("file", metavar="FILE", help="the new file; - reads standard input")
    add(
        "--as",
        dest="target",
        metavar="PATH",
        help="read FILE as PATH (default: the main file, or the values)",
    )
    common_arguments(parser)
    add("--confirm", metavar="HOLD", help="judge the file as if the hold with this word had ended")
    add("--no-daemon", action="store_true", help="ask no daemon; the options below stand for its options")
    add("-f", "--use-file", metavar="FILE", help=f"the main file (default {DEFAULT_CONFIG})")
    add("-t", "--template", metavar="FILE", help="create the configuration from this Jinja2 template")
    add("-v", "--values", metavar="FILE", help="values for the template, in YAML or JSON")
    reading_arguments(parser)
    add("--strict", action="store_true", help="refuse any error")
    add("--max-removals", type=float, metavar="PERCENT", help="hold back a file that removes more")
    examples(
        parser,
        "keepalive-ctl config validate new.conf",
        "keepalive-ctl config validate web.conf --as /etc/keepalived/conf.d/web.conf",
    )


def run(args: argparse.Namespace) -> int:
    """Print the preview, and return the exit status that `keepalive-ctl reload` would have."""
    text = encode_text(read_input(args.file))
    # An empty path stands for the usual target: the values, else the template, else the main file.
    candidate = Candidate(absolute_path(args.target) if args.target else "", text)
    if args.no_daemon or not is_listening(args.control):
        preview = preview_without_daemon(candidate, args)
    else:
        # The text reaches the daemon in a private file beside its socket, which the token names.
        with candidate.offered(args.control) as token:
            preview = Client(args.control).get(
                "/v1/config/preview", candidate=token, hold=args.confirm or None
            )
    # If no include reads the path of --as, the candidate was not tested at all.
    if args.target and not preview["refused"] and not any(map(candidate.replaces, preview["files"])):
        raise KeepaliveError(f"the configuration does not read {args.target}: correct --as, or include it")
    return print_preview(preview, args, sys.stderr)


def is_listening(path: str) -> bool:
    """Tell whether a daemon listens at the socket.

    A daemon that is busy, or denies this user access, counts too. The command then fails rather than giving a
    verdict without the daemon, which could differ from the daemon's own.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        try:
            probe.connect(path)
        except OSError as error:
            return not isinstance(error, FileNotFoundError | ConnectionRefusedError)
    return True


def preview_without_daemon(candidate: Candidate, args: argparse.Namespace) -> Json:
    """Evaluate the reload in this process, with the installed files as the running configuration.

    A reload is refused for a new loss: a setting that is ignored because of an error, and was not before. If
    there are no installed files to compare with, every loss counts as new.
    """
    installed = DEFAULT_CONFIG if os.path.exists(DEFAULT_CONFIG) else ""
    candidate_path = candidate.path or absolute_path(args.file)
    # Without -f and without an installed configuration, the candidate itself is the main file.
    options = options_of(args, args.use_file or installed or candidate_path)
    options = replace(options, strict=args.strict, max_removals=args.max_removals)
    # With -t but without -v, the candidate has the values, unless --as makes it the template.
    if options.template and not options.values and not candidate.replaces(options.template):
        options = replace(options, values=candidate_path)
    candidate.path = candidate.path or usual_target(options)
    # If FILE is the target itself, the earlier text is gone, and there is nothing to compare with.
    running = None if candidate.replaces(args.file) else load(options)
    basis = "comparing with the installed files" if running and running.config else "each loss counts as new"
    print(f"without a daemon: {basis}", file=sys.stderr)
    new = load(options, candidate=candidate)
    return describe(running, new, validate_reload(options, running, new))


COMMAND = Command("config validate", "tell whether a reload would apply a new file", arguments, run)
