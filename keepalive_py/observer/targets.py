"""The observed real servers, in the form in which the kernel's rules see them in packets. Pure.

The observer counts the clients' handshakes by `Target`, and needs the configured servers behind each count.
`Members` is that index. Its key is a server's *name*: the packed address and port, or the address alone if
clients choose the port. For the server 10.0.0.1 of a service at 192.0.2.1:

| configuration | name | key of a target |
|---|---|---|
| NAT from port 80 to 8080 | 10.0.0.1, 8080 | 10.0.0.1, 8080 |
| DR on port 80 | 10.0.0.1, 80 | 10.0.0.1, 192.0.2.1, 80 |
| NAT with port 0; a client uses 443 | 10.0.0.1 | 10.0.0.1, 443 |

As in all keys of nf_tables, a port takes four bytes: its own two, and two of padding.

`ServiceState` and `ServerState` are a running service and server, with their configuration in `vs` and `rs`.
`ServiceState.members` is unrelated to `Members`: it has the lines of the service's `virtual_server_group`.
A line whose `addresses` are None is a firewall mark.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, cached_property
from ipaddress import ip_address
from typing import Final, NamedTuple

from keepalive_py.config.model import (
    Config,
    Forwarding,
    LocalAddressGroup,
    RealServer,
    Tunnel,
    TunnelChecksum,
    TunnelType,
    VirtualServer,
)
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.kernel.codecs.nft_frame import encode_endpoint
from keepalive_py.kernel.codecs.nftables import DIGIT, LENGTH
from keepalive_py.net import Address, Endpoint, Family

# Parts of a name or of a target's key.
PADDED_PORT: Final = slice(-4, None)
PORT: Final = slice(-4, -2)
BEYOND_PORTS: Final = b"\xff" * 4  # sorts after every padded port


class ForwardingMode(NamedTuple):
    """How packets leave for a server. Each mode has its own rules and sets.

    - `method` is NAT for FULLNAT too.
    - `server_family` and `client_family` can differ only in a tunnel.
    - `tunnel` has only what decides the layout of a packet, so its port is left out.
    """

    method: Forwarding
    server_family: Family
    client_family: Family
    tunnel: Tunnel = Tunnel()

    @property
    def name(self) -> str:
        if self.method is not Forwarding.TUN:
            return self.method.name.lower() + DIGIT[self.server_family]
        kind = self.tunnel.type.name.lower()
        if self.tunnel.checksum:
            kind += "sum"
        return kind + DIGIT[self.server_family] + DIGIT[self.client_family]

    @property
    def sees_answers(self) -> bool:
        """Whether the server's answers pass this node. With DR and TUN they go directly to the client."""
        return self.method is Forwarding.NAT


class Target(NamedTuple):
    """A destination whose handshakes the kernel counts.

    The layout of `key`:

        NAT, FULLNAT:  server's address | port | 2 zero bytes
        DR, TUN:       server's address | virtual address | port | 2 zero bytes

    With a `source`, which is a local address of FULLNAT, the target is the server as it answers that address.
    Such a target belongs only to the services with that local address, and has no counters.
    """

    mode: ForwardingMode
    key: bytes
    source: Address | None = None

    def __hash__(self) -> int:
        # The mode is left out, because hashing it takes ten times as long as hashing the key.
        return hash(self.key)

    @property
    def host(self) -> bytes:
        return self.key[: LENGTH[self.mode.server_family]]

    @property
    def server(self) -> Address:
        return ip_address(self.host)

    @property
    def virtual(self) -> Address | None:
        packed = self.key[LENGTH[self.mode.server_family] : PADDED_PORT.start]
        return ip_address(packed) if packed else None

    @property
    def port(self) -> int:
        return int.from_bytes(self.key[PORT])

    @property
    def without_source(self) -> Target:
        return Target(self.mode, self.key)

    def for_server(self, rs: RealServer, fallback: Address | None) -> Target | None:
        """Return the target at which another server of the pool, `rs`, would get the same clients.

        A DR or TUN target needs a virtual address. If this target has none, `fallback` is used; without
        either, the result is None.
        """
        mode = mode_of(rs, self.mode.client_family)
        virtual = self.virtual or fallback
        if mode.sees_answers:
            key = encode_endpoint(rs.endpoint.address, rs.endpoint.port or self.port)
            return Target(mode, key, self.source)
        if self.source is not None:
            return None
        # `rs` uses DR or TUN, so it needs the port that clients use. This target has that port if it is DR or
        # TUN too. With NAT its port may be translated (80 to 8080), so the port of `rs` is taken.
        port = self.port if self.virtual else rs.endpoint.port
        return Target(mode, rs.endpoint.address.packed + encode_endpoint(virtual, port)) if virtual else None


def mode_of(rs: RealServer, clients: Family) -> ForwardingMode:
    return _mode(rs.forwarding, rs.endpoint.family, clients, rs.tunnel)


@cache
def _mode(method: Forwarding, family: Family, clients: Family, tunnel: Tunnel) -> ForwardingMode:
    if method is not Forwarding.TUN:
        return ForwardingMode(Forwarding.NAT if method is Forwarding.FNAT else method, family, family)
    # Only GRE's header grows with a checksum.
    checksum = tunnel.checksum if tunnel.type is TunnelType.GRE else Tunnel().checksum
    return ForwardingMode(method, family, clients, Tunnel(tunnel.type, checksum=checksum))


def is_observable(rs: RealServer) -> bool:
    """Return False for a tunnel with remote checksums.

    Its GUE header has no fixed length, so the rules cannot find the client's packet inside.
    """
    return rs.forwarding is not Forwarding.TUN or not rs.tunnel.checksum & TunnelChecksum.REMCSUM


def names_of(service: ServiceState, rs: RealServer) -> Iterator[tuple[ForwardingMode, bytes]]:
    """Yield a server's address with each of its ports, or alone if clients choose the port."""
    address = rs.endpoint.address
    port = rs.endpoint.port
    # A group has a family and port in each line. Without a group the set is empty, and the loop runs once,
    # with the service's family and the server's port.
    families_and_ports = {
        (entry.addresses.family if entry.addresses else entry.family, entry.port) for entry in service.members
    }
    for family, virtual_port in families_and_ports or {(None, port)}:
        mode = mode_of(rs, family or service.vs.family)
        # Only NAT can send packets to another port than the one that the client has used.
        server_port = port if mode.sees_answers and port else virtual_port
        yield mode, encode_endpoint(address, server_port) if server_port else address.packed


class Members:
    """An index of the servers of the observed services, by mode and name.

    A name leads to several `ServerState` objects if several services use the same server. `groups` has the
    local addresses of FULLNAT.
    """

    def __init__(
        self, services: Iterable[ServiceState] = (), groups: Mapping[str, LocalAddressGroup] | None = None
    ) -> None:
        self.services = [service for service in services if service.vs.observe_clients]
        self._groups = groups or {}
        self.by_mode: dict[ForwardingMode, dict[bytes, tuple[ServerState, ...]]] = {}
        for service in self.services:
            self._add(service)

    def _add(self, service: ServiceState) -> None:
        for server in service.servers:
            if not is_observable(server.rs):
                continue
            for mode, name in set(names_of(service, server.rs)):
                names = self.by_mode.setdefault(mode, {})
                names[name] = (*names.get(name, ()), server)

    def after_change(self, former: Mapping[ServiceState, VirtualServer]) -> Members:
        """Return the index after some services have got other servers.

        `former` has the previous configuration of each of these services. The result is a copy, because other
        threads may be reading this index.
        """
        members = Members(groups=self._groups)
        members.services = self.services
        members.by_mode = {mode: names.copy() for mode, names in self.by_mode.items()}
        for service, vs in former.items():
            former_names = {entry for rs in vs.real_servers for entry in names_of(service, rs)}
            for mode, name in former_names:
                names = members.by_mode.get(mode, {})
                # Keep the servers of other services. A removed server's `service` is None.
                others = tuple(
                    server for server in names.pop(name, ()) if server.service not in (None, service)
                )
                if others:
                    names[name] = others
            members._add(service)
        members.by_mode = {mode: names for mode, names in members.by_mode.items() if names}
        return members

    @cached_property
    def _sorted_names(self) -> dict[ForwardingMode, list[bytes]]:
        return {mode: sorted(names) for mode, names in self.by_mode.items()}

    def _names_at(self, mode: ForwardingMode, host: bytes) -> list[bytes]:
        """Return the names that begin with the address `host`. They are adjacent in the sorted list."""
        names = self._sorted_names.get(mode, [])
        return names[bisect_left(names, host) : bisect_left(names, host + BEYOND_PORTS)]

    def of(self, target: Target) -> list[tuple[ServiceState, ServerState]]:
        """Return each service that has this target, with its server."""
        names = self.by_mode.get(target.mode, {})
        address = target.key[: LENGTH[target.mode.server_family]]
        virtual = target.virtual
        found = [
            (server.service, server)
            for server in names.get(address + target.key[PADDED_PORT], ()) + names.get(address, ())
            if server.service is not None and (virtual is None or _serves(server.service, virtual))
        ]
        if target.source is None:
            return found
        return [(service, server) for service, server in found if self._uses(service.vs, target.source)]

    def _uses(self, vs: VirtualServer, local: Address) -> bool:
        group = self._groups.get(vs.local_address_group or "")
        return vs.has_fullnat and group is not None and any(local in line for line in group.addresses)

    def hosts(self) -> set[bytes]:
        hosts = set[bytes]()
        for mode, names in self.by_mode.items():
            length = LENGTH[mode.server_family]
            hosts.update(name[:length] for name in names)
        return hosts

    def others_on_host(self, target: Target) -> list[Target]:
        """Return the other targets of its host, as far as the file names their ports and addresses."""
        if target.source is not None:
            return []
        mode = target.mode
        host = target.host
        keys = set[bytes]()
        for name in self._names_at(mode, host):
            if name == host:  # clients choose the port
                continue
            for server in self.by_mode[mode][name]:
                if server.service is None:  # removed
                    continue
                if mode.sees_answers:
                    keys.add(name)
                elif server.service.vs.endpoint is not None:
                    keys.add(host + server.service.vs.endpoint.address.packed + name[PADDED_PORT])
        return [Target(mode, key) for key in sorted(keys - {target.key})]


def _serves(service: ServiceState, address: Address) -> bool:
    """Tell whether a service may have this virtual address. A firewall mark may stand for any address."""
    if service.vs.endpoint is not None:
        return service.vs.endpoint.address == address
    group_entries = service.members
    return not group_entries or any(
        entry.addresses is None or address in entry.addresses for entry in group_entries
    )


def exempt_services(config: Config) -> Iterator[VirtualServer]:
    """Yield the virtual servers without `redispatch` that share a server's port with one that has it.

    With `redispatch`, the rules drop a server's refusal of a SYN, so that the client tries again. The rules
    match by server, so the clients of these virtual servers need an exemption.
    """
    ports: dict[Address, set[int]] = {}
    without_redispatch = [vs for vs in config.virtual_servers if not vs.redispatch]
    if not without_redispatch:
        return
    for vs in config.virtual_servers:
        if vs.redispatch:
            for rs in vs.real_servers:
                ports.setdefault(rs.endpoint.address, set()).add(rs.endpoint.port)
    if not ports:
        return

    def is_shared(server: Endpoint) -> bool:
        used = ports.get(server.address, ())
        # Port 0 means that clients choose the port, so it overlaps with every port.
        return bool(used) and (not server.port or 0 in used or server.port in used)

    for vs in without_redispatch:
        if any(is_shared(rs.endpoint) for rs in (*vs.real_servers, vs.sorry_server) if rs is not None):
            yield vs
