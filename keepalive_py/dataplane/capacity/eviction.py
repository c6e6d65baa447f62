"""The sessions that make room for new ones. Pure.

The session goes first that has been idle for the largest share of its timeout. That is what happens if all
timeouts shrink by one factor, as the adaptive timeouts of pf do. So a flood of UDP or of half-open
connections displaces itself, and not an idle login.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Final

from keepalive_py.dataplane.capacity.usage import CONNTRACK, PORTS
from keepalive_py.kernel.codecs.conntrack import Flow
from keepalive_py.sessions.model import Session

# How full a resource may get, and how full it is afterwards. The kernel tries only some of the ports.
START_RATIO: Final = {CONNTRACK: 0.95, PORTS: 0.8}
TARGET_RATIO: Final = {CONNTRACK: 0.85, PORTS: 0.7}
MIN_IDLE_TIME: Final = 5  # s

# By protocol and state: all timeouts that a packet may have given an entry, in rising order.
Timeouts = Mapping[tuple[int, str], Sequence[int]]


def idle_share(session: Session, timeouts: Timeouts) -> float:
    """Return 0 for a session that must stay. An entry tells only the time that it has left, so it is taken to
    have had the shortest timeout that fits. A flowtable hides even that."""
    for full in timeouts.get((session.protocol, session.state), ()) if session.timeout else ():
        if session.timeout <= full:
            return 1 - session.timeout / full if full - session.timeout > MIN_IDLE_TIME else 0.0
    return 0.0


def choose(sessions: Iterable[Session], timeouts: Timeouts, excess: int, ports: int) -> dict[str, list[Flow]]:
    """Return the sessions to delete, by the resource that needs it. `excess`: the entries of conntrack beyond
    its target. `ports`: those of a local address."""
    used, idle = Counter[object](), defaultdict[object, list[tuple[float, Session]]](list)
    for session in sessions:
        pair = (
            (session.protocol, session.local, session.server, session.server_port) if session.local else None
        )
        used[pair] += 1
        if share := idle_share(session, timeouts):
            idle[pair].append((share, session))
    for_ports: list[tuple[float, Session]] = []
    others: list[tuple[float, Session]] = []
    for place, ranked in idle.items():
        count = max(0, used[place] - int(TARGET_RATIO[PORTS] * ports)) if place else 0
        if count:
            ranked.sort(key=itemgetter(0), reverse=True)
        for_ports += ranked[:count]
        others += ranked[count:] if excess > 0 else ()
    others.sort(key=itemgetter(0), reverse=True)
    chosen = {PORTS: for_ports, CONNTRACK: others[: max(0, excess - len(for_ports))]}
    return {resource: [_flow_of(each) for _, each in ranked] for resource, ranked in chosen.items()}


def _flow_of(session: Session) -> Flow:
    flow = Flow(*session[:9])
    return flow if flow.local else flow._replace(local=flow.client, local_port=flow.client_port)
