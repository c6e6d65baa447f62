"""The services of a configuration as the diagnosis examines them: addresses, servers, methods. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.blocks.virtual_server import SorryServer
from keepalive_py.config.model import Config, Forwarding, RealServer, Tunnel, VirtualServer
from keepalive_py.net import Address, Endpoint, family_of
from keepalive_py.plan.desired import local_addresses, place_in, slots
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkAllocation
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import server_place


class Server(NamedTuple):
    endpoint: Endpoint
    forwarding: Forwarding
    tunnel: Tunnel = Tunnel()
    is_sorry: bool = False


@dataclass(frozen=True, slots=True)
class Service:
    """One address and port, or one firewall mark, of a virtual server.

    `key` is what clients connect to. `table_key` is the entry in the kernel's table, which differs if the
    daemon serves a whole group through one firewall mark. `local` has the local addresses of FULLNAT, each
    with the interface to which the daemon adds it, or "". `sorry` has the sorry server, if there is one.
    """

    vs: VirtualServer
    key: ServiceKey
    table_key: ServiceKey
    servers: tuple[Server, ...]
    local: Mapping[Address, str]
    sorry: tuple[Server, ...] = ()

    @property
    def address(self) -> Address | None:
        return None if self.key.endpoint is None else self.key.endpoint.address

    def is_at(self, wanted: Endpoint) -> bool:
        """Return whether the service has this address and port. Port 0 in `wanted` matches any port."""
        own = self.key.endpoint
        return own is not None and own.address == wanted.address and wanted.port in (0, own.port)

    def name_of(self, server: Server) -> str:
        prefix = "sorry server " if server.is_sorry else ""
        return server_place(f"{prefix}{server.endpoint}", str(self.key))


def services_of(
    config: Config, virtual_servers: Iterable[VirtualServer], marks: FwmarkAllocation = NO_MARKS
) -> Iterator[Service]:
    """Yield a `Service` for each address and port, or mark, of these virtual servers and their groups.

    `marks` are the firewall marks that the daemon has allocated to groups.
    """
    for vs in virtual_servers:
        by_mark = marks.of_group(vs.group, vs.protocol) if vs.group is not None else ()
        table_keys = {key.family: key for key in by_mark}
        all_local = local_addresses(vs, config)
        members: list[RealServer | SorryServer] = [*vs.real_servers, *filter(None, [vs.sorry_server])]
        for slot in slots(vs, config):  # one for each address or mark as configured, since `marks` is omitted
            key = slot.service.key
            servers = []
            for rs in members:
                # This is None for a server that cannot be used for this address of the virtual server.
                endpoint = place_in(slot, rs.endpoint, rs.forwarding)
                if endpoint is not None:
                    servers.append(Server(endpoint, rs.forwarding, rs.tunnel, rs is vs.sorry_server))
            sorry = (servers.pop(),) if servers and servers[-1].is_sorry else ()
            local = {address: name for address, name in all_local.items() if family_of(address) is key.family}
            table_key = table_keys.get(key.family, key) if key.endpoint else key
            yield Service(vs, key, table_key, tuple(servers), local, sorry)


class ManagedAddresses:
    """The virtual addresses that VRRP and the announcer add and remove. `named` are those that the
    configuration lists one by one."""

    def __init__(self, config: Config) -> None:
        blocks = [
            block for block in config.extensions.get("bgp_announcer", ()) if isinstance(block, BgpAnnouncer)
        ]
        self._prefixes = [prefix for block in blocks for prefix in block.prefixes]
        self.vips = [vip for block in blocks for vip in block.vips]
        self._of_vrrp = {
            line.address for instance in config.vrrp_instances.values() for line in instance.all_addresses
        }
        self.named = {vip.address for vip in self.vips} | self._of_vrrp

    def is_announced_by_bgp(self, address: Address) -> bool:
        return address in self and address not in self._of_vrrp

    def __contains__(self, address: Address) -> bool:
        return address in self.named or any(address in prefix for prefix in self._prefixes)
