"""`keepalive-ctl config add-server`, `remove-server`, `add-service`, `remove-service`, `add`, `set`, `unset`.

This file has only the arguments and the output. The edits are made by the package `editing`. The side
file is a second configuration file, for the keywords that keepalived does not know.

With `@ID` conditions, each node of a cluster reads the same files differently. A `Node` is the files as one
node reads them, and a `Session` applies the edit for each node.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any, NoReturn

from keepalive_py.cli.commands import Command, examples, json_argument, print_json, without_gc
from keepalive_py.cli.commands.config.check import checkout_argument, exit_statuses, options_of
from keepalive_py.cli.input_files import is_pipe
from keepalive_py.cli.output import write_document
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.daemon.options import DEFAULT_CONFIG
from keepalive_py.editing.additions import add
from keepalive_py.editing.errors import EditError
from keepalive_py.editing.findings import finding_of
from keepalive_py.editing.keywords import Settings, unset_keyword
from keepalive_py.editing.lock import EditLock
from keepalive_py.editing.servers import add_server_for_all_nodes, remove_server, set_keyword_or_servers
from keepalive_py.editing.services import add_service, remove_service
from keepalive_py.editing.session import Node, Session
from keepalive_py.editing.values import Arguments
from keepalive_py.sources.rendered import SUFFIXES

SERVER_HELP = "real server: ADDRESS or ADDRESS:PORT"
SERVICE_HELP = "virtual server: its name, 192.0.2.1:80, `fwmark 3`, `group web`"
KEYWORD_HELP = "keyword, or its path through inner blocks, such as HTTP_GET/url/path"
DASH_ADVICE = (
    "put a command with its arguments in one pair of quotes, and `--` before a value that begins with -"
)
MAX_FINDINGS = 5  # of one kind, in the text for people


class HelpUnlessInValue(argparse.Action):
    """`-h`. After a value, as in `set misc_path /bin/check -h db3`, it was meant as a part of that value."""

    def __call__(self, parser: argparse.ArgumentParser, args: argparse.Namespace, *_: Any) -> None:
        if getattr(args, "words", None) or getattr(args, "settings", None):
            parser.error(f"`-h` cannot follow a value: {DASH_ADVICE}")
        parser.print_help()
        parser.exit()


def guard_values(parser: argparse.ArgumentParser) -> None:
    """Neither obey nor repeat a value that looks like an option: it may be a secret."""
    replacing = parser.add_argument_group(conflict_handler="resolve")
    replacing.add_argument(
        "-h", action=HelpUnlessInValue, nargs="?", dest=argparse.SUPPRESS, help=argparse.SUPPRESS
    )
    report = parser.error

    def error(message: str) -> NoReturn:
        quotes_value = (
            message.startswith(("unrecognized arguments", "ambiguous option"))
            or "ignored explicit" in message
        )
        report(
            f"an argument is not understood: name the values before the options, {DASH_ADVICE}"
            if quotes_value
            else message
        )

    parser.error = error  # type: ignore[method-assign]


def common_arguments(parser: argparse.ArgumentParser, *shown: str) -> None:
    """Add the arguments of all editing commands. `shown` are the examples for the help."""
    guard_values(parser)
    add = parser.add_argument
    add(
        "-f",
        "--file",
        metavar="FILE",
        default=DEFAULT_CONFIG,
        help=f"the main file (default {DEFAULT_CONFIG})",
    )
    add("-t", "--template", metavar="FILE", help="the main file comes from this template; edit its includes")
    add("-v", "--values", metavar="FILE", help="values for the template, in YAML or JSON")
    add("--extra-file", metavar="FILE", help="the side file, if it is not beside the main file")
    checkout_argument(parser)
    add("--preview", action="store_true", help="print the edit as a diff, and write nothing")
    json_argument(parser)
    # Every edit reads both values, although none has --config-id and only some have --extensions-in-main.
    parser.set_defaults(config_id=None, extensions_in_main=False)
    examples(parser, *(f"keepalive-ctl config {line}" for line in shown))
    exit_statuses(
        parser,
        "0  the files have the change, now or already; a warning says if it does less than you may mean",
        "1  it is refused, or other edits took more than a minute, and no file has changed",
    )


def extensions_argument(parser: argparse.ArgumentParser) -> None:
    help = "write keywords that keepalived does not know into the main file, and not into the side file"
    parser.add_argument("--extensions-in-main", action="store_true", help=help)


def settings_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--set",
        dest="settings",
        nargs="+",
        action="append",
        default=[],
        metavar=("KEYWORD", "VALUE"),
        help="also set this keyword in it; may be repeated",
    )
    extensions_argument(parser)


def settings_of(args: argparse.Namespace) -> Settings:
    lines: dict[str, list[list[str]]] = {}
    for keyword, *words in args.settings:
        lines.setdefault(keyword, []).append(words)
    return {keyword: Arguments(each) for keyword, each in lines.items()}


def entry_of(args: argparse.Namespace) -> Arguments | None:
    return Arguments([args.words]) if args.words else None


def add_server_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("server", metavar="SERVER", help=SERVER_HELP)
    parser.add_argument("--service", metavar="SERVICE", help=SERVICE_HELP)
    parser.add_argument("--like", metavar="SERVER", help="copy this server, by default in all its services")
    settings_argument(parser)
    common_arguments(
        parser,
        "add-server 10.0.0.13 --service shop",
        "add-server 10.0.0.13 --like 10.0.0.11 --preview",
        "add-server 10.0.0.13:8080 --service shop --set weight 5 --set HTTP_GET/url/path /health",
    )


def remove_server_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("server", metavar="SERVER", help=SERVER_HELP)
    parser.add_argument(
        "--service", metavar="SERVICE", help="remove it only from this one (default: from all)"
    )
    common_arguments(parser, "remove-server 10.0.0.11", "remove-server 10.0.0.11:8080 --service shop")


def add_service_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("service", metavar="SERVICE", help="192.0.2.1:80, `UDP 192.0.2.1:53`, `fwmark 3` or `group web`")
    add("--like", metavar="SERVICE", help="copy this virtual server")
    add("--server", dest="servers", action="append", default=[], metavar="SERVER", help="a real server of it")
    add("--into", metavar="FILE", help="write it into this included file, which may be new")
    settings_argument(parser)
    common_arguments(
        parser,
        "add-service 192.0.2.11:80 --like shop --set name blog --server 10.0.1.1 --server 10.0.1.2",
        "add-service 'UDP 192.0.2.53:53' --server 10.0.2.1 --set lb_algo rr",
    )


def remove_service_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("service", metavar="SERVICE", help=SERVICE_HELP)
    common_arguments(parser, "remove-service shop --preview", "remove-service 192.0.2.10:80")


def target_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("keyword", metavar="KEYWORD", help=KEYWORD_HELP)
    parser.add_argument("--service", metavar="SERVICE", help=SERVICE_HELP)
    parser.add_argument("--server", metavar="SERVER", help=SERVER_HELP)


def set_arguments(parser: argparse.ArgumentParser) -> None:
    target_arguments(parser)
    parser.add_argument(
        "words", metavar="VALUE", nargs="*", help="each argument becomes one word of the line"
    )
    extensions_argument(parser)
    common_arguments(
        parser,
        "set weight 5 --server 10.0.0.11",
        "set sorry_server 10.0.0.99 80 --service shop",
        "set 'vrrp_instance web/priority' 150",
        "set real_server 10.0.0.11 10.0.0.13 --service shop",
    )


def add_arguments(parser: argparse.ArgumentParser) -> None:
    target_arguments(parser)
    parser.add_argument("words", metavar="ENTRY", nargs="*", help="the words of the list's new entry")
    parser.add_argument("--like", metavar="NAME", help="copy the block with this name")
    settings_argument(parser)
    common_arguments(
        parser,
        "add 'vrrp_instance web/virtual_ipaddress' 192.0.2.11/24",
        "add 'vrrp_instance web/unicast_peer' 10.0.0.3",
        "add 'vrrp_script alive' --set script '/usr/bin/pgrep nginx' --set interval 2",
        "add 'vrrp_instance web/track_script' alive weight -20",
        "add 'vrrp_instance db' --like web --set virtual_router_id 52 --set virtual_ipaddress 192.0.2.20/24",
    )


def unset_arguments(parser: argparse.ArgumentParser) -> None:
    target_arguments(parser)
    parser.add_argument(
        "words",
        metavar="ENTRY",
        nargs="*",
        help="remove only this entry of a list; its address or name is enough",
    )
    common_arguments(
        parser,
        "unset persistence_timeout --service shop",
        "unset TCP_CHECK --server 10.0.0.11",
        "unset 'vrrp_instance web/virtual_ipaddress' 192.0.2.11",
        "unset 'vrrp_script alive'",
    )


Operation = Callable[[Session, argparse.Namespace], object]


def for_each_node(operation: Callable[[Node, argparse.Namespace], None]) -> Operation:
    return lambda session, args: session.apply(lambda node: operation(node, args))


def editing(
    operation: Operation, unchanged: str = "nothing to change"
) -> Callable[[argparse.Namespace], int]:
    """Return a command that applies `operation` to the files, and saves or previews the result.

    `unchanged` is printed if the files had the change already.
    """

    @without_gc()
    def run(args: argparse.Namespace) -> int:
        if args.file == "-" or is_pipe(args.file):
            raise EditError("a pipe cannot be edited: name the file with -f")
        # A file with the suffix of a template is one, also without -t.
        if args.file.endswith(SUFFIXES):
            args.template = args.template or args.file
        options = options_of(args, args.file)
        lock = EditLock(options)
        # The lock covers the reading too, so that the edit builds on those that it has waited for.
        with contextlib.nullcontext() if args.preview else lock:
            session = Session(options, extensions_in_main=args.extensions_in_main, lock=lock)
            operation(session, args)
            # This also validates the result, so an invalid edit is refused with --preview too.
            changes = session.changes()
            findings = session.findings()
            diff = session.diff() if args.preview or args.json else ""
            written = () if args.preview else session.save()
        if args.json:
            found = [asdict(finding_of(finding)) for finding in findings]
            print_json(
                {"changes": list(map(asdict, changes)), "diff": diff, "written": written, "findings": found}
            )
            return 0
        if args.preview:
            write_document(diff)
        else:
            lines = [*map(str, changes), *(f"wrote {file}" for file in written)]
            print("\n".join(lines) or unchanged, flush=True)
        print_findings(findings)
        return 0

    return run


def print_findings(findings: Sequence[Diagnostic]) -> None:
    """Print to standard error, so that the output of --preview stays a patch."""
    counts: Counter[str] = Counter()
    for finding in map(finding_of, findings):
        counts[finding.code] += 1
        if counts[finding.code] <= MAX_FINDINGS:
            print(finding, *(f"  {note}" for note in finding.notes), sep="\n", file=sys.stderr)
    for code, count in counts.items():
        if count > MAX_FINDINGS:
            print(f"and {count - MAX_FINDINGS} more of [{code}]", file=sys.stderr)


COMMANDS = (
    Command(
        "config add-server",
        "add a real server to the files, with the port and checks that the others share",
        add_server_arguments,
        editing(
            lambda session, args: add_server_for_all_nodes(
                session, args.server, args.service, args.like, settings_of(args)
            )
        ),
    ),
    Command(
        "config remove-server",
        "remove a real server from the files",
        remove_server_arguments,
        editing(for_each_node(lambda node, args: remove_server(node, args.server, args.service))),
    ),
    Command(
        "config add-service",
        "add a virtual server to the files",
        add_service_arguments,
        editing(
            for_each_node(
                lambda node, args: add_service(
                    node, args.service, args.like, args.servers, settings_of(args), args.into
                )
            )
        ),
    ),
    Command(
        "config remove-service",
        "remove a virtual server from the files",
        remove_service_arguments,
        editing(
            for_each_node(lambda node, args: remove_service(node, args.service)),
            "nothing to change: there is no such virtual server",
        ),
    ),
    Command(
        "config add",
        "add an entry of a list, or a block such as a vrrp_script, to the files",
        add_arguments,
        editing(
            for_each_node(
                lambda node, args: add(
                    node,
                    args.keyword,
                    entry_of(args),
                    args.like,
                    settings_of(args),
                    args.service,
                    args.server,
                )
            )
        ),
    ),
    Command(
        "config set",
        "set a keyword in the files, or all real servers of a service",
        set_arguments,
        editing(
            for_each_node(
                lambda node, args: set_keyword_or_servers(
                    node, args.keyword, Arguments([args.words]), args.service, args.server
                )
            )
        ),
    ),
    Command(
        "config unset",
        "remove a keyword, a block or an entry of a list from the files",
        unset_arguments,
        editing(
            for_each_node(
                lambda node, args: unset_keyword(
                    node, args.keyword, args.service, args.server, entry_of(args)
                )
            )
        ),
    ),
)
