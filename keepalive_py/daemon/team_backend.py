"""The control API's backend for a team: a token that is limited to named virtual servers.

A spelling is a virtual server as the log or the table writes it, such as its address and port. A token lists
virtual servers by their `name` setting instead.

`TeamBackend` lists each method and field that it passes on, so whatever is added to the daemon stays hidden
from limited tokens. Each resource of the API declares a scope, which says what a limited token may do with
it, and a resource without a scope refuses such tokens. `tests/unit/daemon/test_team_tokens.py` fails if a
route has no scope, or if the test has no request for a route about services.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

from keepalive_py import __version__, shapes
from keepalive_py.control.backend import Json
from keepalive_py.control.event_log import EventLog
from keepalive_py.control.http.compressed_body import CompressedBody
from keepalive_py.control.http.errors import out_of_scope
from keepalive_py.control.http.json_rows import encode_rows
from keepalive_py.control.metrics import Exposition, client_metrics, problem_metrics, server_handshake_metrics
from keepalive_py.daemon.control_backend import ROWS, ControlBackend, count_servers
from keepalive_py.daemon.overrides.requests import target_of
from keepalive_py.daemon.status.context import SnapshotContext
from keepalive_py.daemon.status.initial_counts import NO_HANDSHAKES
from keepalive_py.daemon.status.team_problems import problems_of
from keepalive_py.dataplane.access.component import AccessLists
from keepalive_py.diagnosis.component import Diagnosis
from keepalive_py.health.messages.names import vs_name
from keepalive_py.node.component import Node
from keepalive_py.plan.selection import Selector
from keepalive_py.system import clocks
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["TeamBackend"]

# A team gets this text instead of the real error, which may name another team's service.
TROUBLE: Final = "the table of the node is not up to date"
NO_VRRP: Final[Json] = {"instances": [], "groups": {}, "drained": ""}


class TeamBackend:
    """The part of `control.backend.Backend` that resources with the scope SERVICES use, limited to the
    virtual servers with one of these `names`.

    Fields that a team must not see, such as `drift`, `config_files` and `vrrp`, are present but empty.
    """

    def __init__(self, backend: ControlBackend, context: SnapshotContext, names: frozenset[str]) -> None:
        self._backend = backend
        self._balancer = context.balancer
        self._components = context.components
        self._names = names

    @property
    def event_log(self) -> EventLog:
        """The unfiltered log of all events.

        A stream of events outlasts the request for which this backend was made, so the resource filters them.
        """
        return self._backend.event_log

    def _select(self, service: str = "", server: str = "", state: str = "") -> Selector:
        return self._balancer.select(service, server, state, self._names)

    def _belongs_to_team(self, spelling: str) -> bool:
        return self._balancer.name_of(spelling) in self._names

    def _team_items(self, by_service: Mapping[str, Any]) -> Json:
        return {spelling: value for spelling, value in by_service.items() if self._belongs_to_team(spelling)}

    def _problems(self) -> list[shapes.Problem]:
        problems = problems_of(self._components.problems(), self._belongs_to_team, self._address_states())
        return [problem.as_json() for problem in problems]

    def _address_states(self) -> dict[str, str]:
        """Return the states of those addresses of these services that BGP or VRRP brings to this node."""
        states = self._components.get(Node).states()
        services = self._select().services(self._balancer.services)
        addresses = [address for service in services for address in service.virtual_addresses()]
        return {str(address): states[address].value for address in addresses if address in states}

    def status(self) -> shapes.TeamStatus:
        balancer = self._balancer
        writer = balancer.writer
        services = list(self._select().services(balancer.services))
        spellings = {vs_name(service.vs) for service in services}
        identities = {service.vs.identity for service in services}
        return {
            "version": __version__,
            "host": os.uname().nodename,
            "uptime_seconds": self._backend.uptime_seconds,
            "reloads": balancer.statistics.reloads,
            # `emptied` has the services that overrides have left without a usable server.
            **count_servers(services, len(identities & balancer.overrides.emptied)),
            "table": {
                "dataplane": writer.dataplane.name,
                "in_sync": writer.is_synced and not writer.error,
                "trouble": TROUBLE if writer.error or writer.refused else "",
                "drift": [],
            },
            "overrides": sum(service in spellings for service, _ in balancer.overrides.overrides.by_key),
            "addresses": self._address_states(),
            "problems": self._problems(),
            "refused_packets": self._team_items(self._components.get(AccessLists).status()),
            "config_files": [],
        }

    async def listing(self, resource: str, request: Mapping[str, Any]) -> list[bytes]:
        selector = self._select(
            request.get("service", ""), request.get("server", ""), request.get("state", "")
        )
        context = await self._backend.read_context(selector)
        head: Json = {"at": round(clocks.now(), 3)}
        if resource == "overview":
            head |= {"summary": self.status(), "announcer": None, "vrrp": NO_VRRP, "cluster": None}
        return await encode_rows(head, resource, ROWS[resource](context, selector))

    async def metrics(self, *, servers: bool = True) -> CompressedBody:
        out = Exposition()
        problem_metrics(out, self._problems())
        diagnosis = self._components.get(Diagnosis)
        # `diagnosis.status` counts the sampled handshakes of each service by their result.
        # A service that has had no handshake yet gets zeros, so that its metrics exist.
        handshakes = {str(key): NO_HANDSHAKES for key in diagnosis.services_without_handshakes()}
        client_metrics(
            out,
            self._team_items(self._components.get(AccessLists).status()),
            self._team_items({**handshakes, **diagnosis.status()}),
        )
        if servers:
            time_slice = TimeSlice()
            for service, server, results in diagnosis.handshakes_by_server():
                if self._belongs_to_team(service):
                    server_handshake_metrics(out, service, server, results)
                await time_slice.checkpoint()
        context = await self._backend.metrics_context(servers=servers)
        services = list(self._select().services(self._balancer.services))
        return await self._backend.add_services(out, context, services, servers=servers)

    def run_checks(self, service: str, server: str) -> int:
        return self._backend.run_checks(service, server, self._names)

    async def list_overrides(self, request: Mapping[str, Any]) -> shapes.Overrides:
        selector = self._select(request["service"], request["server"])
        return await self._backend.describe_overrides(request, selector, self._names)

    async def create_override(self, request: Mapping[str, Any], by: str) -> Json:
        _require_server(request)
        return await self._backend.override_server(request, by, self._names)

    async def delete_override(self, request: Mapping[str, Any], by: str) -> Json:
        _require_server(request)
        deleted = await self._backend.end_requests(self._names).delete(request, by)
        # `peer_warning` says whether other nodes, which lack this change, may get the same clients.
        return {**deleted, **self._backend.peer_warning()}


def _require_server(request: Mapping[str, Any]) -> None:
    if target_of(request) != "server":
        raise out_of_scope("a token for some services cannot drain an address or the node")
