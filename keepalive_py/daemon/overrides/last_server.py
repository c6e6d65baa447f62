"""The guard that keeps overrides from taking the last server of a service, on any node that has clients.

It judges this node by its own state, and the others by what they have published. It asks no node and waits
for no silent one, so what is unknown never refuses: a node that is missing, has other servers, or has cut its
lists off. A refusal concerns only its request, and `force` passes it.

A server is *doubtful* if it has just joined or left an override, and has not passed its checks since. A
request that would leave only such servers waits for those checks.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from keepalive_py.cluster.membership import Membership
from keepalive_py.cluster.peers import Peer, listed_name
from keepalive_py.control.http.errors import ApiError
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.overrides.refusals import abbreviate
from keepalive_py.daemon.overrides.returns import RETURN_TIME
from keepalive_py.daemon.overrides.targets import Targets
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.override import Override, Overrides
from keepalive_py.health.service_state import ServerState, ServiceState, Tier
from keepalive_py.net import Address

__all__ = ["LastServerGuard"]

CHECK_TIMEOUT: Final = 10.0  # seconds
POLL_INTERVAL: Final = 0.1  # seconds
NEWS_TIME: Final = 1.5  # seconds in which another node follows an end, and publishes that it awaits a check
MAX_CANDIDATES: Final = 100  # usable servers of a pool among which one is chosen that has to stay


@dataclass(frozen=True, slots=True)
class View:
    """The overrides of one node before and after the request. `peer` is None for this node."""

    peer: Peer | None
    before: Overrides
    after: Overrides


@dataclass(slots=True)
class Verdict:
    """The services that would be left with no server, or only with doubtful ones."""

    emptied: list[str] = field(default_factory=list)
    doubtful: list[str] = field(default_factory=list)
    may_recover: bool = True  # each emptied one has a doubtful server that is down
    staying: set[Address] = field(default_factory=set)  # has a usable server of each other service and node
    is_all_served: bool = True  # no service was empty already


class LastServerGuard:
    """Judges one request. Without a `membership` it judges this node alone. Methods raise ApiError."""

    def __init__(self, balancer: LoadBalancer, targets: Targets, membership: Membership | None) -> None:
        self._balancer = balancer
        self._targets = targets
        self._membership = membership

    async def wait_for_checks(self, build: Callable[[], Sequence[Override]]) -> None:
        """Wait while the overrides that `build` returns would leave a service only doubtful servers."""
        now = asyncio.get_running_loop().time
        deadline = now() + CHECK_TIMEOUT
        while True:
            verdict = self._judge(build(), self._balancer.overrides.overrides)
            names = [*verdict.emptied, *verdict.doubtful]
            if not names or not verdict.may_recover:
                return
            if now() >= deadline:
                text = f"only servers that have not passed a check yet would be left: {abbreviate(names)}"
                raise ApiError(409, "would-empty", text, "wait until one of them is up, or use --force")
            await asyncio.sleep(POLL_INTERVAL)

    def check(self, new: Sequence[Override], present: Overrides, is_current: bool) -> set[Address] | None:
        """Refuse if a service would lose its last usable server. This is a `cluster.overrides.Guard`."""
        verdict = self._judge(new, present)
        if not is_current and (verdict.emptied or not verdict.is_all_served):
            return None
        if verdict.emptied:
            raise ApiError(
                409,
                "would-empty",
                f"no server would be left that gets connections: {abbreviate(verdict.emptied)}",
                "bring another server up first, or use --force",
            )
        return verdict.staying

    def _judge(self, new: Sequence[Override], present: Overrides) -> Verdict:
        verdict = Verdict()
        own = View(None, present, present.after(new))
        peers = self._membership.peers() if self._membership else []
        views = [self._view_of(peer, own, new) for peer in peers]
        for service in self._targets.services_with(override.server for override in new):
            # A service that already uses its sorry server has no serving real server to lose.
            is_sorry = service.reported_tier is Tier.SORRY
            if not is_sorry and not self._judge_node(service, own, verdict):
                continue
            names = self._membership.comparable_receivers(service) if self._membership and views else ()
            for view in views:
                if (
                    view.peer
                    and view.peer.name in names
                    and not (is_sorry and _is_no_better(view.peer, service))
                ):
                    self._judge_node(service, view, verdict)
        return verdict

    def _view_of(self, peer: Peer, own: View, new: Sequence[Override]) -> View:
        store = self._balancer.overrides
        if not (store.local or store.hidden.by_key or peer.local or peer.hidden):
            return View(peer, own.before, own.after)
        before = own.before.after(())
        before.remove(*store.local)
        before.add([*store.hidden, *peer.local])
        before.remove(*peer.hidden)
        return View(peer, before, before.after(new))

    def _judge_node(self, service: ServiceState, view: View, verdict: Verdict) -> bool:
        """Add one service of one node to the verdict. Return False if it is emptied for certain."""
        peer = view.peer
        now = self._balancer.engine.clock()

        def usable(overrides: Overrides) -> Iterator[ServerState]:
            return (each for each in _permitted(service, overrides) if _is_up(service, each, peer))

        def proven(overrides: Overrides) -> Iterator[ServerState]:
            return (each for each in usable(overrides) if not _is_doubtful(service, each, peer, now))

        name = vs_name(service.vs) + (f" on {peer.name}" if peer else "")
        staying = list(islice(proven(view.after), MAX_CANDIDATES))
        if not staying:
            staying = list(islice(usable(view.after), MAX_CANDIDATES))
            if staying and any(proven(view.before)):
                verdict.doubtful.append(name)
        if addresses := [server.rs.endpoint.address for server in staying]:
            if verdict.staying.isdisjoint(addresses):
                # At random, so that drains at the same time seldom depend on each other's servers.
                verdict.staying.add(random.choice(addresses))
        elif any(usable(view.before)):
            verdict.emptied.append(name)
            if not any(_is_doubtful(service, each, peer, now) for each in _permitted(service, view.after)):
                verdict.may_recover = False
                return False
        else:
            verdict.is_all_served = False
        return True


def _permitted(service: ServiceState, overrides: Overrides) -> Iterator[ServerState]:
    """Yield each real server that has a weight under these overrides, and is not leaving its pool."""
    for server in service.servers:
        if server.weight_under(overrides.of(service.vs, server.rs.endpoint)):
            yield server


def _is_up(service: ServiceState, server: ServerState, peer: Peer | None) -> bool:
    """A server counts if it is up, or is kept in the pool despite its failure, unless `observe_clients` has
    ejected it. One that flap damping suppresses counts too, because it would return to an empty pool."""
    if peer is None:
        return (server.alive or server.kept_despite_failure) and server.ejection is None
    return server.kept_despite_failure or not peer.down or listed_name(service, server) not in peer.down


def _is_doubtful(service: ServiceState, server: ServerState, peer: Peer | None, now: float) -> bool:
    age = now - server.returned_at
    if peer is None:
        return bool(server.awaited) or (age < RETURN_TIME and not server.alive and not server.serving)
    return age < NEWS_TIME or (bool(peer.returning) and listed_name(service, server) in peer.returning)


def _is_no_better(peer: Peer, service: ServiceState) -> bool:
    return all(server.alive or listed_name(service, server) in peer.down for server in service.servers)
