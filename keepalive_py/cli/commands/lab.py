"""`keepalive-ctl lab`: a test cluster in network namespaces of this machine, its failure scenarios, and
the acceptance test of a dataplane.

`ending_in_order` turns SIGTERM and SIGHUP into an exception, so that the lab is still taken down.
"""

from __future__ import annotations

import argparse
import os
import time

from keepalive_py.cli.commands import Command, examples, no_arguments
from keepalive_py.cli.commands.table import agent_address
from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.errors import KeepaliveError
from keepalive_py.lab import command_server
from keepalive_py.lab.requirements import lacking
from keepalive_py.lab.routing import PROCESSES
from keepalive_py.net import AUTO, DPVS, IPVS, NFTABLES

MAX_SERVICES = 10_000

# What `lab up` prints: the parts of the cluster with their namespaces, and commands to try.
UP = """\
client                                       lab-client
switch1, switch2, with ECMP                  lab-switch1, lab-switch2
{nodes:<45}{names}
real servers 10.2.0.101, 10.2.0.102          lab-rs1, lab-rs2

Try:
  ip netns exec lab-switch1 ip route show 192.0.2.10
  ip netns exec lab-node1 ipvsadm -Ln
  keepalive-ctl announcer status --state-directory {home}/node1/state
  keepalive-ctl drain --node --reason test --control {home}/node1/control.sock
  keepalive-ctl lab run
  keepalive-ctl lab down"""


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--with",
        dest="kind",
        choices=PROCESSES,
        default="bird",
        help="routing daemon of the nodes (default bird)",
    )
    parser.add_argument("--nodes", type=int, choices=(2, 3), default=2, help="number of nodes (default 2)")


def up_arguments(parser: argparse.ArgumentParser) -> None:
    arguments(parser)
    examples(parser, "keepalive-ctl lab up --nodes 3")


def run_arguments(parser: argparse.ArgumentParser) -> None:
    arguments(parser)
    examples(parser, "keepalive-ctl lab run --with frr")


def check_requirements(kind: str) -> None:
    """Raises KeepaliveError."""
    missing = lacking(kind)
    if missing:
        raise KeepaliveError(f"the lab needs {', '.join(missing)}")


def up(args: argparse.Namespace) -> int:
    check_requirements(args.kind)
    error = command_server.start(args.kind, args.nodes)
    if error:
        raise KeepaliveError(f"cannot build the lab: {error}")
    numbers = range(1, args.nodes + 1)
    nodes = f"nodes with {args.kind} and keepalive-py"
    names = ", ".join(f"lab-node{i}" for i in numbers)
    print(UP.format(nodes=nodes, names=names, home=command_server.HOME))
    return 0


def run(args: argparse.Namespace) -> int:
    """Use the cluster that is up, or build one for the scenarios and remove it."""
    if command_server.is_up():
        return command_server.send_command("run")
    check_requirements(args.kind)
    began = time.monotonic()
    with command_server.ending_in_order(), command_server.cluster(args.kind, args.nodes) as built:
        print(f"a cluster of {args.nodes} nodes with {args.kind}: up in {time.monotonic() - began:.1f} s")
        return command_server.run_scenarios_once(built, lambda text: print(text, flush=True))


def down(_: argparse.Namespace) -> int:
    command_server.end()
    return 0


def accept_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--dataplane",
        choices=(AUTO, IPVS, NFTABLES, DPVS),
        default=AUTO,
        help="test this dataplane (default: ipvs if the kernel has it, else nftables)",
    )
    parser.add_argument(
        "--services", type=int, default=300, metavar="N", help="load N services in one step (default 300)"
    )
    parser.add_argument(
        "--keepalived", default="", metavar="PROGRAM", help="also take over from this keepalived"
    )
    parser.add_argument(
        "--module",
        nargs="+",
        action="append",
        default=[],
        metavar=("FILE", "NAME=VALUE"),
        help="also load this toa or ttm module, and test the client's address; may be repeated",
    )
    dpvs = parser.add_argument_group("with --dataplane dpvs")
    dpvs.add_argument("--agent", type=agent_address, metavar="URL", help="use the dpvs-agent at URL")
    dpvs.add_argument("--device", default="dpdk0", help="use this device of DPVS (default dpdk0)")
    dpvs.add_argument(
        "--interface",
        default="",
        metavar="NAME",
        help="put client and servers on this interface of Linux, which is on the same link as the device",
    )
    dpvs.add_argument("--stop-dpvs", default="", metavar="COMMAND", help="also stop DPVS, by this command")
    dpvs.add_argument("--start-dpvs", default="", metavar="COMMAND", help="start it again by this command")
    examples(
        parser,
        "keepalive-ctl lab accept",
        "keepalive-ctl lab accept --keepalived /usr/sbin/keepalived --module ./bce_ttm.ko tcpopt_ttm=200",
        "keepalive-ctl lab accept --dataplane dpvs --agent http://127.0.0.1:53225 --interface eth1",
    )


def check_accept_arguments(args: argparse.Namespace) -> None:
    """Raises KeepaliveError."""
    from keepalive_py.cli.takeover.programs import unit_of

    if args.dataplane == DPVS and not (args.agent and args.interface):
        raise KeepaliveError("--dataplane dpvs needs --agent and --interface")
    if args.dataplane != DPVS and (args.agent or args.interface or args.stop_dpvs or args.start_dpvs):
        raise KeepaliveError("--agent, --interface, --stop-dpvs and --start-dpvs need --dataplane dpvs")
    if bool(args.stop_dpvs) != bool(args.start_dpvs):
        raise KeepaliveError("give both --stop-dpvs and --start-dpvs")
    if not 1 <= args.services <= MAX_SERVICES:
        raise KeepaliveError(f"--services takes 1 to {MAX_SERVICES}")
    # The keepalived that the test starts would run in this process's systemd unit. The takeover could take
    # that unit for keepalived's own, and disable it.
    if args.keepalived:
        unit = unit_of(os.getpid())
        if unit:
            raise KeepaliveError(f"a takeover would disable {unit}: run --keepalived from a login shell")


def accept(args: argparse.Namespace) -> int:
    from keepalive_py.lab import acceptance

    check_accept_arguments(args)
    subject = acceptance.Subject(
        dataplane=args.dataplane,
        agent=DpvsAgent(agent=args.agent, device=args.device) if args.agent else None,
        interface=args.interface,
        services=args.services,
        keepalived=args.keepalived,
        modules=args.module,
        stop_dpvs=args.stop_dpvs,
        start_dpvs=args.start_dpvs,
    )
    try:
        with command_server.ending_in_order():
            return 0 if acceptance.run(subject, lambda text: print(text, flush=True)) else 1
    except PermissionError as error:
        raise KeepaliveError(f"the test needs root ({error.strerror})") from None


COMMANDS = (
    Command("lab up", "build the cluster and keep it running", up_arguments, up),
    Command("lab run", "run the failure scenarios and report lost connections", run_arguments, run),
    Command("lab down", "remove the cluster", no_arguments, down),
    Command("lab accept", "test the dataplane of this node with real connections", accept_arguments, accept),
)
