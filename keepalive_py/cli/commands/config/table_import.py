"""`keepalive-ctl config import`: print a configuration for the kernel's table, or for `ipvsadm -Sn`.

The second half of this file converts a table to the classes from which `config.tools.table_import` writes
that text: `Found` is a service, and `Real` a real server.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from dataclasses import replace
from ipaddress import IPv4Address

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli.commands import Command, examples, namespace_argument
from keepalive_py.cli.input_files import read_input
from keepalive_py.cli.output import print_diagnostics, write_document
from keepalive_py.config.keywords.forwarding import Tunnel, TunnelChecksum, TunnelType
from keepalive_py.config.language.characters import NotUtf8, clean_text
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import SchedulerFlag
from keepalive_py.config.tools.table_import import Found, Real, from_ipvsadm, text_of
from keepalive_py.dataplane import choose, in_use
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import Family
from keepalive_py.plan.table import Destination, Service, ServiceEntry, Table
from keepalive_py.system.linux import IS_LINUX, needs_linux
from keepalive_py.text import encode_text


def import_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--from",
        dest="saved",
        metavar="FILE",
        help="read the output of `ipvsadm -Sn` instead of IPVS (- reads standard input)",
    )
    parser.add_argument(
        "--check",
        metavar="KIND",
        choices=sorted(REGISTRY),
        help="add this check to every real server, such as TCP_CHECK",
    )
    namespace_argument(parser)
    examples(parser, "keepalive-ctl config import >keepalived.conf")


def run_import(args: argparse.Namespace) -> int:
    """Return 1 if parts of the input were not understood."""
    services, diagnostics = _services(args)
    print_diagnostics(diagnostics, sys.stderr)
    write_document(text_of(services, args.check))
    return 1 if diagnostics else 0


def _services(args: argparse.Namespace) -> tuple[list[Found], list[Diagnostic]]:
    if args.saved is None:
        if not IS_LINUX:
            raise KeepaliveError(needs_linux("reading the IPVS table"))
        return from_table(asyncio.run(_read(args.namespace))), []
    content = encode_text(read_input(args.saved))
    try:
        return from_ipvsadm(clean_text(content, "replace"), args.saved)
    except NotUtf8 as error:
        raise KeepaliveError(f"{args.saved} {error}") from None


async def _read(namespace: str | None) -> Table:
    dataplane = await choose(
        in_use(namespace), namespace=namespace, warn=lambda text: print(text, file=sys.stderr)
    )
    try:
        return await dataplane.read()
    finally:
        await dataplane.close()


# The words of the configuration language for the flags and checksum modes of the table.
FLAGS = {
    SchedulerFlag.ONE_PACKET: "ops",
    SchedulerFlag.SCHED1: "flag-1",
    SchedulerFlag.SCHED2: "flag-2",
    SchedulerFlag.SCHED3: "flag-3",
}
TUNNEL_CHECKSUMS = {
    TunnelChecksum.NOCSUM: "nocsum",
    TunnelChecksum.CSUM: "csum",
    TunnelChecksum.REMCSUM: "remcsum",
}


def from_table(table: Table) -> list[Found]:
    """Return the services of a table, sorted by name."""
    return [_convert_service(table[key]) for key in sorted(table, key=str)]


def _convert_service(entry: ServiceEntry) -> Found:
    service = entry.service
    key = entry.service.key
    if key.endpoint is None:
        head = f"fwmark {key.fwmark}"
    else:
        head = f"{key.endpoint.address} {key.endpoint.port}"
    imported = Found(
        head=head,
        protocol=key.protocol.name if key.protocol else None,
        scheduler=service.scheduler,
        flags=tuple(word for flag, word in FLAGS.items() if flag in service.flags),
        persistence=service.persistence_timeout,
        netmask=_netmask(service),
        engine=service.persistence_engine,
        reals=tuple(map(_convert_server, entry.destinations.values())),
    )
    if key.endpoint is not None:
        return imported
    # A firewall mark has no address from which its family would follow, so the family is written out.
    return replace(imported, family="inet6" if key.family is Family.INET6 else "inet")


def _netmask(service: Service) -> str | None:
    """Return the persistence granularity as it is written, or None if it is the default or has no effect."""
    is_ipv6 = service.key.family is Family.INET6
    single_host = 128 if is_ipv6 else 0xFFFFFFFF  # a prefix length, or a mask
    if service.netmask == single_host or not service.persistence_timeout:
        return None
    return str(service.netmask if is_ipv6 else IPv4Address(service.netmask))


def _convert_server(destination: Destination) -> Real:
    words = [destination.forwarding.value]
    if destination.tunnel != Tunnel():
        words += ["type", destination.tunnel.type.name.lower()]
        if destination.tunnel.type is TunnelType.GUE:
            words += ["port", str(destination.tunnel.port)]
        words.append(TUNNEL_CHECKSUMS[destination.tunnel.checksum])
    address = str(destination.endpoint.address)
    port = destination.endpoint.port
    return Real(
        address, port, " ".join(words), destination.weight, destination.u_threshold, destination.l_threshold
    )


COMMANDS = (
    Command("config import", "create a configuration from the IPVS table", import_arguments, run_import),
)
