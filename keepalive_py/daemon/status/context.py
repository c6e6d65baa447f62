"""What the descriptions of the daemon are made from."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from keepalive_py.config.model import Config
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.components import Components
from keepalive_py.dataclasses import dataclass, field
from keepalive_py.dataplane.interface import ServiceCounters
from keepalive_py.plan.table import ServiceKey

AllCounters = Mapping[ServiceKey, ServiceCounters]

NO_COUNTERS: Final[AllCounters] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class SnapshotContext:
    """What a snapshot is made from. `started_at`: start of the daemon, in Unix time; `counters`: those of the
    kernel, if they were read; `history` False leaves out former checks and changes."""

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
        """Convert a time of the engine's clock."""
        return round(self.balancer.event_log.clock() - (self.now - moment), 3)
