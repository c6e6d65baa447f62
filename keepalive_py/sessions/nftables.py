"""The services of the nftables dataplane, as far as they tell its connections from those of others."""

from __future__ import annotations

import contextlib

from keepalive_py.kernel.codecs.nft_frame import KINDS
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
                if key.endpoint is not None and key.protocol is not None:
                    services.virtual.add((key.protocol, key.endpoint.address.packed, key.endpoint.port))
            if kind.protocol is None:
                services.servers_of_marks.update((raw[4:], 0) for raw in table.counters(kind.connections))
    return services
