"""The health checks on whose verdict a trial waits."""

from __future__ import annotations

from collections.abc import Mapping

from keepalive_py.config.model import CheckConfig
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.service_state import ServiceState
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["PendingChecks"]


class PendingChecks:
    """Runs new and changed checks at once, because with a long `delay_loop` their results would come after
    the trial.

    Such a check is pending until it has a verdict: it has run, and is not in the middle of its retries.
    """

    def __init__(self, balancer: LoadBalancer) -> None:
        self._balancer = balancer
        self._pending: list[CheckerState] = []
        self._started_at = 0.0

    def settings(self) -> dict[CheckerState, CheckConfig]:
        """Return the present settings of all checks, for a later `start`."""
        return {checker: checker.config for checker in self._balancer.probes.subscriptions}

    async def start(self, earlier: Mapping[CheckerState, CheckConfig]) -> None:
        """Run the checks that have never run, or whose settings differ from those in `earlier`."""
        engine = self._balancer.engine
        self._pending = []
        self._started_at = engine.clock()
        time_slice = TimeSlice()
        for checker, subscription in list(self._balancer.probes.subscriptions.items()):
            is_due = not checker.has_run or earlier.get(checker) != checker.config
            if is_due and not subscription.suspended:
                engine.run_now(subscription)
                self._pending.append(checker)
            await time_slice.checkpoint()

    def waiting_services(self) -> set[ServiceState]:
        """Return the virtual servers that have a pending check, or still wait for their servers from DNS."""
        self._pending = list(filter(self._is_pending, self._pending))
        servers = (checker.server for checker in self._pending)
        waiting = {server.service for server in servers if server is not None and server.service is not None}
        for service in self._balancer.services:
            # The checks of servers from DNS begin only with the answer, which may come during the trial.
            if service.vs.is_filled_from_dns and not service.is_up and not service.has_first_verdicts:
                waiting.add(service)
        return waiting

    def _is_pending(self, checker: CheckerState) -> bool:
        last_run = checker.history.last if checker.history is not None else None
        if last_run is None or last_run.ended < self._started_at:
            return True
        if last_run.passed is None:
            # The check cannot run on this node, so waiting is useless. The status reports that.
            return False
        # `has_run` stays false until the check has decided on up or down. A check that is up despite failures
        # still has retries left.
        return not checker.has_run or (checker.up and checker.failures > 0)
