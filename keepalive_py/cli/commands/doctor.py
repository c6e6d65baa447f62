"""`keepalive-ctl doctor`: find out why clients do not get through. It needs no daemon, and leaves nothing
behind.

`doctor_node` or `doctor_real_server` examines the host. This file has the command line, and prints the result
as a monitoring plugin does: a summary line, the details, and an exit status.

An `Examination` has a report for each service and VRRP instance, and the *gaps*: the things that could not be
examined. Gaps make the result "unknown" unless a problem was found.
"""

from __future__ import annotations

import argparse
import contextlib
from typing import Final

from keepalive_py.cli.commands import Command, examples, json_argument, namespace_argument, print_json
from keepalive_py.cli.commands.doctor_conclusion import main_cause, problems_in
from keepalive_py.cli.commands.doctor_node import MAX_TIMEOUT, WAIT, WAIT_FOR_NAMED, examine_node
from keepalive_py.cli.commands.doctor_output import all_clear, as_json, lines
from keepalive_py.cli.commands.doctor_real_server import examine_real_server
from keepalive_py.cli.control_options import control_argument
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.cli.terminal import Colorizer
from keepalive_py.config.model import Forwarding
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.net import Address, parse_address, unmapped
from keepalive_py.printable import printable
from keepalive_py.problem import Problem

EXIT_STATUS: Final = {"ok": 0, "warning": 1, "critical": 2, "unknown": 3}  # of a monitoring plugin


def client_address(text: str) -> Address:
    """Parse an address, also as a server with one socket for both families logs it."""
    return unmapped(parse_address(text))


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "service", metavar="SERVICE", nargs="?", help="a virtual server or VRRP instance (default: all)"
    )
    parser.add_argument("-f", "--file", help="read this configuration (default: the running one)")
    parser.add_argument("--extra-file", metavar="FILE", help="also read keywords of keepalive-py from FILE")
    parser.add_argument(
        "--config-id", metavar="ID", help="read the lines that @ID selects (default: node name)"
    )
    parser.add_argument(
        "--timeout", type=seconds, default=1.0, metavar="SECONDS", help="wait so long for answers (default 1)"
    )
    parser.add_argument(
        "--wait", type=seconds, metavar="SECONDS",
        help=f"wait so long for a client (default {WAIT:g}; with --client {WAIT_FOR_NAMED:g})",
    )  # fmt: skip
    parser.add_argument("--client", type=client_address, metavar="ADDRESS", help="watch only this client")
    control_argument(parser)
    namespace_argument(parser)
    json_argument(parser)
    group = parser.add_argument_group("on a real server")
    group.add_argument("--real-server", action="store_true", help="examine this host as a real server")
    group.add_argument(
        "--method",
        type=str.upper,
        choices=[method.value for method in Forwarding],
        help="examine for this forwarding method, without a configuration; SERVICE is ADDRESS:PORT",
    )
    group.add_argument("--udp", action="store_true", help="with --method: examine a UDP service")
    group.add_argument(
        "--node", type=parse_address, action="append", default=[], metavar="ADDRESS",
        help="name an address of a load balancer, for the return route",
    )  # fmt: skip
    examples(
        parser,
        "keepalive-ctl doctor",
        "keepalive-ctl doctor 192.0.2.10:80",
        "keepalive-ctl doctor 192.0.2.10:80 --client 198.51.100.7",
        "keepalive-ctl doctor --real-server --method DR 192.0.2.10:80",
        "exit status: 0 no problem, 1 warning, 2 critical, 3 unknown",
    )


def seconds(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < float(text) <= MAX_TIMEOUT:
            return float(text)
    raise argparse.ArgumentTypeError(f"`{text}` is not a time above 0 and up to {MAX_TIMEOUT:g} seconds")


def run(args: argparse.Namespace) -> int:
    from keepalive_py.diagnosis.doctor import Examination

    daemon_problems: list[Problem] = []
    try:
        if args.real_server or args.method:
            examination = Examination(run_in(args.namespace, lambda: examine_real_server(args)))
            for report in examination.reports:
                report.direct_into(args.namespace)
        else:
            examination, daemon_problems = examine_node(args)
    except (KeepaliveError, OSError) as error:
        examination = Examination(gaps=[str(error)])
    reports = (*examination.instances, *examination.reports)
    problems = [*problems_in(reports), *daemon_problems]
    cause = main_cause(problems, examination.instances)
    if cause:
        state = cause.severity.value
        summary = str(cause)
    elif examination.gaps:
        state = "unknown"
        summary = examination.gaps[0]
    else:
        state = "ok"
        summary = all_clear(examination.reports, examination.instances)
    if args.json:
        print_json(as_json(state, summary, cause, examination, daemon_problems))
    else:
        # A monitoring system takes what follows a bar for performance data.
        print(f"{state.upper()}: {printable(summary).replace('|', '/')}")
        for line in lines(examination, daemon_problems, Colorizer()):
            print(line)
    return EXIT_STATUS[state]


COMMAND = Command("doctor", SUMMARIES["doctor"], arguments, run)
