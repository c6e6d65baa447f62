"""Tell the BGP sessions that are meant for the node's routes from those with other jobs. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from keepalive_py.announcer.routing.client import Exports, Route, Session
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer, Network
from keepalive_py.net import Address

Group = Network | int  # routes that go the same way: the addresses of a `prefix`, or the others of a family


class OwnSessions:
    """The sessions for a route are those of the `peer` blocks, else those of the uplinks, else those that
    have carried a route of its group. While none is known and no session of its family works, all of those
    count. Local routes that only other sessions have carried go to the servers' routers.

    `restored` are the names that the last daemon knew; each counts until
    that session shows its routes."""

    def __init__(self, block: BgpAnnouncer) -> None:
        self.block = block
        self.restored: set[str] = set()
        self.names: set[str] = set()  # for any route
        self._named: set[str] = set()  # by the block
        self._carried: dict[Group, set[str]] = {}
        self._by_route: dict[Route, set[str]] = {}

    def of(self, route: Route) -> Collection[str]:
        """Return no name if it is not known where the route should go."""
        return self._by_route.get(route, ())

    def is_named(self, name: str) -> bool:
        return name in self._named

    def note(self, routes: Iterable[Route], sessions: Mapping[str, Session], exports: Exports) -> None:
        """Take a reading. `routes` are all that the node has, whether it announces them or not."""
        groups: dict[Group, list[Route]] = {}
        for route in routes:
            groups.setdefault(self._group_of(route), []).append(route)
        for group, members in groups.items():
            carrying = {name for name, sent in exports.items() if any(route in sent for route in members)}
            self._carried.setdefault(group, set()).update(carrying)
            if carrying:
                self.restored -= exports.keys()
        self._by_route = {}
        self._named = set()
        self.names = set() if groups else self.restored & sessions.keys()
        for group, members in groups.items():
            family = members[0].version
            able = [session for session in sessions.values() if family in session.families]
            names = self._choose(group, family, able)
            if not names and not any(session.established for session in able):
                names = {session.name for session in able}
            self._by_route.update(dict.fromkeys(members, names))
            self.names |= names

    def _group_of(self, route: Route) -> Group:
        for prefix in self.block.prefixes:
            if not isinstance(route, Network) and route in prefix:
                return prefix
        return route.version

    def _choose(self, group: Group, family: int, able: Collection[Session]) -> set[str]:
        peers = set[str]().union(*(_sessions_to(peer.address, "", family, able) for peer in self.block.peers))
        used = (self._carried[group] | self.restored) & {session.name for session in able}
        if peers:
            self._named |= peers
            return used - peers if self._is_for_servers(group, peers) else peers
        by_uplink = [_sessions_to(up.neighbour, up.interface, family, able) for up in self.block.uplinks]
        linked = set[str]().union(*by_uplink)
        self._named |= linked
        if self._goes_elsewhere(group, linked) or self._is_for_servers(group, linked):
            return used - linked
        if by_uplink and all(by_uplink):
            return linked
        return linked | used

    def _is_for_servers(self, group: Group, switches: set[str]) -> bool:
        """Return whether these are local routes that only other sessions than those of the switches carry."""
        carried = self._carried[group]
        return not isinstance(group, Network) and bool(carried) and not carried & switches

    def _goes_elsewhere(self, group: Group, linked: set[str]) -> bool:
        """Return whether this is a prefix for other routers than the switches, which get another one."""
        carried = self._carried[group]
        if not isinstance(group, Network) or not carried or carried & linked:
            return False
        return any(names & linked for other, names in self._carried.items() if isinstance(other, Network))


def _sessions_to(
    neighbour: Address | None, interface: str, family: int, sessions: Iterable[Session]
) -> set[str]:
    """A neighbour's address stands for its own family only, since the other one may have its own session."""
    names = set()
    for session in sessions:
        has_address = neighbour is not None and neighbour == session.neighbour and neighbour.version == family
        if has_address or (interface and interface == session.interface):
            names.add(session.name)
    return names
