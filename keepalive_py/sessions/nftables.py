"""Read the services of the nftables dataplane from the kernel, to tell their connections from others'."""

from __future__ import annotations

import contextlib

from keepalive_py.kernel.codecs.nft_frame import KINDS, decode_endpoint
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import SERVICES_TABLE
from keepalive_py.sessions.proc import Services


def read_services(connections: int) -> Services:
    """Return the services in our nftables table. Raises KeepaliveError, OSError.

    `connections` is the total of all servers, because the kernel does not count them for each server.
    """
    services = Services(in_ipvs=False)
    services.connections[b"", 0] = connections  # under an empty address and port
    with contextlib.closing(NamedTable(SERVICES_TABLE)) as table:
        for kind in KINDS.values():
            for key in map(kind.decode, table.elements(kind.services)):
                services.servers[key] = set()
            if kind.protocol is None:
                # A service by firewall mark is recognised by its servers, which are in its counters' keys.
                for counter_key in table.counters(kind.connections):
                    service = kind.decode(counter_key[: kind.key_length])
                    server = decode_endpoint(counter_key[kind.key_length :], kind.family)
                    services.servers.setdefault(service, set()).add(server)
    return services
