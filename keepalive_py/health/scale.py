"""Multiply the weights of a service in the table, so that a part of a small weight has an effect. Pure.

Only the table gets the multiplied weights: the quorum, the log and the displays keep the configured scale.
`config.weight_factor` has the limits, with their reasons.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from keepalive_py.config.weight_factor import SCALED_SCHEDULERS, weight_factor
from keepalive_py.health.service_state import FULL, ServerState, ServiceState

MAX_SCALED: Final = 32767  # the largest weight that every dataplane takes


def factor_of(*services: ServiceState) -> int:
    """Return the factor of the weights of virtual servers that share an IPVS service; 1 if they need none."""
    if any(service.vs.scheduler not in SCALED_SCHEDULERS for service in services):
        return 1
    if not any(map(_reduces_weights, services)):
        return 1
    servers = [server for service in services for server in service.servers if not server.rs.is_from_table]
    weights = [server.rs.weight for server in servers]
    largest = max((max(server.rs.weight, server.permitted_weight) for server in servers), default=0)
    return weight_factor(weights, largest)


def _reduces_weights(service: ServiceState) -> bool:
    kinds = (checker.config.KIND for checker in service.checkers())
    return bool(service.vs.slow_start) or "AGENT_CHECK" in kinds


def scaled(service: ServiceState, weights: Sequence[int | None], factor: int) -> list[int | None]:
    """Return the weights for the table. `weights` are those of the servers in the configured scale."""
    pairs = zip(service.servers, weights, strict=True)
    return [weight and _scaled(server, weight, factor) for server, weight in pairs]


def _scaled(server: ServerState, weight: int, factor: int) -> int:
    if server.rs.is_from_table:
        return weight
    if server.override is not None:
        return weight * factor
    # Compute the weight again, without the rounding of the agents' percentages and of the slow start.
    exact = server.weight * factor
    for checker in server.checkers:
        if checker.percent is not None and checker.requested_weight is not None:
            exact += server.rs.weight * factor * checker.percent // FULL - checker.requested_weight * factor
    return max(1, min(exact, MAX_SCALED) * server.share // FULL)
