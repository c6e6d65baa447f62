"""The services of the nftables dataplane, as far as they tell its connections from those of others."""

from __future__ import annotations

import contextlib

from keepalive_py.kernel.codecs.nft_frame import KINDS, decode_endpoint
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import SERVICES_TABLE
from keepalive_py.sessions.proc import Services


def read_services(connections: int) -> Services:
    """`connections` are those of all servers together: the kernel does not count them for each one. Raises
    KeepaliveError, OSError."""
    services = Services(in_ipvs=False)
    services.connections[b"", 0] = connections
    with contextlib.closing(NamedTable(SERVICES_TABLE)) as table:
        for kind in KINDS.values():
            for key in map(kind.decode, table.elements(kind.services)):
                services.servers[key] = set()
            if kind.protocol is None:
                for raw in table.counters(kind.connections):
                    servers = services.servers.setdefault(kind.decode(raw[: kind.key_length]), set())
                    servers.add(decode_endpoint(raw[kind.key_length :], kind.family))
    return services
