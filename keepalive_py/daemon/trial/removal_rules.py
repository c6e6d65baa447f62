"""A trial's rules for the services that a reload removes. Pure.

A removal is usually intended, and is only reported. But a typo in the address, port or protocol also looks
like a removal. So the trial fails if the service has clients, and a new service looks like its replacement.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from keepalive_py.config.model import Forwarding
from keepalive_py.daemon.trial.findings import critical, describe_clients, unverified
from keepalive_py.daemon.trial.views import NodeView, ServerView, ServiceView
from keepalive_py.net import Endpoint
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem


def evaluate_removed_services(before: NodeView, after: NodeView) -> Iterator[Problem]:
    """Yield one finding for each removed service."""
    # The new services, each listed under its name and under the `_server_identities` of all its servers.
    added: dict[object, list[ServiceKey]] = {}
    for key, service in after.services.items():
        if key not in before.services:
            added.setdefault(service.name, []).append(key)
            for endpoint, server in service.servers.items():
                for identity in _server_identities(key, endpoint, server):
                    added.setdefault(identity, []).append(key)
    for key, service in before.services.items():
        if key in after.services:
            continue
        replacement = _find_replacement(key, service, added) if service.connections else None
        if replacement is not None:
            what = f"has clients, and the file turns it into {replacement}"
            remedy = "correct its first line; or add the new service first, and remove this one later"
            yield critical(Problem("service_moved", what, str(key), describe_clients(service), remedy))
        elif service.connections or service.clients:
            yield unverified(f"is removed while it has clients ({describe_clients(service)})", key)
        else:
            yield unverified("is removed, and no client of it was seen", key, before.blind_spot)


def _find_replacement(
    key: ServiceKey, service: ServiceView, added: Mapping[object, list[ServiceKey]]
) -> ServiceKey | None:
    """Return the new service that has the removed service's name, or more than half of its servers."""
    if service.name and service.name in added:
        return added[service.name][0]
    shared = Counter[ServiceKey]()
    for endpoint, server in service.servers.items():
        shared.update(
            {new for identity in _server_identities(key, endpoint, server) for new in added.get(identity, ())}
        )
    for candidate, count in shared.most_common(1):
        if 2 * count > len(service.servers):
            return candidate
    return None


def _server_identities(key: ServiceKey, endpoint: Endpoint, server: ServerView) -> Iterator[object]:
    """Yield the keys by which a server is recognized after a typo in the first line of its service."""
    yield endpoint
    # With DR and TUN the server's port follows that of the service, so a typo in the port changes the
    # endpoint too. The two addresses still identify the server.
    if key.endpoint is not None and server.path.forwarding in (Forwarding.DR, Forwarding.TUN):
        yield key.endpoint.address, endpoint.address
