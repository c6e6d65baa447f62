"""How much of the conntrack table, and of each range of ports, each service holds. Pure.

A `Scan` is the result of one scan of conntrack. It has `Counts` for the table and for each range of ports,
and these have a `ServiceUsage` for each service. A range is the ports that one local address of FULLNAT has
for one real server. A `Service` is a tuple of service keys, usually of one.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address

from keepalive_py.dataplane.capacity.entries import Entry, Kind, PortRange, Service
from keepalive_py.net import Protocol
from keepalive_py.sessions.model import show_end
from keepalive_py.sessions.port_usage import AVAILABLE_PORTS, AddressUsage


@dataclass(slots=True)
class ServiceUsage:
    """The entries of one service.

    `transient` and `established` map an idle time in seconds to the number of entries of that `Kind`.
    Transient entries are UDP flows, and TCP connections that are closed or half open.
    """

    entries: int = 0
    transient: Counter[int] = field(default_factory=Counter)
    established: Counter[int] = field(default_factory=Counter)


@dataclass(slots=True)
class Counts:
    """The users of one resource: of the conntrack table, or of a range of ports."""

    limit: int
    used: int = 0
    by_service: dict[Service, ServiceUsage] = field(default_factory=lambda: defaultdict(ServiceUsage))
    foreign: int = 0  # entries that belong to no service
    # An entry is replaceable if the kernel deletes it by itself when a new connection needs room. These count
    # the replaceable entries among the foreign ones, and among all.
    foreign_replaceable: int = 0
    replaceable: int = 0

    @property
    def ratio(self) -> float:
        return self.used / self.limit if self.limit else 0.0

    def add(self, entry: Entry, count: int) -> None:
        self.used += count
        if entry.is_replaceable:
            self.replaceable += count
        if entry.service is None:
            self.foreign += count
            if entry.is_replaceable:
                self.foreign_replaceable += count
            return
        service_usage = self.by_service[entry.service]
        service_usage.entries += count
        if entry.kind is Kind.TRANSIENT:
            service_usage.transient[entry.idle_time] += count
        elif entry.kind is Kind.ESTABLISHED:
            service_usage.established[entry.idle_time] += count

    def largest_user(self) -> tuple[Service | None, int]:
        """Return the service with the most entries, and their number. None stands for all other traffic."""
        users: list[tuple[Service | None, int]] = [(None, self.foreign)]
        users += [(service, service_usage.entries) for service, service_usage in self.by_service.items()]
        return max(users, key=lambda user: user[1])


@dataclass(slots=True)
class Scan:
    """The result of one reading of the conntrack table. Unless it `is_exact`, it comes from a sample, in
    which each entry stands for `scale` entries."""

    table: Counts
    ports: dict[PortRange, Counts] = field(default_factory=dict)
    is_exact: bool = True
    scale: float = 1.0

    def fullest_ranges(self) -> list[PortRange]:
        """Return the fullest range of each local address, and the fullest of these first."""
        fullest: dict[bytes, PortRange] = {}
        for ports in sorted(self.ports, key=lambda candidate: (-self.ports[candidate].ratio, candidate)):
            fullest.setdefault(ports.local, ports)
        return list(fullest.values())

    def addresses(self) -> tuple[AddressUsage, ...]:
        """Return the use of each local address, the fullest first."""
        sessions = Counter[bytes]()
        services = defaultdict[bytes, set[Service]](set)
        for ports, counts in self.ports.items():
            sessions[ports.local] += counts.used
            services[ports.local].update(counts.by_service)
        return tuple(
            AddressUsage(
                address=ip_address(ports.local),
                services=len(services[ports.local]),
                sessions=sessions[ports.local],
                busiest=describe_server(ports),
                busiest_sessions=min(self.ports[ports].used, ports.size),
                ports=ports.size,
            )
            for ports in self.fullest_ranges()
        )


def count_entries(entries: Iterable[Entry], limit: int, scale: float = 1.0) -> Scan:
    """Count entries of a table that has room for `limit`. In a sample, each stands for `scale` entries."""
    scan = Scan(Counts(limit), is_exact=scale == 1.0, scale=scale)
    for number, entry in enumerate(entries):
        # Round the running total and not `scale`, so that the whole numbers add up to the right sum.
        count = round((number + 1) * scale) - round(number * scale)
        scan.table.add(entry, count)
        ports = entry.ports
        # The ranges of privileged ports are too small to be estimated from a sample, so only an exact scan
        # counts them.
        if ports is not None and (scan.is_exact or ports.size == AVAILABLE_PORTS):
            if ports not in scan.ports:
                scan.ports[ports] = Counts(ports.size)
            scan.ports[ports].add(entry, count)
    return scan


def describe_server(ports: PortRange) -> str:
    server = f"{Protocol(ports.protocol).name} {show_end(ports.server, ports.server_port)}"
    return server if ports.size == AVAILABLE_PORTS else f"{server} for clients with a port below 1024"


def describe_service(service: Service) -> str:
    """Name a service. It has several keys if services by firewall mark share a real server."""
    return " or ".join(str(key) for key in service)
