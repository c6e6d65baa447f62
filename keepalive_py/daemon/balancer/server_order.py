"""Keeps the servers of hashing schedulers in the order of the file, so that equal files hash alike."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from keepalive_py.plan.desired import MAGLEV
from keepalive_py.plan.hashing import HASHING
from keepalive_py.plan.order import misplaced, move_steps
from keepalive_py.plan.steps import Step
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.problem import Problem

__all__ = ["ServerOrder"]

# The most servers of one service that are moved. IPVS computes its table of hashes anew at each step, and
# clients follow each of these intermediate tables.
MAX_MOVES: Final = 64


class ServerOrder:
    """The planner of the steps that reorder servers. A server moves by being removed and added again.

    `removal_ends_connections` tells whether IPVS would end the server's connections at that removal.
    `blockers` has the services that must stay in the wrong order, each with the reason.
    """

    def __init__(self, removal_ends_connections: Callable[[], bool]) -> None:
        self._removal_ends_connections = removal_ends_connections
        self.blockers: dict[ServiceKey, str] = {}

    def steps(self, want: Table, have: Table) -> list[Step]:
        """Return the steps that reorder servers without harm. Record in `blockers` where that is not
        possible.
        """
        steps: list[Step] = []
        for key, entry in want.items():
            self.blockers.pop(key, None)
            if entry.service.scheduler not in HASHING or key not in have:
                continue
            servers = misplaced(entry, have[key])
            if len(servers) > MAX_MOVES:
                self.blockers[key] = f"{len(servers)} servers would have to leave the table for a moment"
            elif servers and self._removal_ends_connections():
                self.blockers[key] = "with net.ipv4.vs.expire_nodest_conn a new order would end connections"
            else:
                steps += (step for server in servers for step in move_steps(entry, server))
        return steps

    def problems(self, table: Table) -> Iterator[Problem]:
        """Report the services that stay in the wrong order, except those with the scheduler `mh`.

        With `mh` the order changes the server of only a few clients; with other hashing schedulers, of most.
        """
        what = "IPVS has the servers in another order than the file, so other nodes choose other servers"
        for key, blocker in self.blockers.items():
            if key in table and table[key].service.scheduler != MAGLEV:
                yield Problem("hash_order", what, str(key), blocker, "use `lvs_sched mh` on all nodes")
