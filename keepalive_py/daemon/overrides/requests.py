"""Validates the requests to drain, disable or weight real servers, and passes them to the `store`.

The API calls `create`, `delete` and `describe` of `OverrideRequests`. An `Override` is one such order of an
operator, and its `Key` says to which servers it applies:

    ("[192.0.2.1]:tcp:80", "10.0.0.5:80")    one real server of one virtual server
    ("", "10.0.0.5")                         each port of that address, in all virtual servers

A server can have several overrides with different reasons, and the strictest one *prevails*. The collection
`Overrides` has these views:

    all_of(key)         all overrides with this key
    by_key[key]         the one of them that prevails
    of(vs, endpoint)    the override in force for a real server, among all keys that match it
    after(new)          a copy with the `new` overrides, to test a request before it is stored

A *team* is an API token that is limited to some virtual servers. A *service* is a virtual server. An override
is *locked* for a team if an operator has taken the server out with it: by a drain, a disable or weight 0.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from keepalive_py import shapes
from keepalive_py.cluster.membership import Membership
from keepalive_py.control.ending_command import ending_command
from keepalive_py.control.http.errors import ApiError, bad_request, out_of_scope
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.overrides.listing import OverrideListing
from keepalive_py.daemon.overrides.outcome import idle_servers, is_in_table, remaining_overrides
from keepalive_py.daemon.overrides.refusals import abbreviate, no_such_reason, too_many_overrides
from keepalive_py.daemon.overrides.targets import Targets
from keepalive_py.daemon.status.snapshot import SnapshotContext
from keepalive_py.dataplane.change_limits import broken_promise, impossible_override
from keepalive_py.health.actors import exceeds_limit, reason_to_end
from keepalive_py.health.decision import decide
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.override import Action, Key, Override, Overrides, permitted_weight, with_override
from keepalive_py.health.service_state import ServiceState, Tier
from keepalive_py.net import Address, Endpoint
from keepalive_py.plan.selection import Selector, parse_name

__all__ = ["OverrideRequests", "target_of"]

SYNC_TIMEOUT: Final = 5.0  # seconds
MAX_CANDIDATES: Final = 100  # usable servers of a pool among which one is chosen that has to stay

Json = dict[str, Any]


def target_of(request: Mapping[str, Any]) -> str:
    """Return which of `server`, `vip` and `node` is given. Raises ApiError unless it is exactly one."""
    targets = [name for name in ("server", "vip", "node") if request[name]]
    if len(targets) != 1:
        more = ", and no more" if targets else ""
        raise bad_request("bad-target", f"give one of `server`, `vip` and `node`{more}")
    if request["service"] and targets[0] != "server":
        raise bad_request("bad-target", f"`service` belongs to a `server`, not to a {targets[0]}")
    return targets[0]


class OverrideRequests:
    """The handlers of these requests. A request names a `server`, and optionally a `service`. The methods
    raise ApiError.

    `by` names the caller. With a `membership`, a request changes all nodes of the cluster, unless it is
    `local`.

    `names` are the virtual servers of a team, and no others are visible then. A team's override for all
    virtual servers becomes one override for each of its own, so that it does not affect other users of the
    same real server.
    """

    def __init__(
        self, balancer: LoadBalancer, membership: Membership | None, names: frozenset[str] | None = None
    ) -> None:
        self._balancer = balancer
        self._membership = membership
        self._store = balancer.overrides
        self._team_services = names
        self._targets = Targets(balancer, names)  # turns the names in a request into keys

    async def create(self, request: Mapping[str, Any], by: str) -> Json:
        """Validate and store the overrides of one request.

        In the answer, `replaced` are the overrides that have ended for the new ones, and `prevailing` those
        that stay in force instead of the new ones. `persisted` is False if a local override could not be
        saved for a restart. `_describe_effect` has the other fields.
        """
        overrides = self._build_overrides(request, by)
        for override in overrides:
            if reason := impossible_override(override, self._balancer.writer.dataplane.name):
                raise bad_request("bad-value", reason)
        present = [other for new in overrides for other in self._store.overrides.all_of(new.key)]
        if self._team_services is not None:
            self._refuse_foreign_services(override.key for override in overrides)
            self._refuse_locked(present, by)
        prevailing = self._find_prevailing(overrides, by)
        self._refuse_too_many(overrides)
        guard = None
        if not request["force"]:
            self._refuse_to_empty(overrides, self._store.overrides)
            self._refuse_broken_promises(overrides)
            if overrides[0].strictness > 0:  # it takes servers out
                guard = partial(self._refuse_to_empty, overrides)
        persisted = True
        if self._membership is not None and not request["local"]:
            await self._membership.put_overrides(overrides, guard)
        else:
            persisted = await self._store.put(*overrides)
        return {
            "overrides": [override.as_json() for override in overrides],
            "replaced": [other.as_json() for other in present if overrides[0].replaces(other)],
            "prevailing": [override.as_json() for override in prevailing],
            "persisted": persisted,
            **await self._describe_effect(request, is_shared=overrides[0].cluster),
        }

    def _build_overrides(self, request: Mapping[str, Any], by: str) -> list[Override]:
        """Return one override for each target of the request. They differ only in their keys."""
        action = Action(request["action"])
        needs_weight = action is Action.WEIGHT
        has_weight = request["weight"] is not None
        if needs_weight != has_weight:
            raise bad_request("bad-value", "`weight` belongs to the action weight, and to no other")
        now = time.time()
        seconds = request["seconds"]
        created_at = self._store.overrides.next_timestamp(now)  # unique, since it orders the overrides
        keys = self._targets.keys_to_create(str(request["service"]), str(request["server"]))
        return [
            Override(
                action=action,
                service=service,
                server=server,
                weight=request["weight"] or 0,
                by=by,
                reason=request["reason"],
                created_at=created_at,
                expires_at=round(now + seconds, 3) if seconds else 0.0,
                cluster=self._membership is not None and not request["local"],
                by_team=self._team_services is not None,
                keep_others=bool(request.get("keep_others")),
                by_token=bool(request.get("by_token")),
            )
            for service, server in keys
        ]

    async def delete(self, request: Mapping[str, Any], by: str) -> Json:
        """End the overrides with one reason. Overrides with other reasons stay, and the answer names them."""
        keys = self._targets.existing_keys(str(request["service"]), str(request["server"]))
        deleted = self._find_to_delete(keys, request, by)
        shared = [override.key for override in deleted if override.cluster]
        is_shared = bool(shared) and not request["local"]
        if self._membership is not None and is_shared:
            await self._membership.delete_overrides(shared, by, deleted[0].reason)
        # Delete from the store whatever the deletion in the cluster has not removed, such as local overrides.
        overrides = self._store.overrides
        still_stored = [override for override in deleted if override in overrides.all_of(override.key)]
        if still_stored:
            await self._store.delete(still_stored, by)
        return {
            "deleted": [override.as_json() for override in deleted],
            **self._describe_remaining(keys, request),
            **await self._describe_effect(request, is_shared=is_shared),
            "persisted": not self._store.unsaved,
        }

    def _describe_remaining(self, keys: Sequence[Key], request: Mapping[str, Any]) -> Json:
        servers = self._targets.servers(str(request["service"]), str(request["server"]))
        return remaining_overrides(self._store.overrides, keys, servers)

    async def _describe_effect(self, request: Mapping[str, Any], *, is_shared: bool) -> Json:
        """Wait for the kernel's table, and return the fields that say what has not happened.

        `applied` tells whether the table has followed in time. `idle` are the servers that get no clients
        for another cause than an override, and `nodes_not_reached` the nodes that do not follow etcd.
        """
        try:
            await asyncio.wait_for(self._balancer.writer.wait_written(), SYNC_TIMEOUT)
            is_written = True
        except TimeoutError:
            is_written = False
        servers = self._targets.servers(str(request["service"]), str(request["server"]))
        return {
            "applied": is_written and is_in_table(self._balancer, servers),
            "idle": idle_servers(servers),
            "nodes_not_reached": self._membership.missing_nodes() if self._membership and is_shared else [],
        }

    def _find_to_delete(self, keys: Sequence[Key], request: Mapping[str, Any], by: str) -> list[Override]:
        """Choose which overrides of these keys a request ends. There is at least one, and all have the same
        reason.

        1. If the request names a reason, only overrides with that reason are candidates.
        2. A team cannot end an override by which an operator has taken the server out.
        3. Candidates with the action that the request names in `prefer` come first. Among them the caller's
           own is chosen, as `reason_to_end` describes. Its reason is the one that ends.

        An error for a missing override says in its details which others remain.
        """
        candidates = [override for key in keys for override in self._store.overrides.all_of(key)]
        if not candidates:
            raise self._nothing_to_delete(request)
        if reason := request.get("reason"):
            reasons = [override.reason for override in candidates]
            if reason not in reasons:
                remaining = self._describe_remaining(keys, request)
                raise no_such_reason(str(request["server"]), reason, reasons, remaining)
            candidates = [override for override in candidates if override.reason == reason]
        if self._team_services is not None:
            self._refuse_foreign_services(keys)
            unlocked = [override for override in candidates if not override.is_locked_for_team(by)]
            if not unlocked:
                self._refuse_locked(candidates, by)
            candidates = unlocked
        action = Action(request.get("prefer") or "drain")
        preferred = [override for override in candidates if override.action is action]
        reason = reason_to_end(preferred or candidates, by)
        return [override for override in candidates if override.reason == reason]

    def _nothing_to_delete(self, request: Mapping[str, Any]) -> ApiError:
        """Return the error for a target without overrides. A narrower or broader target may have some."""
        remaining = self._describe_remaining((), request)
        if not remaining["prevailing"]:
            # The error suggests no similar names, because a similar address is another server.
            return ApiError(404, "not-found", f"there is no override of `{request['server']}`", "", remaining)
        scope = f"in `{request['service']}`" if request["service"] else "in all virtual servers"
        text = f"`{request['server']}` has no override {scope}, but one for another service or port applies"
        hint = f"to end that one: {ending_command(remaining['prevailing'][0])}"
        return ApiError(404, "not-found", text, hint, remaining)

    async def describe(self, context: SnapshotContext, selector: Selector) -> list[shapes.ListedOverride]:
        """Return the overrides, each with the number of its servers and of their connections."""
        listing = OverrideListing(self._balancer, self._membership, self._targets)
        return await listing.describe(context, selector)

    # ------------------------------------------------------------ validation

    def _refuse_foreign_services(self, keys: Iterable[Key]) -> None:
        """Raise ApiError if a team's override would also apply to a virtual server that is not the team's.
        Two blocks can have the same spelling in a key, such as a firewall mark in both families."""
        names = self._team_services or frozenset()
        foreign = {vs_name(service.vs) for service in self._balancer.services if service.vs.name not in names}
        for service, _ in keys:
            if service in foreign:
                raise out_of_scope(f"{service} also stands for a virtual server that is not this token's")

    def _refuse_locked(self, present: Iterable[Override], by: str) -> None:
        """Raise ApiError if this is a team's request, and an operator has taken the server out."""
        if self._team_services is None:
            return
        for override in present:
            if override.is_locked_for_team(by):
                where = override.service or "all virtual servers"
                raise out_of_scope(f"{override.by} has taken {override.server} out of {where}")

    def _find_prevailing(self, new: Sequence[Override], by: str) -> list[Override]:
        """Return the overrides that would prevail over the new ones, which all have the same action and
        weight.

        Raises ApiError for a weight that would have no effect on any server. A request to take servers out is
        accepted even without an effect, because it must still apply when the stricter override ends.
        For example, while a server is disabled for another reason, weight 5 is refused and a drain is stored.
        """
        after = self._store.overrides.after(new)
        applying = dict.fromkeys(self._in_force_for(after, new))
        prevailing = [override for override in applying if override.action_text() != new[0].action_text()]
        has_no_effect = bool(prevailing) and len(prevailing) == len(applying)
        takes_servers_out = new[0].strictness > 0
        if has_no_effect and not takes_servers_out:
            self._refuse_locked(prevailing, by)
            others = [
                f"{other.action_text()} for {other.target_text()} by {other.by}" for other in prevailing
            ]
            text = (
                f"this weight would have no effect, because another override prevails: {abbreviate(others)}"
            )
            command = ending_command(prevailing[0].as_json())
            raise ApiError(409, "no-effect", text, f"if its work is over, end it first: {command}")
        return prevailing

    def _refuse_too_many(self, new: Sequence[Override]) -> None:
        """Raise ApiError beyond the limit of one author. A broken server can always be disabled."""
        for override in new:
            if override.action is Action.DISABLE:
                continue
            present = self._store.overrides.all_of(override.key)
            if exceeds_limit(
                present, with_override(present, override), override.by, by_token=override.by_token
            ):
                raise too_many_overrides(override.target_text(), override.by)

    def _in_force_for(self, overrides: Overrides, named: Iterable[Override]) -> Iterator[Override]:
        """Yield what is in force under `overrides` for each real server that a key of `named` matches."""
        # `matcher` serves only to test whether a server is named, by the usual rules of matching.
        matcher = Overrides()
        matcher.by_key = {override.key: override for override in named}
        servers = {server for _, server in matcher.by_key}
        addresses = {parse_name(server).address for server in servers}
        if not overrides.by_key:
            return
        for service in self._targets.services_with(self._targets.visible_services, servers):
            for state in service.servers:
                endpoint = state.rs.endpoint
                if endpoint.address not in addresses or not matcher.of(service.vs, endpoint):
                    continue
                if applying := overrides.of(service.vs, endpoint):
                    yield applying

    def _refuse_to_empty(self, new: Sequence[Override], present: Overrides) -> set[Address]:
        """Raise ApiError if a virtual server would lose its last usable server.

        Return addresses among which each of these virtual servers has a server that stays.
        """
        after = present.after(new)
        emptied = []
        staying: set[Address] = set()
        servers = [override.server for override in new]
        for service in self._targets.services_with(self._targets.visible_services, servers):
            # A service that already uses its sorry server has no serving real server to lose.
            if service.reported_tier is Tier.SORRY:
                continue
            usable = list(islice(_usable_addresses(service, after), MAX_CANDIDATES))
            if not usable and any(_usable_addresses(service, present)):
                emptied.append(vs_name(service.vs))
            if usable and staying.isdisjoint(usable):
                # At random, so that drains at the same time seldom depend on each other's servers.
                staying.add(random.choice(usable))
        if emptied:
            raise ApiError(
                409,
                "would-empty",
                f"no server would be left that gets connections: {abbreviate(emptied)}",
                "bring another server up first, or use --force",
            )
        return staying

    def _refuse_broken_promises(self, new: Sequence[Override]) -> None:
        """Raise ApiError if the dataplane would treat clients in another way than the action promises.

        For example, a drain should leave TCP connections open, but DPVS resets those of a persistent service.
        For the clients of a server that is out of the table, such as a failed one, nothing changes.
        """
        after = self._store.overrides.after(new)
        dataplane = self._balancer.writer.dataplane.name
        names_by_effect: dict[str, list[str]] = {}
        servers = [override.server for override in new]
        for service in self._targets.services_with(self._balancer.services, servers):
            effect = broken_promise(new[0], service.vs, dataplane)  # all have the same action and weight
            if effect and any(after.of(service.vs, server) in new for server in _servers_in_table(service)):
                names_by_effect.setdefault(effect, []).append(vs_name(service.vs))
        if names_by_effect:
            text = "; ".join(f"{effect}: {abbreviate(names)}" for effect, names in names_by_effect.items())
            raise ApiError(409, "dataplane-differs", text, "select other virtual servers, or use --force")


def _servers_in_table(service: ServiceState) -> list[Endpoint]:
    # `decide` gives each real server its weight in the kernel's table, or None if it is left out.
    weights = zip(service.vs.real_servers, decide(service).weights, strict=True)
    return [rs.endpoint for rs, weight in weights if weight is not None]


def _usable_addresses(service: ServiceState, overrides: Overrides) -> Iterator[Address]:
    """Yield the address of each real server that could serve under these overrides.

    A server counts if it is up, or is kept in the pool despite its failure, unless `observe_clients` has
    ejected it or it is leaving its pool. One that flap damping suppresses counts too, because it would return
    to an empty pool.
    """
    able = (
        server
        for server in service.servers
        if (server.alive or server.kept_despite_failure)
        and server.ejection is None
        and not server.rs.is_leaving
    )
    for server in able:
        if permitted_weight(overrides.of(service.vs, server.rs.endpoint), server.weight):
            yield server.rs.endpoint.address
