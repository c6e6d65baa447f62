"""Describes the running services as the `views` that `evaluation` compares before and after a change.

That comparison is the *trial* of a reload, which is undone if clients suffer. A *block* is the index of a
virtual server in the configuration; several blocks can feed one service in the kernel. A `Member` is a real
server of one service: (key of the service, endpoint).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

from keepalive_py.config.blocks.real_server import Departure
from keepalive_py.config.model import VirtualServer
from keepalive_py.daemon.trial.services import ConfiguredServer, ConfiguredServices
from keepalive_py.daemon.trial.traffic import Traffic
from keepalive_py.daemon.trial.views import Counts, ServerView, ServiceView
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.diagnosis.server_probes import ProbeResult
from keepalive_py.health.decision import tier_of
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.health.verdict import Failed
from keepalive_py.net import Address
from keepalive_py.plan.table import ServiceKey
from keepalive_py.sessions.owners import Member
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["Changes", "ServiceReader", "compare"]


class Changes(NamedTuple):
    """What follows from comparing the two configurations."""

    services: Collection[ServiceKey] = ()  # new or changed
    access_lists: Collection[ServiceKey] = ()  # the services whose lists have changed
    affected: Collection[Member] = ()  # the servers to probe, the most urgent first
    denied: Mapping[ServiceKey, Mapping[Address, str]] = {}  # recent clients that the new lists deny, and why
    lowered_limits: Mapping[ServiceKey, Collection[str]] = {}  # their keywords
    untestable: Mapping[ServiceKey, Collection[str]] = {}  # changed keywords whose effect a trial cannot see


def compare(
    old: ConfiguredServices,
    new: ConfiguredServices,
    clients: Mapping[ServiceKey, Collection[Address]],
    unaffected: Collection[ServiceKey] = (),
) -> Changes:
    """Return what the edit changes. This takes long for a large configuration, so call it in a thread.

    `clients` are the recent clients of each service. The `unaffected` services are left out: the edit does
    not concern them, even if their pools have changed meanwhile.
    """
    changed = new.changed_since(old).difference(unaffected)
    access_lists = {key for key in changed if new.access_lists(key) != old.access_lists(key)}
    denied = {}
    for key in access_lists:
        already_denied = _denied_clients(old, key, clients.get(key, ()))
        denied[key] = _denied_clients(new, key, set(clients.get(key, ())) - already_denied.keys())
    return Changes(
        services=changed,
        access_lists=access_lists,
        affected=[(key, endpoint) for key, endpoint in new.affected_since(old) if key not in unaffected],
        denied=denied,
        lowered_limits={key: new.lowered_limits(key, old) for key in changed},
        untestable={key: new.untestable_changes(key, old) for key in changed},
    )


def _denied_clients(
    services: ConfiguredServices, key: ServiceKey, clients: Collection[Address]
) -> dict[Address, str]:
    """Return the clients that the access lists of a service deny, each with the reason."""
    denied = {}
    for block in services.blocks.get(key, ()):
        vs = services.config.virtual_servers[block]
        policies = Policies(replace(services.config, virtual_servers=(vs,)))
        for client in clients:
            if why := policies.barring(vs, client):
                denied[client] = why
    return denied


class ServiceReader:
    """Joins the configured services with their health and their traffic, either before or after the change.

    `clients` are the addresses of each service's clients from before the change.
    """

    def __init__(self, traffic: Traffic, clients: Mapping[ServiceKey, Collection[Address]]) -> None:
        self._traffic = traffic
        self._clients = clients
        self._were_in_pool: set[Member] = set()  # the servers that were in the pool at some reading
        self._were_down: set[ServiceKey] = set()  # the services that were down at some reading

    async def read(
        self,
        configured: ConfiguredServices,
        states: list[ServiceState],
        changes: Changes,
        unchecked: Collection[ServiceState],
        counts: Mapping[ServiceKey, Counts],
    ) -> dict[ServiceKey, ServiceView]:
        """Return the view of each service.

        `states` must belong to the configuration of `configured`, so no reload may run meanwhile. `unchecked`
        are the virtual servers whose checks have no verdict yet.
        """
        views = {}
        time_slice = TimeSlice()
        for key, blocks in configured.blocks.items():
            service_states = [states[block] for block in blocks]
            servers = {
                endpoint: self._server((key, endpoint), server, states[server.block].servers[server.position])
                for endpoint, server in configured.servers[key].items()
            }
            is_up = any(map(_is_up, service_states))
            if not is_up:
                self._were_down.add(key)
            views[key] = ServiceView(
                servers=servers,
                name=next((state.vs.name for state in service_states if state.vs.name), ""),
                is_changed=key in changes.services,
                is_up=is_up,
                was_down=key in self._were_down,
                is_emptied=all(_is_emptied(state.vs) for state in service_states),
                is_suspended=all(state.suspended for state in service_states),
                is_checked=not any(state in unchecked for state in service_states),
                is_about_to_fail=all(
                    state in unchecked and _is_about_to_fail(state) for state in service_states
                ),
                counts=counts.get(key, Counts()),
                lowered_limits=changes.lowered_limits.get(key, ()),
                untestable=changes.untestable.get(key, ()),
                clients=frozenset(self._clients.get(key, ())),
                denied=changes.denied.get(key, {}),
                has_new_access_list=key in changes.access_lists,
            )
            await time_slice.checkpoint()
        return views

    def _server(self, member: Member, configured: ConfiguredServer, state: ServerState) -> ServerView:
        if state.is_usable:
            self._were_in_pool.add(member)
        probe = self._traffic.probes.get(member, ProbeResult())
        return ServerView(
            path=configured.path,  # forwarding method, port, tunnel and local addresses
            source=state.rs.source,  # its pool in DNS or etcd, if any
            checks=state.rs.checks,
            check_failure=_check_failure(state),
            awaits_check=not state.alive and not state.is_failing,  # as with `alpha` before the first check
            is_in_pool=state.is_usable,
            was_in_pool=member in self._were_in_pool,
            is_idle_backup=_is_idle_backup(state),
            is_listed=state.rs.departure is Departure.NONE,  # DNS or etcd has not dropped it
            is_ejected=state.ejection is not None,
            connections=self._traffic.connections[member],
            completed=self._traffic.completed[member],
            stuck=self._traffic.stuck[member],  # handshakes that did not complete in time
            is_probe_answered=probe.is_answered,
            probe_failure=probe.failure,
        )


def _is_up(state: ServiceState) -> bool:
    # A service is `closed` while its access list cannot be installed.
    return state.is_up and state.usable > 0 and not state.closed


def _is_about_to_fail(state: ServiceState) -> bool:
    """Return whether the quorum holds only because failing checks have retries left."""
    usable = [server for server in state.servers if server.is_usable]
    passing = [server for server in usable if not _is_retried(server)]
    if len(passing) == len(usable) or any(server.rs.is_backup for server in passing):
        return False
    return sum(server.weight for server in passing) < max(1, state.vs.quorum - state.vs.hysteresis)


def _is_retried(state: ServerState) -> bool:
    """Return whether a check of the server has failed, but is still up because it has retries left."""
    return any(
        checker.up and checker.failures and isinstance(checker.last, Failed) for checker in state.checkers
    )


def _is_idle_backup(state: ServerState) -> bool:
    """Return whether it is a backup server, and the servers now in use (the tier) include no backups."""
    return state.rs.is_backup and state.service is not None and not tier_of(state.service).has_backups


def _is_emptied(vs: VirtualServer) -> bool:
    return not any(rs.weight for rs in vs.real_servers)


def _check_failure(state: ServerState) -> str:
    for checker in state.checkers:
        if not checker.up and isinstance(checker.last, Failed):
            return f"{checker.config.KIND} {checker.last.detail or checker.last.reason.value}"
    return ""
