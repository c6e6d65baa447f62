"""Keep the local routes announced while only health checks need them.

The *local routes* attract the real servers' answers to FULLNAT's local addresses. When no virtual address can
be served, `vip_states` would withdraw them. But a check that is sent from a local address could then never
pass again. So the routes stay, unless `network_probe` finds that the node is cut off from the network.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from keepalive_py.announcer.announcement import Announcement, LocalRoutes
from keepalive_py.announcer.network_probe import ProbeTargets, targets_of
from keepalive_py.config.model import Config
from keepalive_py.health.eligibility import Tristate
from keepalive_py.net import Address


class RoutesForChecks:
    """Decides whether the network probe has to run, and applies its result. The caller sets the inputs."""

    def __init__(self) -> None:
        # The inputs.
        self.blockers: Collection[Address] = ()
        self.has_uplink = False
        self.is_stopping = False
        self.probe_result = Tristate.UNKNOWN  # whether a target has answered
        # The hosts that the probe should ask; None while no probe is needed.
        self.probe_targets: ProbeTargets | None = None

    def apply(
        self,
        announcement: Announcement,
        routes: LocalRoutes,
        config: Config | None,
        *,
        had_local_routes: bool,
    ) -> Announcement:
        """Update `probe_targets`, and return the announcement, with the local routes if checks keep them."""
        if announcement.has_local_routes:
            self.probe_targets = None
        else:
            self.probe_targets = self._find_probe_targets(routes, config)
        if self.probe_targets is None:
            return announcement
        if self.probe_result is Tristate.UNKNOWN:
            return replace(announcement, has_local_routes=had_local_routes)
        return replace(announcement, has_local_routes=self.probe_result is Tristate.YES)

    def _find_probe_targets(self, routes: LocalRoutes, config: Config | None) -> ProbeTargets | None:
        """Return None unless the node could forward, and has checks that need the local routes."""
        # `users` are the virtual addresses with FULLNAT, and `blockers` those that the node cannot forward.
        can_forward = self.has_uplink and any(user not in self.blockers for user in routes.users)
        if self.is_stopping or not can_forward:
            return None
        if config is None:  # during a reload, the targets stay as they are
            return self.probe_targets
        return targets_of(config, routes.ranges)
