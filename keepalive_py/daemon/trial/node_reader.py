"""Describe the running node as the values that the judge of a trial compares."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from keepalive_py.config.blocks.real_server import Departure
from keepalive_py.config.model import VirtualServer
from keepalive_py.daemon.trial.services import ConfiguredServer, ConfiguredServices
from keepalive_py.daemon.trial.traffic import Traffic
from keepalive_py.daemon.trial.views import ServerView, ServiceView
from keepalive_py.dataclasses import replace
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.diagnosis.server_probes import Member, ProbeResult
from keepalive_py.health.decision import tier_of
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.health.verdict import Failed
from keepalive_py.net import Address
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["Changes", "ServiceReader", "compare"]


class Changes(NamedTuple):
    """What follows from the two configurations alone. `affected` are the servers to probe, the most urgent
    first. `barred` has, by service, the recent clients that its new access lists deny."""

    services: Collection[ServiceKey] = ()
    access_lists: Collection[ServiceKey] = ()
    affected: Collection[Member] = ()
    barred: Mapping[ServiceKey, Mapping[Address, str]] = {}


def compare(
    old: ConfiguredServices, new: ConfiguredServices, clients: Mapping[ServiceKey, Collection[Address]]
) -> Changes:
    """This takes long for a large configuration, so call it in a thread."""
    changed = new.changed_since(old)
    access_lists = {key for key in changed if new.access_lists(key) != old.access_lists(key)}
    barred = {}
    for key in access_lists:
        already_barred = _barred(old, key, clients.get(key, ()))
        barred[key] = _barred(new, key, set(clients.get(key, ())) - already_barred.keys())
    return Changes(changed, access_lists, list(new.affected_since(old)), barred)


def _barred(
    services: ConfiguredServices, key: ServiceKey, clients: Collection[Address]
) -> dict[Address, str]:
    barred = {}
    for block in services.blocks.get(key, ()):
        vs = services.config.virtual_servers[block]
        policies = Policies(replace(services.config, virtual_servers=(vs,)))
        for client in clients:
            if why := policies.barring(vs, client):
                barred[client] = why
    return barred


class ServiceReader:
    """Joins the configured services with their health and their traffic, in one phase of a trial.

    `clients` are those from before the change."""

    def __init__(self, traffic: Traffic, clients: Mapping[ServiceKey, Collection[Address]]) -> None:
        self._traffic = traffic
        self._clients = clients
        self._pooled: set[Member] = set()  # the servers that were in the pool at some reading

    async def read(
        self,
        configured: ConfiguredServices,
        states: list[ServiceState],
        changes: Changes,
        unchecked: Collection[ServiceState],
    ) -> dict[ServiceKey, ServiceView]:
        """`states` belong to the configuration of `configured`, and no reload may run meanwhile."""
        views = {}
        time_slice = TimeSlice()
        for key, blocks in configured.blocks.items():
            own = [states[block] for block in blocks]
            servers = {
                endpoint: self._server((key, endpoint), server, states[server.block].servers[server.position])
                for endpoint, server in configured.servers[key].items()
            }
            views[key] = ServiceView(
                servers=servers,
                is_changed=key in changes.services,
                is_up=any(map(_is_up, own)),
                is_emptied=all(_is_emptied(state.vs) for state in own),
                is_suspended=all(state.suspended for state in own),
                is_checked=not any(state in unchecked for state in own),
                has_connections=key in self._traffic.connected,
                clients=frozenset(self._clients.get(key, ())),
                barred=changes.barred.get(key, {}),
                has_new_access_list=key in changes.access_lists,
            )
            await time_slice.checkpoint()
        return views

    def _server(self, member: Member, configured: ConfiguredServer, state: ServerState) -> ServerView:
        if state.is_usable:
            self._pooled.add(member)
        probe = self._traffic.probes.get(member, ProbeResult())
        return ServerView(
            path=configured.path,
            source=state.rs.source,
            checks=state.rs.checks,
            check_failure=_check_failure(state),
            is_in_pool=state.is_usable,
            was_in_pool=member in self._pooled,
            is_idle_backup=_is_idle_backup(state),
            is_listed=state.rs.departure is Departure.NONE,
            is_ejected=state.ejection is not None,
            completed=self._traffic.completed[member],
            stuck=self._traffic.stuck[member],
            is_probe_answered=probe.is_answered,
            probe_failure=probe.failure,
        )


def _is_up(state: ServiceState) -> bool:
    return state.is_up and state.usable > 0 and not state.closed


def _is_idle_backup(state: ServerState) -> bool:
    return state.rs.is_backup and state.service is not None and not tier_of(state.service).has_backups


def _is_emptied(vs: VirtualServer) -> bool:
    return not any(rs.weight for rs in vs.real_servers)


def _check_failure(state: ServerState) -> str:
    for checker in state.checkers:
        if not checker.up and isinstance(checker.last, Failed):
            return f"{checker.config.KIND} {checker.last.detail or checker.last.reason.value}"
    return ""
