"""Compare the node before and after a change, by what its clients get. Pure.

A failure undoes the change on this node, and ends a rollout. Otherwise the same file would reach every node,
and all of them would fail at the same moment.

`trial.NodeTrial` calls `evaluate_change` with two views of the node. Each function `_of_...` yields the
findings about one subject. A critical finding is a failure, and any other is reported as not verified. The
*places* of a problem are its locations, such as services. A *retained* server stays in service although its
pool no longer lists it.

A rollback cures only what the change has caused. So these faults do not count:

- a fault that was there before;
- a fault of a service that the edit cannot affect;
- one server that fails while others work with the same settings.

If the evidence is wrong, a good change has to be tried again, or allowed by `expected_problem`.

A handshake is *stuck* if it stays half open. Clients can fake that, so one completed handshake at the same
server refutes any number of stuck ones. A *probe* is a test connection from the node to a real server. The
*blind spot* is the reason why handshakes and probes are unknown. `views` explains the fields.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from keepalive_py.config.model import Forwarding
from keepalive_py.daemon.trial.views import MAX_COUNTED, NodeView, ServerPath, ServerView, ServiceView
from keepalive_py.dataclasses import replace
from keepalive_py.net import Address, Endpoint, Protocol
from keepalive_py.node.addresses import AddressState, HeldAddress
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem, Severity, merged, service_in

__all__ = ["Evaluation", "evaluate_change"]

MIN_STUCK: Final = 2  # handshakes at one server; a single one may be a stray packet
VRRP_START_TIME: Final = 2.0  # s for which a changed instance may wait for its interface and its trackers
LISTING_TIME: Final = 10.0  # s for which a changed pool may wait for its first servers and their checks
ANSWER_TIME: Final = 10.0  # s for which a changed name server or member of etcd may fail to answer
RIVAL_TIME: Final = 25.0  # s in which VRRP itself notices a second master by its gratuitous ARP
MIN_DROPPED: Final = 5  # attempts to connect; fewer may be those of one client
LIMIT_TIME: Final = 2.0  # s over which a limit is evaluated at least, so that one burst does not decide
MAX_NAMED: Final = 10  # places in one line
# Kinds of the node's problems that `_evaluate_problems` ignores. The rules for services evaluate the same
# faults more exactly, because they know what the edit has changed.
EVALUATED_BY_SERVICE: Final = frozenset({"no_server", "server_refuses", "clients_fail"})


class Evaluation(NamedTuple):
    """The verdict on a change at one moment.

    `failures` undo the change, the likeliest cause first. `unverified` says what the trial could not show.
    `needs_time`: a verdict is still open, so the trial must not pass yet."""

    failures: list[Problem]
    unverified: list[Problem]
    needs_time: bool


class Evidence(enum.Enum):
    """What handshakes and probes say about the path to one server."""

    WORKS = enum.auto()
    FAILS = enum.auto()
    UNKNOWN = enum.auto()


def evaluate_change(before: NodeView, after: NodeView) -> Evaluation:
    """Return what has become worse for clients, and what is unknown."""
    findings = list(_find_changes(before, after))
    failures = []
    unverified = []
    for finding in findings:
        weighed = finding.unless_expected(after.expected_problems)
        if weighed.severity is Severity.CRITICAL:
            failures.append(weighed)
        else:
            unverified.append(weighed)
    names = _names_by_location({**after.services, **before.services}) if findings else {}
    return Evaluation(
        [_with_names(problem, names) for problem in merged(failures)],
        [_with_names(problem, names) for problem in merged(unverified)],
        _needs_time(before, after),
    )


def _names_by_location(services: Mapping[ServiceKey, ServiceView]) -> dict[str, set[str]]:
    names: dict[str, set[str]] = {}
    for key, service in services.items():
        if service.name:
            names[str(key)] = {service.name}
            if key.endpoint is not None:
                names.setdefault(f"VIP {key.endpoint.address}", set()).add(service.name)
    return names


def _with_names(problem: Problem, names: Mapping[str, set[str]]) -> Problem:
    """Return the problem with the names of the services added to its text `where`.

    `all_places` keeps the plain locations, because `expected_problem` is matched against them.
    """
    locations = sorted(
        problem.all_places, key=lambda location: (not problem.has_first_place(location), location)
    )
    labels = []
    for location in locations[:MAX_NAMED]:
        service_names = sorted(names.get(service_in(location), ()))[:MAX_NAMED]
        labels.append(f"{location} ({', '.join(service_names)})" if service_names else location)
    more = f" and {len(locations) - MAX_NAMED} more" if len(locations) > MAX_NAMED else ""
    return replace(problem, where=", ".join(labels) + more, places=problem.all_places)


def _find_changes(before: NodeView, after: NodeView) -> Iterator[Problem]:
    yield from _evaluate_removed_services(before, after)
    for key, service in after.services.items():
        old = before.services.get(key)
        if key in after.unaffected:
            if _has_gone_down(key, before, after):
                yield _unverified("has lost its quorum, but the edit does not concern it", key)
        elif service.is_suspended or _awaits_first_checks(service, after):
            continue
        elif service.is_emptied:
            yield from _evaluate_emptied_service(key, old, service)
        else:
            yield from _evaluate_limits(key, service)
            yield from _evaluate_active_service(key, old, service, after.blind_spot)
            if after.age >= LISTING_TIME and _newly_depends_on_retained(old, service):
                yield from _evaluate_listed_servers(key, service)
    yield from _evaluate_addresses(before, after)
    yield from _evaluate_elections(before, after)
    yield from _evaluate_sources(after)
    yield from _evaluate_problems(before, after)
    if after.is_overdue:
        yield from _evaluate_undecided_services(before, after)


def _needs_time(before: NodeView, after: NodeView) -> bool:
    """Return whether a verdict is still open, so that the trial must go on.

    It waits for name servers and etcd, for new checks and listed servers, for the counts of a lowered limit,
    for elections, and for VRRP instances that are starting.
    """
    if any(failure is None or after.age < ANSWER_TIME for failure in after.unanswered.values()):
        return True
    for key, service in after.services.items():
        if key in after.unaffected:
            continue
        if not service.is_checked or _newly_depends_on_retained(before.services.get(key), service):
            return True
        if service.lowered_limits and service.counts.seconds < LIMIT_TIME:
            return True
    for address, election in after.elections.items():
        if election.is_open or (after.age < RIVAL_TIME and _may_have_unseen_rival(address, before, after)):
            return True
    if after.age >= VRRP_START_TIME:
        return False
    return any(_has_left_vrrp(before.addresses.get(address), vip) for address, vip in after.addresses.items())


def _evaluate_undecided_services(before: NodeView, after: NodeView) -> Iterator[Problem]:
    """Evaluate the services whose verdict is still open when the trial's time is over.

    A service that is heading for an outage fails the trial, because nobody would undo the change later. A
    check that is merely slow is only reported: it has shown no fault, and otherwise the same edit could never
    pass.
    """
    served = {key.endpoint.address for key, old in before.services.items() if key.endpoint and old.is_up}
    undecided = {address for address, vip in after.addresses.items() if vip.is_undecided} & served
    waited = f"no verdict after {after.age:.0f} s"
    remedy = "correct its servers and health checks, or give the trial more time"
    for key, service in after.services.items():
        if key in after.unaffected or service.is_suspended:
            continue
        old = before.services.get(key)
        holds_up_address = key.endpoint is not None and key.endpoint.address in undecided
        if _newly_depends_on_retained(old, service):
            what = "still depends on former servers that its pool no longer lists"
        elif service.is_checked:
            continue
        elif service.is_about_to_fail and (holds_up_address or (old is not None and old.is_up)):
            what = "keeps its quorum only until its failing health checks have used up their retries"
        elif holds_up_address and not service.is_up:
            what = "has no working server yet, and can still make the node withdraw its address"
        else:
            yield _unverified("has new health checks that have not ended", key, waited)
            continue
        yield _critical(Problem("verdict_open", what, str(key), waited, remedy))


def _critical(problem: Problem) -> Problem:
    return replace(problem, severity=Severity.CRITICAL)


def _unverified(what: str, where: object, evidence: str = "") -> Problem:
    return Problem("unverified", what, str(where), evidence, severity=Severity.NOTE)


# ---------------------------------------------------------------- services


def _evaluate_active_service(
    key: ServiceKey, old: ServiceView | None, new: ServiceView, blind_spot: str
) -> Iterator[Problem]:
    if old is not None:
        yield from _evaluate_access_lists(key, new)
    was_up = old is not None and old.is_up
    if was_up and not new.is_up:
        remedy = "correct its servers, health checks or quorum"
        yield _critical(Problem("quorum_lost", "has lost its quorum", str(key), _check_failure(new), remedy))
        return
    if not new.is_up:
        if new.is_changed:
            yield _unverified("has no quorum, so its settings were not tried", key, _check_failure(new))
        return
    if not was_up and not new.is_checked:
        return  # its servers begin in the pool, but no client has relied on them yet
    old_servers = _servers_before(old, new)
    old_pools = {server.source for server in old.servers.values() if server.source} if old else set()
    new = _without_old_probe_failures(old_servers, new)
    yield from _evaluate_checks(key, old_servers, new)
    yield from _evaluate_new_servers(key, old_servers, new, old_pools, had_clients=was_up)
    yield from _evaluate_existing_servers(key, old_servers, new)
    if new.is_changed and old is not None and was_up:
        yield from _evaluate_edited_pool(key, old, new)
    if new.is_changed and not _has_served(key, new):
        yield _unseen_service(key, new, blind_spot)


def _awaits_first_checks(service: ServiceView, view: NodeView) -> bool:
    """Return whether it is too early to evaluate a service that is down.

    A pool that is replaced under `alpha`, or by servers from DNS, begins without its quorum. It gets
    LISTING_TIME for its first checks.
    """
    if service.is_up or service.is_checked or view.age >= LISTING_TIME:
        return False
    return not service.servers or any(server.awaits_check for server in service.servers.values())


def _evaluate_emptied_service(
    key: ServiceKey, old: ServiceView | None, new: ServiceView
) -> Iterator[Problem]:
    if old is not None and old.is_up and old.connections:
        what = "has clients, and is left without a server that has a weight"
        remedy = "give a server a weight; to end the service, remove it, or first drain its servers"
        yield _critical(Problem("service_emptied", what, str(key), _describe_clients(old), remedy))
    elif new.is_changed:
        yield _unverified("has no server with a weight, so its settings were not tried", key)


def _describe_clients(service: ServiceView) -> str:
    clients = f", known clients: {len(service.clients)}" if service.clients else ""
    return _describe_connections(service.connections) + clients


def _describe_connections(count: int) -> str:
    return f"recent connections: {count}" if count < MAX_COUNTED else f"recent connections: at least {count}"


def _evaluate_limits(key: ServiceKey, service: ServiceView) -> Iterator[Problem]:
    """Evaluate the limits that the edit has lowered. Dropping a peak is their purpose and is only reported;
    dropping most clients is a failure.
    """
    if not service.lowered_limits:
        return
    counts = service.counts
    limits = " or ".join(f"`{keyword}`" for keyword in service.lowered_limits)
    evidence = f"{counts.dropped} of {counts.dropped + counts.admitted} attempts to connect"
    if counts.is_full:
        evidence = "all servers are at their `uthreshold`"
    what = f"its lower {limits} turns clients away"
    problem = Problem("clients_dropped", what, str(key), evidence, "raise the limit", Severity.NOTE)
    drops_most = counts.dropped >= MIN_DROPPED and counts.dropped > counts.admitted
    if counts.seconds >= LIMIT_TIME and (drops_most or counts.is_full):
        yield _critical(problem)
    elif counts.dropped:
        yield problem
    elif not counts.admitted:
        yield _unverified(f"no new connection was counted to try its lower {limits}", key)


def _evaluate_edited_pool(key: ServiceKey, old: ServiceView, new: ServiceView) -> Iterator[Problem]:
    """Report the edits that may be intended, but can harm clients although their handshakes complete."""
    for endpoint, server in old.servers.items():
        if endpoint not in new.servers and server.connections and not server.source:
            evidence = _describe_connections(server.connections)
            yield _unverified("is removed while it has clients", f"{endpoint} of {key}", evidence)
    old_pools = {server.source for server in old.servers.values() if server.source}
    for endpoint, server in new.servers.items():
        if endpoint not in old.servers and server.source not in old_pools and server.is_in_pool:
            what = "is new, and a trial cannot tell whether the right application answers there"
            yield _unverified(what, f"{endpoint} of {key}")
    if new.was_down:
        yield _unverified("had no quorum until its first health checks had passed", key)
    for keyword in new.untestable:
        yield _unverified(f"has another `{keyword}`, whose effect a trial cannot see", key)


def _has_served(key: ServiceKey, service: ServiceView) -> bool:
    """Return whether a client was seen to get an answer from the service.

    IPVS does not show whether a UDP flow was answered, so the count of outgoing packets is used for UDP.
    """
    if key.protocol is Protocol.UDP and service.counts.admitted and service.counts.packets_out:
        return True
    return any(server.completed for server in service.servers.values())


def _has_gone_down(key: ServiceKey, before: NodeView, after: NodeView) -> bool:
    """Return whether the service has lost its quorum at some time since the change.

    That counts even if it is up again, because the state of its address lags a moment behind.
    """
    was_down = after.services[key].was_down or not after.services[key].is_up
    return was_down and key in before.services and before.services[key].is_up


def _has_only_retained_servers(service: ServiceView) -> bool:
    serving = [
        server for server in service.servers.values() if server.is_in_pool and not server.is_idle_backup
    ]
    return bool(serving) and not any(server.is_listed for server in serving)


def _newly_depends_on_retained(old: ServiceView | None, new: ServiceView) -> bool:
    return old is not None and _has_only_retained_servers(new) and not _has_only_retained_servers(old)


def _evaluate_listed_servers(key: ServiceKey, service: ServiceView) -> Iterator[Problem]:
    """Fail a service that works only through retained servers, if all its listed servers are down.

    The retained servers hide a wrong pool from the clients, but only until their next deployment. A listed
    server whose check has no verdict yet may still take over, so it prevents the failure.
    """
    listed = [server for server in service.servers.values() if server.is_listed and not server.is_idle_backup]
    if all(server.check_failure for server in listed):
        what = "works only through former servers that its pool no longer lists"
        remedy = "correct the name, the networks and the health checks of its pool"
        yield _critical(Problem("quorum_lost", what, str(key), _check_failure(service), remedy))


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


def _check_failure(service: ServiceView) -> str:
    for endpoint, server in service.servers.items():
        if server.check_failure:
            return f"{endpoint}: {server.check_failure}"
    return ""


def _unseen_service(key: ServiceKey, service: ServiceView, blind_spot: str) -> Problem:
    if service.counts.admitted:
        return _unverified("new clients arrive, but none was seen to get an answer", key, blind_spot)
    if key.protocol is Protocol.UDP and service.counts.packets_in:
        return _unverified("only the clients from before the change were seen", key)
    what = "no client was seen to connect"
    if any(server.is_probe_answered for server in service.servers.values()):
        return _unverified(what, key, "its servers answer probes, but the return path to clients is untested")
    return _unverified(what, key, blind_spot or "no probe could test the path to its servers")


def _evaluate_access_lists(key: ServiceKey, service: ServiceView) -> Iterator[Problem]:
    """Evaluate changed access lists. Denying a few recent clients is their purpose and is only reported;
    denying most of them is a failure.
    """
    if service.has_new_access_list and not service.clients:
        yield _unverified("its access lists have changed, and no recent client is known to try them", key)
    if not service.denied:
        return
    what = f"an access list denies {len(service.denied)} of its {len(service.clients)} recent clients"
    evidence = next(iter(service.denied.values()))
    problem = Problem("clients_denied", what, str(key), evidence, "correct the list", Severity.NOTE)
    denies_most = 2 * len(service.denied) > len(service.clients)
    yield _critical(problem) if denies_most else problem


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
            yield _unverified(
                "is down by its new health checks", f"{endpoint} of {key}", server.check_failure
            )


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
    old_pools: Collection[str],
    *,
    had_clients: bool,
) -> Iterator[Problem]:
    """Fail the trial if a server that the file adds gets clients and does not work.

    Such a server would get clients until its health check has used up its retries, and that would repeat on
    each node. A server that joins one of the `old_pools` (the DNS or etcd pools from before the change) does
    not count: it does not come from the file, so a rollback would not remove it.
    """
    for endpoint, server in new.servers.items():
        is_added_by_file = endpoint not in old and server.source not in old_pools
        gets_clients = server.was_in_pool if had_clients else server.is_in_pool
        if is_added_by_file and gets_clients and _evidence(server) is Evidence.FAILS:
            problem = _failing_path(key, endpoint, server)
            remedy = (
                f"{problem.remedy}; with a health check and `alpha`, a new server waits until it is ready"
            )
            if server.is_idle_backup:
                yield _unverified("has a new backup server that does not work", key, problem.evidence)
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
                yield _unverified("has a changed backup server that does not work", key, cause)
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
    remedy = "check its method, ports and local addresses"
    if server.probe_failure is not None:
        evidence = f"{endpoint}: {server.probe_failure.what}"
        remedy = f"{remedy}, or {server.probe_failure.remedy}"
    elif server.is_ejected:
        evidence = f"{endpoint} was ejected, because its clients fail"
    else:
        evidence = f"{server.stuck} handshakes with {endpoint} are stuck, and none has completed"
    return _critical(Problem("handshakes_fail", what, str(key), evidence, remedy))


def _evaluate_removed_services(before: NodeView, after: NodeView) -> Iterator[Problem]:
    """Evaluate the services that the edit removes.

    A removal is usually intended, and is only reported. But a typo in the address, port or protocol also
    looks like a removal. So it is a failure if the service has clients, and a new service looks like its
    successor.
    """
    added: dict[
        object, list[ServiceKey]
    ] = {}  # the new services, by their name and by their `_server_identities`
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
            yield _critical(Problem("service_moved", what, str(key), _describe_clients(service), remedy))
        elif service.connections or service.clients:
            yield _unverified(f"is removed while it has clients ({_describe_clients(service)})", key)
        else:
            yield _unverified("is removed, and no client of it was seen", key, before.blind_spot)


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


# ---------------------------------------------------------------- addresses


def _evaluate_addresses(before: NodeView, after: NodeView) -> Iterator[Problem]:
    """Report the virtual addresses that the node has lost.

    An address's `blocker` says why this node could not serve it. `is_exclusive` means that one node serves
    it at a time, as with VRRP; the other addresses are announced by BGP.
    """
    # The services of each address: all of them, and those in which a server has a weight.
    on_address: dict[Address, list[ServiceKey]] = {}
    in_use: dict[Address, list[ServiceKey]] = {}
    for key, service in after.services.items():
        if key.endpoint is not None:
            on_address.setdefault(key.endpoint.address, []).append(key)
            if not service.is_emptied:
                in_use.setdefault(key.endpoint.address, []).append(key)
    emptied = on_address.keys() - in_use.keys()
    starting = {
        key.endpoint.address
        for key, service in after.services.items()
        if key.endpoint is not None and key not in after.unaffected and _awaits_first_checks(service, after)
    }

    # The addresses that the node managed before the change.
    for address, old in before.addresses.items():
        new = after.addresses.get(address)
        where = f"VIP {address}"
        if new is None:
            if address in in_use:
                what = "still has services, but this node would never announce or hold it"
                remedy = "put it back into a `prefix` of bgp_announcer, or into its vrrp_instance"
                yield _critical(Problem("address_lost", what, where, remedy=remedy))
        elif address in starting:
            continue
        elif _has_left_vrrp(old, new):
            if after.age >= VRRP_START_TIME:
                what = "this node can no longer be its master"
                yield _critical(
                    Problem("address_lost", what, where, new.blocker, "correct its vrrp_instance")
                )
        elif new.blocker and not old.blocker and not new.is_exclusive and address not in emptied:
            keys = on_address.get(address, [])
            if _is_lost_by_unaffected_service(keys, before, after):
                yield _unverified(
                    "is held back by a service that the edit does not concern", where, new.blocker
                )
                continue
            has_unready = any(key not in before.services and not after.services[key].is_up for key in keys)
            remedy = "fix that cause"
            if has_unready:
                remedy = "start the servers of its new service first, or set `rule any` in bgp_announcer"
            what = "is only the last resort" if new.state is AddressState.LAST_RESORT else "is withdrawn"
            yield _critical(Problem("address_lost", what, where, new.blocker, remedy))
        elif new.state is not AddressState.SERVING and _has_changed_service(after, in_use.get(address, [])):
            yield _unverified("gets no clients on this node", where, f"its state is {new.state.value}")

    # The addresses that the announcer manages only since the change, and now withholds.
    for address, new in after.addresses.items():
        if address not in before.addresses and new.blocker and not new.is_exclusive:
            keys = [key for key in in_use.get(address, []) if key in before.services]
            if any(before.services[key].is_up for key in keys):
                what = "had a working service, and the announcer now withholds it"
                remedy = "fix that cause, or set `rule any` in bgp_announcer"
                yield _critical(Problem("address_lost", what, f"VIP {address}", new.blocker, remedy))

    # The new addresses of services that nothing brings to this node, although it manages other addresses.
    if before.addresses:
        known = {key.endpoint.address for key in before.services if key.endpoint is not None}
        for address in in_use:
            if address not in known and address not in after.addresses:
                yield _unverified("is new, and in no `prefix` or vrrp_instance", f"VIP {address}")


def _evaluate_elections(before: NodeView, after: NodeView) -> Iterator[Problem]:
    for address, election in after.elections.items():
        where = f"vrrp_instance {election.instance}"
        if election.rivals:
            evidence = f"{', '.join(election.rivals)} answers for {address} too"
            remedy = "give the instance the same virtual_router_id on all nodes, and check its peers"
            yield _critical(
                Problem("vrrp_second_master", "another node is master too", where, evidence, remedy)
            )
        elif election.is_open:
            yield _unverified("its election has not ended", where)
        elif _may_have_unseen_rival(address, before, after):
            yield _unverified("has become master, and cannot ask whether another node is too", where)


def _may_have_unseen_rival(address: Address, before: NodeView, after: NodeView) -> bool:
    """Return whether this node has become master of an address for which it cannot ask other hosts."""

    def is_master(view: NodeView) -> bool:
        return address in view.addresses and view.addresses[address].state is AddressState.SERVING

    return not after.elections[address].is_asked and is_master(after) and not is_master(before)


def _is_lost_by_unaffected_service(keys: Collection[ServiceKey], before: NodeView, after: NodeView) -> bool:
    """Return whether an address was lost for a reason outside the edit. `keys` are its services.

    That is so if the edit concerns none of them and removes no service. It is also so if all its edited
    services are up, and one of its services has lost its quorum.
    """
    are_all_unaffected = bool(keys) and all(key in after.unaffected for key in keys)
    if are_all_unaffected and before.services.keys() <= after.services.keys():
        return True
    are_edited_up = all(after.services[key].is_up for key in keys if key not in after.unaffected)
    return are_edited_up and any(_has_gone_down(key, before, after) for key in keys)


def _has_changed_service(view: NodeView, keys: Iterable[ServiceKey]) -> bool:
    return any(view.services[key].is_changed for key in keys)


def _has_left_vrrp(old: HeldAddress | None, new: HeldAddress) -> bool:
    """Return whether this node could serve a VRRP address before the change, and is now unfit to.

    That counts on a backup too: after the same change on the master, no node would be left.
    """
    could_serve = old is not None and old.state in (AddressState.SERVING, AddressState.STANDBY)
    return could_serve and new.is_exclusive and new.state is AddressState.UNFIT


# ---------------------------------------------------------------- problems


def _evaluate_sources(after: NodeView) -> Iterator[Problem]:
    """Evaluate the changed name servers and members of etcd that have not answered (`sources`)."""
    for location, failure in after.unanswered.items():
        if failure is not None and (after.age >= ANSWER_TIME or after.is_overdue):
            yield _critical(failure)
        elif after.is_overdue:
            yield _critical(
                Problem("verdict_open", "has not answered", location, remedy="check that it runs")
            )


def _evaluate_problems(before: NodeView, after: NodeView) -> Iterator[Problem]:
    problems = list(_new_critical_problems(before.problems, after.problems))
    unaffected = set(map(str, after.unaffected)) if problems else set()
    for problem in problems:
        if unaffected.issuperset(map(service_in, problem.all_places)):
            yield _unverified(f"{problem.what}, but the edit does not concern it", problem.where)
        else:
            yield problem


def _new_critical_problems(before: Iterable[Problem], after: Iterable[Problem]) -> Iterator[Problem]:
    known_locations: set[tuple[str, str]] = set()
    # A location can be a line of the file, which an edit moves. So a problem also counts as old if its kind,
    # its evidence and its number of locations are the same.
    known_evidence = set()
    for problem in before:
        if problem.severity is Severity.CRITICAL:
            known_locations.update((problem.kind, location) for location in problem.all_places)
            known_evidence.add((problem.kind, problem.evidence, len(problem.all_places)))
    for problem in after:
        if problem.severity is not Severity.CRITICAL or problem.kind in EVALUATED_BY_SERVICE:
            continue
        if problem.evidence and (problem.kind, problem.evidence, len(problem.all_places)) in known_evidence:
            continue
        if any((problem.kind, location) not in known_locations for location in problem.all_places):
            yield problem
