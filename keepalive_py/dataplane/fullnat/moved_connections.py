"""The numbers of connections of IPVS in a cluster with session replication.

The counters of IPVS are wrong there. They still include a connection that began here and has ended on another
node, and they lack a connection that has moved here. Conntrack is right in both cases, so its counts replace
those of IPVS.
"""

from __future__ import annotations

from dataclasses import replace

from keepalive_py.config.model import Forwarding
from keepalive_py.dataplane.flows import ConnectionCounts
from keepalive_py.dataplane.interface import ServiceCounters
from keepalive_py.plan.table import ServiceKey, Table


def recounted(
    counters: dict[ServiceKey, ServiceCounters], table: Table, counts: ConnectionCounts
) -> dict[ServiceKey, ServiceCounters]:
    """Replace the active and inactive connections of the servers with NAT. Blocks."""
    counts.update(table)
    result = dict(counters)
    for key in counters.keys() & table.keys():
        servers = dict(counters[key].destinations)
        if key.endpoint:  # not a service by firewall mark
            for endpoint in servers.keys() & table[key].destinations.keys():
                if table[key].destinations[endpoint].forwarding is Forwarding.NAT:
                    active, inactive = counts.of((key, endpoint))
                    servers[endpoint] = replace(
                        servers[endpoint], active_connections=active, inactive_connections=inactive
                    )
        result[key] = replace(counters[key], destinations=servers)
    return result
