"""Share the health of a real server between duplicate definitions of one virtual server. Pure.

Definitions with the same `twin_key` are called twins. If a reload adds a real server to one twin that another
twin has already, the new checks start with the state of the existing ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence

from keepalive_py.config.model import Config
from keepalive_py.config.twins import twin_key
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.service_state import ServiceState
from keepalive_py.net import Endpoint

__all__ = ["Twins", "find_twins", "inherit"]

Twins = Mapping[tuple[Hashable, Endpoint], Sequence[CheckerState]]  # by `twin_key` and real server


def find_twins(services: Sequence[ServiceState], config: Config) -> Twins:
    """Return the present checks of the virtual servers that are, or will be, defined more than once."""
    counts = Counter(twin_key(service.vs) for service in services)
    # The union of two Counters takes the larger count of each key, and not the sum.
    counts |= Counter(map(twin_key, config.virtual_servers))
    twins: dict[tuple[Hashable, Endpoint], Sequence[CheckerState]] = {}
    for service in services:
        key = twin_key(service.vs)
        if counts[key] > 1:
            for server in service.servers:
                twins[key, server.rs.endpoint] = server.checkers
    return twins


def inherit(checker: CheckerState, others: Sequence[CheckerState]) -> None:
    """Copy the state of the same check of a twin, if `others` has one, to a new check."""
    for other in others:
        if other.config.reload_identity() == checker.config.reload_identity():
            checker.state = other.state
            checker.last = other.last
            checker.failures = other.failures
            checker.successes = other.successes
            checker.requested_weight = other.requested_weight
            checker.percent = other.percent
            # Limit the copied counters to the `retry` and `rise` of this check, which can differ.
            checker.adopt(checker.config)
