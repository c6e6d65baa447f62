"""Finds checks of DR and TUN servers that leave from a virtual address.

Such a server has the virtual address itself, so its answers to that address never leave it. The checks then
fail although the server works. Linux chooses that source if it is the newest IPv6 address of the interface,
or the node's first IPv4 address in the server's subnet.

That the server has the address is only a guess: it may take its clients by REDIRECT, and the addresses of a
firewall mark are unknown. A check that passes refutes the guess. The table shows that, also to a doctor
without a daemon, because a server whose check fails leaves it, or with `inhibit_on_failure` has weight 0.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import NamedTuple

from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config
from keepalive_py.diagnosis.network_remedies import NetworkRemedies
from keepalive_py.diagnosis.services import ManagedAddresses, Server, Service
from keepalive_py.kernel.host_network import Host, Route
from keepalive_py.net import Address
from keepalive_py.plan.table import ServiceEntry
from keepalive_py.problem import Problem


class _Suspect(NamedTuple):
    """A check that leaves from an address which its server is taken to have."""

    server: Server
    route: Route
    check: NetworkCheckConfig
    source: Address


class CheckSources:
    """The source addresses of this node's own packets to servers. The methods block."""

    def __init__(
        self, config: Config, host: Host, managed: ManagedAddresses, remedies: NetworkRemedies
    ) -> None:
        self._config = config
        self._host = host
        self._managed = managed
        self._remedies = remedies

    @cached_property
    def _direct_addresses(self) -> dict[Address, set[Address]]:
        """The virtual addresses that each DR or TUN server has, for all its services."""
        addresses: dict[Address, set[Address]] = {}
        for vs in self._config.virtual_servers:
            direct = [rs for rs in vs.real_servers if rs.forwarding not in TRANSLATED]
            virtual = set(vs.addresses(self._config.members_of(vs))) if direct else set()
            own = virtual & self._host.own_addresses  # no other can be a source
            for rs in direct:
                addresses.setdefault(rs.endpoint.address, set()).update(own)
        return addresses

    def _is_on_server(self, service: Service, server: Server, source: Address | None) -> bool:
        """Return whether the server must have this address. For a firewall mark, any of VRRP's counts."""
        if source is None or server.forwarding in TRANSLATED:
            return False
        if service.address is None and source in self._managed:
            return True
        return source == service.address or source in self._direct_addresses.get(server.endpoint.address, ())

    def usable(self, service: Service, server: Server, route: Route) -> Address | None:
        """Return a source address to which the server can answer, or None. It is normally the route's."""
        if route.is_local or not self._is_on_server(service, server, route.source):
            return route.source
        for index, own in self._host.addresses:
            is_of_route = index == route.link.ifindex and own.version == server.endpoint.address.version
            if is_of_route and not own.ip.is_link_local and not self._is_on_server(service, server, own.ip):
                return own.ip
        return None

    def problems(self, service: Service, entry: ServiceEntry | None) -> Iterator[Problem]:
        """Yield the suspect checks, unless one passes from the same source. `entry` is that of the table."""
        suspects = list(self._suspects(service))
        if not suspects:
            return
        # This is a copy, because the daemon may change the entry meanwhile.
        destinations = dict(entry.destinations) if entry else {}
        inhibited = {rs.endpoint.address for rs in service.vs.real_servers if rs.inhibit_on_failure}
        healthy = {
            endpoint.address
            for endpoint, destination in destinations.items()
            if destination.weight or endpoint.address not in inhibited
        }
        # The sorry server is in the table also while its check fails, so let the other servers decide.
        if service.vs.sorry_server and len(suspects) > 1:
            healthy.discard(service.vs.sorry_server.endpoint.address)
        passing = {suspect.source for suspect in suspects if suspect.server.endpoint.address in healthy}
        if service.vs.depool_threshold:  # it keeps some servers although their checks fail
            passing -= {each.source for each in suspects if each.server.endpoint.address not in healthy}
        for suspect in suspects:
            if suspect.source not in passing:
                yield self._problem(service, *suspect)

    def _suspects(self, service: Service) -> Iterator[_Suspect]:
        direct = {
            server.endpoint.address: server
            for server in service.servers
            if server.forwarding not in TRANSLATED
        }
        for rs in service.vs.real_servers if direct else ():
            server = direct.get(rs.endpoint.address)
            route = server and self._host.route(rs.endpoint.address)
            if server is None or route is None or route.is_local:
                continue
            for check in rs.checks:
                if isinstance(check, NetworkCheckConfig) and self._goes_to(check, server):
                    source = check.bindto or route.source
                    if source is not None and self._is_on_server(service, server, source):
                        yield _Suspect(server, route, check, source)
                        break

    @staticmethod
    def _goes_to(check: NetworkCheckConfig, server: Server) -> bool:
        """Return whether a check goes to the server, and not to another host by `connect_ip`."""
        return check.target.address == server.endpoint.address or check.service_path is not None

    def _problem(
        self, service: Service, server: Server, route: Route, check: NetworkCheckConfig, source: Address
    ) -> Problem:
        other = self.usable(service, server, route)
        if check.bindto is not None and other is not None:
            evidence = f"{check.KIND} has `bindto {source}`"
            remedy = f"write `bindto {other}` instead, and reload"
        else:
            evidence = f"the route to the server has the source {source}"
            remedy = self._remedies.change_source(source, other)
        what = "its checks leave from the virtual address, which the server has too, so it cannot answer them"
        return Problem("check_from_virtual_address", what, service.name_of(server), evidence, remedy)
