"""The services, servers, checks, instances and addresses of the configurations that a daemon has read.

The kit uses them to match the names that a test writes, and to raise UnknownName for a typo. A canonical name
is written as in the table, such as `TCP 192.0.2.1:80`, but may leave parts out. The `spellings` of that name
are the name itself, `192.0.2.1:80` and `192.0.2.1`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network

from keepalive_py.announcer.component import block_of
from keepalive_py.config.model import Config
from keepalive_py.net import parse_address
from keepalive_py.plan.desired import slots
from keepalive_py.testing.spellings import UnknownName, canonical, service_name, spellings, unknown

__all__ = ["Names", "table_name"]


@dataclass(slots=True)
class _Service:
    """What is known of one virtual server.

    `entries` are its names in the table, and `servers` has the kinds of checks by ADDRESS:PORT.
    """

    protocol: str
    entries: set[str] = field(default_factory=set)
    names: set[str] = field(default_factory=set)  # the values of its keyword `name`
    ports: set[int] = field(default_factory=set)
    servers: dict[str, tuple[str, ...]] = field(default_factory=dict)


class Names:
    """The names in all configurations so far. All arguments of the methods are canonical.

    A name stays when a reload removes it, because its events stay.
    """

    def __init__(self) -> None:
        self.instances: set[str] = set()
        self.prefixes: set[IPv4Network | IPv6Network] = set()
        self.addresses: set[str] = set()
        self._services: dict[str, _Service] = {}

    def learn(self, config: Config) -> None:
        for vs in config.virtual_servers:
            service = self._services.setdefault(service_name(vs), _Service(vs.protocol.name))
            keys = [slot.service.key for slot in slots(vs, config)]
            if vs.name:
                service.names.add(vs.name)
            service.entries.update(map(str, keys))
            service.ports.update(key.endpoint.port for key in keys if key.endpoint)
            for rs in vs.real_servers:
                if rs.is_pattern:  # a `dns_pool`, not a server
                    continue
                known = service.servers.get(str(rs.endpoint), ())
                service.servers[str(rs.endpoint)] = tuple({*known, *(check.KIND for check in rs.checks)})
        self.addresses.update(str(line.address) for line in config.static_addresses)
        for name, instance in config.vrrp_instances.items():
            self.instances.add(name)
            self.addresses.update(str(line.address) for line in instance.all_addresses)
        if (block := block_of(config)) is not None:
            self.prefixes.update(block.prefixes)

    def is_service(self, wanted: str | None, service: str) -> bool:
        """Tell whether the name `wanted`, which the test wrote, selects the virtual server `service`.

        It does if it is a spelling of the service, the value of its keyword `name`, or any address of its
        group. None selects every service.
        """
        if service in self._services and wanted in self._services[service].names:
            return True
        entries = self._services[service].entries if service in self._services else ()
        return wanted is None or any(wanted in spellings(name) for name in (service, *entries))

    def is_server(self, wanted: str | None, service: str, server: str) -> bool:
        """Tell whether `wanted` selects a real server of a service. None selects all.

        A server without a port appears in the table with the ports of its service, so these match too.
        """
        if wanted is None:
            return True
        if service not in self._services:  # so its protocol and ports are unknown
            endpoint = wanted.rpartition(" ")[2]  # without the protocol
            return bool(server) and endpoint in spellings(server)
        known = self._services[service]
        names = [server]
        if server.endswith(":0"):
            names += [f"{server[:-1]}{port}" for port in known.ports]
        return any(wanted in spellings(f"{known.protocol} {name}") for name in names)

    def entries(self, service: str) -> set[str]:
        """Return the table's names for the virtual servers that have this name."""
        entries: set[str] = set()
        for name, known in self._services.items():
            if service in spellings(name) or service in known.names:
                entries |= known.entries
        return entries

    def require(self, service: str | None, server: str | None, check: str | None = None) -> None:
        """Raise UnknownName unless a configuration has this service, with this server, with this check."""
        services = {name: known for name, known in self._services.items() if self.is_service(service, name)}
        if service is not None and not services:
            raise unknown("service", service, self._services)
        endpoints: set[str] = set()
        kinds: set[str] = set()
        has_server = False
        for name, known in services.items():
            for endpoint, check_kinds in known.servers.items():
                endpoints.add(endpoint)
                if self.is_server(server, name, endpoint):
                    has_server = True
                    kinds.update(check_kinds)
        if server is not None and not has_server:
            # The message begins "no SUBJECT NAME", as in "no real server of web is 10.0.0.9".
            subject = "real server" if service is None else f"real server of {service} is"
            raise unknown(subject, server, endpoints)
        if check is not None and check not in kinds:
            raise unknown(f"check of {server or service or 'any server'} is a", check, kinds)

    def require_address(self, address: str) -> None:
        """Raises UnknownName unless VRRP or BGP can give the node this address."""
        with contextlib.suppress(ValueError):
            if address in self.addresses or any(parse_address(address) in prefix for prefix in self.prefixes):
                return
        raise unknown("virtual address", address, {*self.addresses, *map(str, self.prefixes)})


def table_name(name: object, present: Collection[str]) -> str:
    """Return the entry of `present`, the table's services or servers, that the test's `name` means.

    If none matches, return the canonical form of `name`. Raises UnknownName if several match.
    """
    wanted = canonical(name)
    matches = [wanted] if wanted in present else [other for other in present if wanted in spellings(other)]
    if len(matches) > 1:
        raise UnknownName(f"{name} can mean {' or '.join(matches)}: write one of these")
    return matches[0] if matches else wanted
