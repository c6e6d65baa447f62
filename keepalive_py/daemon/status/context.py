"""The context that is passed to the functions which describe the daemon's state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

from keepalive_py.config.model import Config
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.components import Components
from keepalive_py.dataplane.interface import ServiceCounters
from keepalive_py.plan.table import ServiceKey

AllCounters = Mapping[ServiceKey, ServiceCounters]

NO_COUNTERS: Final[AllCounters] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class SnapshotContext:
    """The sources of a snapshot.

    `started_at` is the daemon's start, in Unix time. `counters` are the kernel's, if they were read. With
    `history` False, the former results of checks and the former changes of servers are left out.
    """

    balancer: LoadBalancer
    components: Components
    started_at: float = 0.0
    counters: AllCounters = field(default_factory=lambda: NO_COUNTERS)
    history: bool = True

    @property
    def config(self) -> Config:
        return self.balancer.running.config

    @property
    def now(self) -> float:
        return self.balancer.engine.clock()

    def unix_time(self, moment: float) -> float:
        """Convert a time of the check engine's clock to Unix time."""
        return round(self.balancer.event_log.clock() - (self.now - moment), 3)
