"""A trial's rules for a whole service: its quorum, its limits and its access lists. Pure.

A trial is a reload that is watched, and rolled back if a rule yields a `critical` finding. `old` and `new`
are a service before and after the reload, and `before` and `after` the whole node. A service `is_checked`
once its new health checks have a verdict. An `unverified` finding is only a note for the operator.

A server `is_in_pool` if it may get new connections. Its `source` names the list in DNS or etcd (also called a
pool) from which it comes, and is "" for a server of the file. A *retained* server still gets clients although
its source no longer lists it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keepalive_py.daemon.trial.findings import critical, describe_clients, describe_connections, unverified
from keepalive_py.daemon.trial.server_rules import evaluate_servers
from keepalive_py.daemon.trial.views import NodeView, ServiceView
from keepalive_py.net import Protocol
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem, Severity

LISTING_TIME: Final = 10.0  # s for which a changed pool may wait for its first servers and their checks
MIN_DROPPED: Final = 5  # attempts to connect; fewer may be those of one client
LIMIT_TIME: Final = 2.0  # s over which a limit is evaluated at least, so that one burst does not decide


def evaluate_service(
    key: ServiceKey, service: ServiceView, before: NodeView, after: NodeView
) -> Iterator[Problem]:
    """Yield the findings about one service of the new configuration."""
    old = before.services.get(key)
    if key in after.unaffected:
        if has_gone_down(key, before, after):
            yield unverified("has lost its quorum, but the edit does not concern it", key)
        return
    # `ha_suspend` suspends the checks of a service while this node does not have its address.
    if service.is_suspended or awaits_first_checks(service, after):
        return
    if service.is_emptied:
        yield from _evaluate_emptied_service(key, old, service)
        return
    yield from _evaluate_limits(key, service)
    yield from _evaluate_active_service(key, old, service, after.blind_spot)
    if after.age >= LISTING_TIME and newly_depends_on_retained(old, service):
        yield from _evaluate_listed_servers(key, service)


def has_gone_down(key: ServiceKey, before: NodeView, after: NodeView) -> bool:
    """Return whether the service has lost its quorum at some time since the change.

    That counts even if it is up again, because the state of its address lags a moment behind.
    """
    was_down = after.services[key].was_down or not after.services[key].is_up
    return was_down and key in before.services and before.services[key].is_up


def awaits_first_checks(service: ServiceView, view: NodeView) -> bool:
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
        yield critical(Problem("service_emptied", what, str(key), describe_clients(old), remedy))
    elif new.is_changed:
        yield unverified("has no server with a weight, so its settings were not tried", key)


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
        yield critical(problem)
    elif counts.dropped:
        yield problem
    elif not counts.admitted:
        yield unverified(f"no new connection was counted to try its lower {limits}", key)


def _evaluate_active_service(
    key: ServiceKey, old: ServiceView | None, new: ServiceView, blind_spot: str
) -> Iterator[Problem]:
    if old is not None:
        yield from _evaluate_access_lists(key, new)
    was_up = old is not None and old.is_up
    if was_up and not new.is_up:
        remedy = "correct its servers, health checks or quorum"
        yield critical(Problem("quorum_lost", "has lost its quorum", str(key), _check_failure(new), remedy))
        return
    if not new.is_up:
        if new.is_changed:
            yield unverified("has no quorum, so its settings were not tried", key, _check_failure(new))
        return
    if not was_up and not new.is_checked:
        return  # its servers begin in the pool, but no client has relied on them yet
    yield from evaluate_servers(key, old, new, had_clients=was_up)
    if new.is_changed and old is not None and was_up:
        yield from _evaluate_edited_pool(key, old, new)
    if new.is_changed and not _has_served(key, new):
        yield _unseen_service(key, new, blind_spot)


def _evaluate_access_lists(key: ServiceKey, service: ServiceView) -> Iterator[Problem]:
    """Evaluate changed access lists. Denying a few recent clients is their purpose and is only reported;
    denying most of them is a failure.
    """
    if service.has_new_access_list and not service.clients:
        yield unverified("its access lists have changed, and no recent client is known to try them", key)
    if not service.denied:
        return
    what = f"an access list denies {len(service.denied)} of its {len(service.clients)} recent clients"
    evidence = next(iter(service.denied.values()))
    problem = Problem("clients_denied", what, str(key), evidence, "correct the list", Severity.NOTE)
    denies_most = 2 * len(service.denied) > len(service.clients)
    yield critical(problem) if denies_most else problem


def _check_failure(service: ServiceView) -> str:
    for endpoint, server in service.servers.items():
        if server.check_failure:
            return f"{endpoint}: {server.check_failure}"
    return ""


def _evaluate_edited_pool(key: ServiceKey, old: ServiceView, new: ServiceView) -> Iterator[Problem]:
    """Report the edits that may be intended, but can harm clients although their handshakes complete."""
    for endpoint, server in old.servers.items():
        if endpoint not in new.servers and server.connections and not server.source:
            evidence = describe_connections(server.connections)
            yield unverified("is removed while it has clients", f"{endpoint} of {key}", evidence)
    # DNS and etcd add and remove servers at any time. That is not the edit's doing, unless the source is new.
    old_sources = {server.source for server in old.servers.values() if server.source}
    for endpoint, server in new.servers.items():
        is_added_by_edit = endpoint not in old.servers and server.source not in old_sources
        if is_added_by_edit and server.is_in_pool:
            what = "is new, and a trial cannot tell whether the right application answers there"
            yield unverified(what, f"{endpoint} of {key}")
    if new.was_down:
        yield unverified("had no quorum until its first health checks had passed", key)
    for keyword in new.untestable:
        yield unverified(f"has another `{keyword}`, whose effect a trial cannot see", key)


def _has_served(key: ServiceKey, service: ServiceView) -> bool:
    """Return whether a client was seen to get an answer from the service.

    IPVS does not show whether a UDP flow was answered, so the count of outgoing packets is used for UDP.
    """
    if key.protocol is Protocol.UDP and service.counts.admitted and service.counts.packets_out:
        return True
    return any(server.completed for server in service.servers.values())


def _unseen_service(key: ServiceKey, service: ServiceView, blind_spot: str) -> Problem:
    """Report that no client was seen to be served. `blind_spot` is why handshakes are unknown, or ""."""
    if service.counts.admitted:
        return unverified("new clients arrive, but none was seen to get an answer", key, blind_spot)
    if key.protocol is Protocol.UDP and service.counts.packets_in:
        return unverified("only the clients from before the change were seen", key)
    what = "no client was seen to connect"
    if any(server.is_probe_answered for server in service.servers.values()):
        return unverified(what, key, "its servers answer probes, but the return path to clients is untested")
    return unverified(what, key, blind_spot or "no probe could test the path to its servers")


def newly_depends_on_retained(old: ServiceView | None, new: ServiceView) -> bool:
    return old is not None and _has_only_retained_servers(new) and not _has_only_retained_servers(old)


def _has_only_retained_servers(service: ServiceView) -> bool:
    serving = [
        server for server in service.servers.values() if server.is_in_pool and not server.is_idle_backup
    ]
    return bool(serving) and not any(server.is_listed for server in serving)


def _evaluate_listed_servers(key: ServiceKey, service: ServiceView) -> Iterator[Problem]:
    """Fail a service that works only through retained servers, if its pool lists only failed ones, or none.

    The retained servers hide a wrong pool from the clients, but only until their next deployment. A listed
    server whose check has no verdict yet may still take over, so it prevents the failure.
    """
    listed = [server for server in service.servers.values() if server.is_listed and not server.is_idle_backup]
    if all(server.check_failure for server in listed):
        what = "works only through former servers that its pool no longer lists"
        remedy = "correct the name, the networks and the health checks of its pool"
        yield critical(Problem("quorum_lost", what, str(key), _check_failure(service), remedy))


def evaluate_undecided_services(before: NodeView, after: NodeView) -> Iterator[Problem]:
    """Evaluate the services that are still undecided when the trial's time is over.

    A service that is heading for an outage fails the trial, because nobody would undo the change later. A
    check that is merely slow is only reported: it has shown no fault, and otherwise the same edit could never
    pass.
    """
    served = {key.endpoint.address for key, old in before.services.items() if key.endpoint and old.is_up}
    # Of the addresses that were served, those whose state is provisional until checks have their results.
    undecided = {address for address, vip in after.addresses.items() if vip.is_undecided} & served
    waited = f"no result after {after.age:.0f} s"
    remedy = "correct its servers and health checks, or give the trial more time"
    for key, service in after.services.items():
        if key in after.unaffected or service.is_suspended:
            continue
        old = before.services.get(key)
        holds_up_address = key.endpoint is not None and key.endpoint.address in undecided
        if newly_depends_on_retained(old, service):
            what = "still depends on former servers that its pool no longer lists"
        elif service.is_checked:
            continue
        elif service.is_about_to_fail and (holds_up_address or (old is not None and old.is_up)):
            what = "keeps its quorum only until its failing health checks have used up their retries"
        elif holds_up_address and not service.is_up:
            what = "has no working server yet, and can still make the node withdraw its address"
        else:
            yield unverified("has new health checks that have not ended", key, waited)
            continue
        yield critical(Problem("verdict_open", what, str(key), waited, remedy))
