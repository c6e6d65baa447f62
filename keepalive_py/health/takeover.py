"""Derive the first health state from the IPVS table that another program (keepalived) has left. Pure."""

from __future__ import annotations

from collections.abc import Callable

from keepalive_py.config.model import RealServer
from keepalive_py.health.checker_state import CheckState
from keepalive_py.health.quorum import has_gained, still_has
from keepalive_py.health.service_state import ServerState, ServiceState

__all__ = ["continue_from_table"]


def continue_from_table(service: ServiceState, weight_of: Callable[[RealServer], int | None]) -> None:
    """Let the servers that get connections start as up, even with `alpha`, and the others as down.

    `weight_of` returns a server's weight in the table, or None if the server is not in the table.
    """
    for server in service.servers:
        if not server.rs.is_backup:  # the other program had no backups
            _continue(server, weight_of(server.rs))
    service.put(service.servers)  # counts the servers again
    # If the weight is enough to gain the quorum, `quorum_up` stays False here, so that `update_quorum`
    # reports the gain as at any start. Between the bounds of the hysteresis the quorum is taken to be up.
    service.quorum_up = still_has(service) and not has_gained(service)


def _continue(server: ServerState, weight: int | None) -> None:
    """Set the checks of a server to the state that its `weight` in the table implies."""
    rs = server.rs
    if weight == 0 == rs.weight and rs.inhibit_on_failure:
        # The table has weight 0 whether the server is up or down, so it tells nothing.
        return
    is_up = weight is not None and not (weight == 0 and rs.inhibit_on_failure)
    # A check that follows a file or a BFD session has a result already, and keeps it.
    unknown = [checker for checker in server.checkers if checker.last is None]
    for checker in unknown:
        checker.state = CheckState.NEW_UP if is_up else CheckState.NEW_DOWN
    server.put(server.checkers)
    dynamic = next((checker for checker in unknown if getattr(checker.config, "dynamic", False)), None)
    if dynamic is not None and weight is not None and is_up and weight != server.weight:
        # The other program's dynamic check must have requested the difference.
        dynamic.requested_weight = rs.weight + weight - server.weight
        # This second call computes the server's weight again.
        server.put(server.checkers)
