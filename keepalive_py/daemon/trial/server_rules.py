"""A trial's rules for real servers: do clients still get through to them after the reload? Pure.

The evidence comes from the handshakes of clients, and from probes, which are test connections from this node.
A handshake is *stuck* if it stays half open. Clients can fake that, so one completed handshake at the same
server refutes any number of stuck ones.

A server's `path` is how packets travel to it: method, port, tunnel and local addresses. A `critical` finding
fails the trial, and an `unverified` one is only shown.

A `ServerView` is a server's state before or after the change:

- `completed` and `stuck` count its handshakes. `is_ejected`: `observe_clients` has taken it out.
- `is_in_pool`: it may get new connections. `is_idle_backup`: it gets none while the primary servers work.
- `source` names the DNS or etcd pool that lists it, and is "" for a server from the file.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import Final

from keepalive_py.config.model import Forwarding
from keepalive_py.daemon.trial.findings import critical, unverified
from keepalive_py.daemon.trial.views import ServerPath, ServerView, ServiceView
from keepalive_py.net import Endpoint
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem

MIN_STUCK: Final = 2  # handshakes at one server; a single one may be a stray packet
PATH_REMEDY: Final = "check its method, ports and local addresses"


class Evidence(enum.Enum):
    """What handshakes and probes say about the path to one server."""

    WORKS = enum.auto()
    FAILS = enum.auto()
    UNKNOWN = enum.auto()


def evaluate_servers(
    key: ServiceKey, old: ServiceView | None, new: ServiceView, *, had_clients: bool
) -> Iterator[Problem]:
    """Yield the findings about the servers of a service that is up. `old` is None for a new service.

    `had_clients` says that the service was up before the change.
    """
    old_servers = _servers_before(old, new)
    old_sources = {server.source for server in old.servers.values() if server.source} if old else set()
    new = _without_old_probe_failures(old_servers, new)
    yield from _evaluate_checks(key, old_servers, new)
    yield from _evaluate_new_servers(key, old_servers, new, old_sources, had_clients=had_clients)
    yield from _evaluate_existing_servers(key, old_servers, new)


def _servers_before(old: ServiceView | None, new: ServiceView) -> dict[Endpoint, ServerView]:
    """Return the view from before the change for each server that existed then.

    A server that has only got another port counts as the same server.
    """
    if old is None:
        return {}
    removed = {
        endpoint.address: server for endpoint, server in old.servers.items() if endpoint not in new.servers
    }
    old_servers = {}
    for endpoint in new.servers:
        former = old.servers.get(endpoint) or removed.get(endpoint.address)
        if former is not None:
            old_servers[endpoint] = former
    return old_servers


def _without_old_probe_failures(old: Mapping[Endpoint, ServerView], new: ServiceView) -> ServiceView:
    """Return the service without the probe failures that its servers already had before the change.

    Such a failure says nothing about the change. A server can drop probes and still serve clients, and
    perhaps no client comes during the trial to prove that.
    """
    servers = dict(new.servers)
    for endpoint, former in old.items():
        failure = servers[endpoint].probe_failure
        if failure and former.probe_failure and failure.kind == former.probe_failure.kind:
            servers[endpoint] = replace(servers[endpoint], probe_failure=None)
    return replace(new, servers=servers)


def _evaluate_checks(
    key: ServiceKey, old: Mapping[Endpoint, ServerView], new: ServiceView
) -> Iterator[Problem]:
    """Report the servers that new or changed checks have taken down. That is no failure, because it costs no
    client while the quorum holds.
    """
    for endpoint, server in new.servers.items():
        former = old.get(endpoint)
        is_checked_anew = former is None or (not former.check_failure and former.checks != server.checks)
        if server.check_failure and is_checked_anew:
            yield unverified("is down by its new health checks", f"{endpoint} of {key}", server.check_failure)


def _evidence(server: ServerView) -> Evidence:
    """Return what is known about the path to a server. The first sign that applies decides: clients count
    more than probes, and a completed handshake more than stuck ones.
    """
    # The exception is a failed probe of FULLNAT. It travels exactly as a client's packet does, and tries the
    # local addresses one by one, so it outweighs a completed handshake.
    if server.probe_failure is not None and server.path.forwarding is Forwarding.FNAT:
        return Evidence.FAILS
    if server.is_ejected:
        return Evidence.FAILS
    if server.completed:
        return Evidence.WORKS
    if server.probe_failure is not None or server.stuck >= MIN_STUCK:
        return Evidence.FAILS
    return Evidence.WORKS if server.is_probe_answered else Evidence.UNKNOWN


def _evaluate_new_servers(
    key: ServiceKey,
    old: Mapping[Endpoint, ServerView],
    new: ServiceView,
    old_sources: Collection[str],
    *,
    had_clients: bool,
) -> Iterator[Problem]:
    """Fail the trial if a server that the file adds gets clients and does not work.

    Such a server would get clients until its health check has used up its retries, and that would repeat on
    each node. A server that joins one of the `old_sources` (the DNS or etcd pools from before the change)
    does not count: it does not come from the file, so a rollback would not remove it.
    """
    for endpoint, server in new.servers.items():
        is_added_by_file = endpoint not in old and server.source not in old_sources
        # `was_in_pool` means at any moment since the change, so it includes a server that has failed by now.
        # A service that was not up had no clients to lose, so there only the present state counts.
        gets_clients = server.was_in_pool if had_clients else server.is_in_pool
        if is_added_by_file and gets_clients and _evidence(server) is Evidence.FAILS:
            problem = _failing_path(key, endpoint, server)
            remedy = (
                f"{problem.remedy}; with a health check and `alpha`, a new server waits until it is ready"
            )
            if server.is_idle_backup:
                yield unverified("has a new backup server that does not work", key, problem.evidence)
            else:
                yield replace(problem, remedy=remedy)


def _evaluate_existing_servers(
    key: ServiceKey, old: Mapping[Endpoint, ServerView], new: ServiceView
) -> Iterator[Problem]:
    """Evaluate the servers that existed before the change, and were not failing then.

    They are grouped by their old and new path. The servers of a group serve as a control for each other:

    - If the path has changed, the group is broken if a server fails and none works. If one works, the others
      fail for reasons of their own.
    - If the path is the same, the group is broken only if two servers fail (or its only one), and no server
      of the whole service works.
    """
    groups: dict[tuple[ServerPath, ServerPath], list[Endpoint]] = {}
    for endpoint, server in new.servers.items():
        former = old.get(endpoint)
        if former is None or former.check_failure or _evidence(former) is Evidence.FAILS:
            continue
        if server.is_idle_backup:
            if former.path != server.path and _evidence(server) is Evidence.FAILS:
                cause = _failing_path(key, endpoint, server).evidence
                yield unverified("has a changed backup server that does not work", key, cause)
        elif server.was_in_pool:
            groups.setdefault((former.path, server.path), []).append(endpoint)
    is_service_working = any(_evidence(server) is Evidence.WORKS for server in new.servers.values())
    for (old_path, new_path), members in groups.items():
        evidence = [_evidence(new.servers[endpoint]) for endpoint in members]
        if old_path != new_path:
            is_broken = Evidence.FAILS in evidence and Evidence.WORKS not in evidence
        else:
            # Another part of the file may be the cause, such as a route. That would hit more than one server.
            is_broken = evidence.count(Evidence.FAILS) >= min(2, len(members)) and not is_service_working
            # Without earlier clients or a failed probe, the stuck handshakes may be those of a scanner.
            is_broken &= any(old[member].completed or new.servers[member].probe_failure for member in members)
        if is_broken:
            first = members[evidence.index(Evidence.FAILS)]
            yield _failing_path(key, first, new.servers[first])


def _failing_path(key: ServiceKey, endpoint: Endpoint, server: ServerView) -> Problem:
    what = f"clients do not get through by {server.path.forwarding.value}"
    remedy = PATH_REMEDY
    if server.probe_failure is not None:
        evidence = f"{endpoint}: {server.probe_failure.what}"
        remedy = f"{remedy}, or {server.probe_failure.remedy}"
    elif server.is_ejected:
        evidence = f"{endpoint} was ejected, because its clients fail"
    else:
        evidence = f"{server.stuck} handshakes with {endpoint} are stuck, and none has completed"
    return critical(Problem("handshakes_fail", what, str(key), evidence, remedy))
