"""`keepalive-ctl doctor --real-server`: examine this host as a real server.

A `Role` describes what one service expects of this host. This file makes the roles, from the configuration or
with --method from the command line. `diagnosis.real_server` tests each role against the `Host`, which reads
the kernel's network settings. TOA is the TCP option that carries the client's address with FULLNAT.
"""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING

from keepalive_py.cli.commands.doctor_selection import require_valid, select, source_of
from keepalive_py.config.blocks.toa import Toa, ToaModule
from keepalive_py.config.model import Forwarding
from keepalive_py.daemon.reload.loading import read
from keepalive_py.diagnosis.report import Report
from keepalive_py.diagnosis.services import Server, services_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import Endpoint, Protocol
from keepalive_py.plan.selection import parse_name
from keepalive_py.pools.members import fill_pools

if TYPE_CHECKING:
    from keepalive_py.diagnosis.real_server import Role
    from keepalive_py.kernel.host_network import Host


def examine_real_server(args: argparse.Namespace) -> list[Report]:
    from keepalive_py.diagnosis.real_server import examine
    from keepalive_py.kernel.host_network import Host

    with contextlib.closing(Host()) as host:
        if args.method:
            return [examine(host, role_of_arguments(args))]
        return [examine(host, role) for role in _roles_in_config(args, host)]


def _roles_in_config(args: argparse.Namespace, host: Host) -> list[Role]:
    """Return a role for each real server of the chosen services that has an address of this host."""
    from keepalive_py.diagnosis.real_server import Role

    options = source_of(args, status=None)  # there is no daemon to ask for its files
    # Each `dns_pool` is left empty, so only the servers that the file lists are examined.
    config = fill_pools(require_valid(read(options).config, options), lambda vs, pool: ())
    # If SERVICE is ADDRESS:PORT, `group_member` is that endpoint, and the rest of its group is skipped.
    chosen, group_member = select(config, args.service)
    blocks = [block for block in config.extensions.get("toa", ()) if isinstance(block, Toa)]
    toa = toa_readers([module for block in blocks for module in block.modules])
    read_kinds = kinds_of_program()
    roles = []
    for service in services_of(config, chosen):
        virtual = service.key.endpoint
        protocol = service.key.protocol
        if not virtual or not protocol:  # a service by firewall mark
            continue
        if group_member is not None and not service.is_at(group_member):
            continue
        for server in service.servers:
            if not host.is_local(server.endpoint.address):
                continue
            role = Role(
                virtual=virtual, protocol=protocol, server=server, nodes=args.node,
                local=list(service.local), toa=toa, expects_toa=bool(blocks),
                sent_kind=sent_kind(blocks, virtual), read_kinds=read_kinds,
                has_bgp=bool(config.extensions.get("bgp_announcer")),
            )  # fmt: skip
            roles.append(role)
    if not roles:
        raise KeepaliveError(f"no real_server of {options.config_file} is on this host: use --method")
    return roles


def role_of_arguments(args: argparse.Namespace) -> Role:
    """Describe this host as a real server by the command line alone, for --method."""
    from keepalive_py.diagnosis.real_server import Role

    wanted = parse_name(args.service or "")
    if wanted.address is None or wanted.port is None or not 0 <= wanted.port <= 0xFFFF:
        raise KeepaliveError("--method needs the service as ADDRESS:PORT, such as 192.0.2.10:80")
    # The server's own address is not known, so use the wildcard address of the family.
    any_address = Endpoint(ip_address(bytes(len(wanted.address.packed))), wanted.port)
    return Role(
        virtual=Endpoint(wanted.address, wanted.port),
        protocol=Protocol.UDP if args.udp else Protocol.TCP,
        server=Server(any_address, Forwarding(args.method)),
        nodes=args.node,
        toa=toa_readers([]) if args.method == Forwarding.FNAT.value else (),
    )


def sent_kind(blocks: Sequence[Toa], virtual: Endpoint) -> int:
    """Return the kind (number) of the TCP option in which the nodes send the client's address, or 0."""
    for block in blocks:
        if block.insert is not None:
            of_ipv6 = block.insert.option_kind_ipv6 if virtual.address.version == 6 else 0
            return of_ipv6 or block.insert.option_kind
    return 0


def kinds_of_program() -> frozenset[int]:
    """Return the kinds of TCP options that our eBPF program on this host reads the client's address from."""
    from keepalive_py.client_address.ebpf.reader import program_kinds

    try:
        return program_kinds()
    except (KeepaliveError, OSError):  # without the privilege to look, no program is found either
        return frozenset()


def toa_readers(modules: Sequence[ToaModule]) -> list[str]:
    """Return what reads client addresses on this host, for these modules or the default `toa`."""
    from keepalive_py.client_address.flavours import wanted
    from keepalive_py.client_address.loaded_modules import LoadedByUs
    from keepalive_py.client_address.state import inspect
    from keepalive_py.system.state_directory import StateDirectory

    # An empty record suffices, because it does not matter here who has loaded a module.
    ours = LoadedByUs(StateDirectory(""), "")
    states = (inspect(wanted(module), ours) for module in modules or [ToaModule(name="toa")])
    return list(dict.fromkeys(reader for state in states for reader in state.read_by))
