"""Requests that end overrides of real servers: `undrain` and `enable`.

In a cluster, a request without `local` ends the overrides in etcd, and then leaves an `End` there. By that,
`EndFollower` repeats the request on each other node, for the overrides that only that node has.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any, ClassVar, Final

from keepalive_py.cluster.ends import End
from keepalive_py.cluster.membership import Membership
from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.control.ending_command import ending_command
from keepalive_py.control.http.errors import ApiError
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.overrides.outcome import covering, describe_effect, remaining_overrides
from keepalive_py.daemon.overrides.refusals import abbreviate
from keepalive_py.daemon.overrides.returns import Returns
from keepalive_py.daemon.overrides.targets import Targets, server_names
from keepalive_py.health.actors import may_end
from keepalive_py.health.override import Action, Override, Overrides, ended_by
from keepalive_py.system import clocks

__all__ = ["EndFollower", "EndRequests"]

CONFIRM_TIMEOUT: Final = 3.0  # seconds in which another node ends its own override, and publishes that
POLL_INTERVAL: Final = 0.1  # seconds

Json = dict[str, Any]
ByServer = dict[str, list[Override]]
ByNode = dict[str, list[Override]]


class EndRequests:
    """The handler of these requests. The arguments are those of `OverrideRequests`."""

    def __init__(
        self,
        balancer: LoadBalancer,
        membership: Membership | None,
        names: frozenset[str] | None = None,
        returns: Returns | None = None,
    ) -> None:
        self._balancer = balancer
        self._membership = membership
        self._store = balancer.overrides
        self._targets = Targets(balancer, names)
        self._returns = returns

    async def delete(self, request: Mapping[str, Any], by: str) -> Json:
        """End what the request owns within its scope. The answer names the overrides that remain.

        Raises ApiError. Only `still_out`, and a failure of etcd that says so, come after a change.
        """
        end = self._end_of(request, by)
        cluster = None if request.get("local") else self._membership
        if end.created_at is not None and _are_local(self._find_all(end, self._store.overrides)):
            cluster = None  # it names a single override, which no other node has
        async with cluster.turn_for(end.servers) if cluster else contextlib.nullcontext():
            ending, elsewhere, left_elsewhere = await self._end(end, cluster)
        unconfirmed = await _wait_for_peers(cluster, elsewhere) if cluster else []
        deleted = dict.fromkeys(chain(*ending.values()))
        remaining, rest = self._describe_remaining(end, ending, elsewhere, left_elsewhere)
        servers = self._targets.all_servers(end.service, end.servers)
        reply = {
            "deleted": [*(override.as_json() for override in deleted), *_rows(elsewhere)],
            **remaining,
            "elsewhere": _rows(left_elsewhere),
            "persisted": await self._store.saver.flush(),
            **await describe_effect(self._balancer, servers, cluster, unconfirmed),
            "ended": end.id,
        }
        if rest:
            raise self._targets.still_out(rest, reply, by)
        return reply

    async def _end(self, end: End, cluster: Membership | None) -> tuple[ByServer, ByNode, ByNode]:
        """Return what has ended here, and the local overrides of other nodes that end and that stay."""
        known = self._store.overrides
        ending = self._find_all(end, known)
        if cluster is not None:
            try:
                shared = await cluster.read_overrides(end.servers)
            except ApiError as error:
                if _are_local(ending):
                    await self._end_without_etcd(end, ending, error)
                raise
            known = self._store.overrides.after(())
            known.add(shared)
            ending = self._find_all(end, known)
        deleted = list(dict.fromkeys(chain(*ending.values())))
        keeps = (name for name, found in ending.items() if any(map(_is_shared_state, found)))
        end = replace(end, keeps_weights=tuple(keeps))
        elsewhere, left_elsewhere = self._find_on_peers(end, known, deleted, cluster)
        self._refuse(end, ending, known, elsewhere, left_elsewhere)
        if cluster is not None:
            await cluster.delete_overrides([override for override in deleted if override.cluster], end.by)
        # Delete from the store whatever the deletion in the cluster has not removed, such as local overrides.
        self._store.delete(deleted, end.by)
        if self._returns is not None:
            self._returns.begin(end, is_shared=cluster is not None)
        if cluster is not None:
            self._store.followed_ends.add(end.id)
            if self._store.local:
                self._store.saver.save_soon()
            await cluster.put_end(end)
        return ending, elsewhere, left_elsewhere

    def _end_of(self, request: Mapping[str, Any], by: str) -> End:
        now = clocks.now()
        servers = tuple(server_names(request["server"]))
        team_services = self._targets.team_services
        wait = request.get("wait_seconds")
        return End(
            id=secrets.token_hex(8),
            at=round(now, 3),
            servers=servers,
            service=str(request["service"]),
            reason=request.get("reason") or "",
            prefer=request.get("prefer") or Action.DISABLE.value,
            created_at=request.get("created_at"),
            by=by,
            by_token=bool(request.get("by_token")),
            team_services=None if team_services is None else tuple(sorted(team_services)),
            wait_until=now + wait if wait else 0.0,
        )

    def _find_all(self, end: End, known: Overrides) -> ByServer:
        return {name: _find(self._targets, end, name, known) for name in end.servers}

    def _find_on_peers(
        self, end: End, known: Overrides, deleted: Sequence[Override], cluster: Membership | None
    ) -> tuple[ByNode, ByNode]:
        """Return the local overrides of other nodes that the request ends, and those that it leaves."""
        ended: ByNode = {}
        left: ByNode = {}
        for peer in (peer for peer in (cluster.peers() if cluster else ()) if peer.local):
            table = known.after(())
            table.remove(*deleted, *self._store.local, *peer.hidden)
            table.add(peer.local)
            ended[peer.name] = _find_local(self._targets, end, table)
            table.remove(*ended[peer.name])
            within = (self._targets.within(end.service, name, table) for name in end.servers)
            near = (*chain(*within), *covering(table, self._targets.all_servers(end.service, end.servers)))
            left[peer.name] = [override for override in dict.fromkeys(near) if not override.cluster]
        return ended, left

    def _refuse(self, end: End, ending: ByServer, known: Overrides, elsewhere: ByNode, left: ByNode) -> None:
        """Refuse an unknown server, what a team must not end, and a part of an order by name."""
        on_peers = _table_of(chain(*elsewhere.values(), *left.values()))
        for name in (name for name in end.servers if not ending[name]):
            kept = self._targets.within(end.service, name, self._store.overrides)
            if not kept and not on_peers.of_host(name) and not self._targets.servers(end.service, name):
                # The error suggests no similar names, because a similar address is another server.
                raise ApiError(404, "not-found", self._targets.unknown(end.service, name).message)
            self._targets.refuse_locked(kept, end.by)
        deleted = list(chain(*ending.values()))
        own_names = self._targets.team_services or ()
        self._targets.refuse_foreign_services(
            each for each in deleted if not (each.by_name and each.by_team and each.given_as in own_names)
        )
        for override in chain(deleted, *elsewhere.values()):
            if others := self._targets.beyond(end.service, override, known):
                raise self._part_of_name(override, others)

    def _part_of_name(self, override: Override, others: Sequence[str]) -> ApiError:
        names = self._targets.team_services
        if names is not None and override.given_as not in names:
            text = f"the {override.action_text()} of {override.server} also covers another team's service"
            return ApiError(409, "covers-more", text, "ask an operator of the node")
        return ApiError(
            409,
            "covers-more",
            f"the {override.action_text()} of {override.server} was given for `{override.given_as}`, and "
            f"also covers {abbreviate(others)}",
            f"to end it there too, run: {ending_command({**override.as_json(), 'by_name': True})}",
        )

    async def _end_without_etcd(self, end: End, ending: ByServer, error: ApiError) -> None:
        """End this node's own overrides, and raise ApiError, because other nodes may have the same."""
        self._refuse(end, ending, self._store.overrides, {}, {})
        self._store.delete(chain(*ending.values()), end.by)
        await self._store.saver.flush()
        text = f"{error.message}; the override has ended on this node, but other nodes may have one too"
        raise ApiError(
            error.status, error.code, text, "repeat it when etcd is back, or on each node with --local"
        )

    def _describe_remaining(
        self, end: End, ending: ByServer, elsewhere: ByNode, left_elsewhere: ByNode
    ) -> tuple[Json, list[Override]]:
        """Return the fields that say what a deletion has left, and the overrides for which it fails."""
        overrides = self._store.overrides
        ended_on_peers = _table_of(chain(*elsewhere.values()))
        left_on_peers = _table_of(chain(*left_elsewhere.values()))
        fields: dict[str, list[Override]] = {}
        rest: list[Override] = []
        for name, deleted in ending.items():
            servers = self._targets.servers(end.service, name)
            kept = self._targets.within(end.service, name, overrides)
            for field, found in remaining_overrides(overrides, kept, servers).items():
                fields.setdefault(field, []).extend(found)
            left = [*kept, *covering(overrides, servers), *left_on_peers.of_host(name)]
            if not deleted and not ended_on_peers.of_host(name):
                rest += left
            elif end.is_plain and any(each.strictness and not each.reason for each in left):
                rest += (override for override in left if override.strictness)
        described = {
            field: [each.as_json() for each in dict.fromkeys(found)] for field, found in fields.items()
        }
        return described, list(dict.fromkeys(rest))


class EndFollower(Component):
    """Applies the ends that other nodes have left in etcd, each only once."""

    name: ClassVar[str] = "ends of the cluster"

    def __init__(self, balancer: LoadBalancer, returns: Returns, stored: Callable[[], Iterable[str]]) -> None:
        """`stored` returns the ids of the ends that etcd has."""
        self._balancer = balancer
        self._returns = returns
        self._stored = stored
        self._queue: list[End] = []
        self._is_configured = False  # an end needs the services, to know its scope
        balancer.overrides.on_loaded = self._follow

    async def configure(self, config: Config) -> None:
        self._is_configured = True
        self._follow()

    def on_ends(self, ends: list[End]) -> None:
        """Take the ends that have arrived with a change in etcd."""
        self._queue += ends
        if not ends:  # some were deleted
            self._balancer.overrides.followed_ends.intersection_update(self._stored())
        self._follow()

    def _follow(self) -> None:
        store = self._balancer.overrides
        if not self._is_configured or not store.is_loaded:
            return
        queue, self._queue = sorted(self._queue, key=lambda end: end.at), []
        for end in queue:
            if end.id not in store.followed_ends and store.local:
                # A plain `enable` that is repeated would end more, so a restart must know of it.
                store.followed_ends.add(end.id)
                store.saver.save_soon()
                store.delete(
                    _find_local(Targets.of(self._balancer, end), end, store.overrides, whole=True), end.by
                )
            self._returns.begin(end, is_shared=True)


async def _wait_for_peers(cluster: Membership, ending: ByNode) -> list[str]:
    """Return the nodes that still have an override which they should have ended."""
    now = asyncio.get_running_loop().time
    deadline = now() + CONFIRM_TIMEOUT
    while True:
        late = [peer.name for peer in cluster.peers() if set(peer.local) & {*ending.get(peer.name, ())}]
        if not late or now() >= deadline:
            return late
        await asyncio.sleep(POLL_INTERVAL)


def _find(targets: Targets, end: End, server: str, known: Overrides) -> list[Override]:
    """Return the `known` overrides of one server that a request ends, with all parts of orders by name."""
    owned = [
        override
        for override in targets.within(end.service, server, known)
        if may_end(override, end.reason, end.by, by_token=end.by_token)
        and end.created_at in (None, override.created_at)
        and not targets.is_locked(override, end.by)
    ]
    if end.is_plain:
        owned = ended_by(Action(end.prefer), owned, covering(known, targets.servers(end.service, server)))
        if end.prefer == Action.DISABLE.value and server in end.keeps_weights:
            owned = [override for override in owned if override.action is not Action.WEIGHT]
    orders = {override.order for override in owned}
    return [override for override in known.of_host(server) if override.order in orders] if orders else []


def _find_local(targets: Targets, end: End, known: Overrides, *, whole: bool = False) -> list[Override]:
    """Return what a request on another node ends of a node's own overrides. With `whole`, leave out the
    orders that also cover other addresses."""
    found = dict.fromkeys(each for server in end.servers for each in _find(targets, end, server, known))
    earlier = (each for each in found if not each.cluster and each.created_at <= end.at)
    return [each for each in earlier if not (whole and targets.beyond(end.service, each, known))]


def _is_shared_state(override: Override) -> bool:
    return override.cluster and override.action is not Action.WEIGHT


def _are_local(ending: ByServer) -> bool:
    return all(ending.values()) and not any(override.cluster for override in chain(*ending.values()))


def _table_of(overrides: Iterable[Override]) -> Overrides:
    table = Overrides()
    table.add(overrides)
    return table


def _rows(by_node: ByNode) -> list[Json]:
    return [{**each.as_json(), "only_on": node} for node, overrides in by_node.items() for each in overrides]
