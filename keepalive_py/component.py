"""The interface between the daemon and its features: announcer, notifications, control API and others.

The daemon holds an ordered list of components. It calls them on the event loop, one after the other, and
reports an exception of one without disturbing the others. To add a feature, write a package with a component
and add it to the list in `daemon/assembly.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from keepalive_py.config.model import Config
from keepalive_py.config.reasons import Reason
from keepalive_py.problem import Problem

if TYPE_CHECKING:
    from keepalive_py.config.pool_change import PoolChange
    from keepalive_py.health.events import Event

__all__ = ["Component"]


class Component:
    """A feature that runs in the daemon. Override the methods that the feature needs.

    "The table" is the dataplane's table of services and real servers, such as that of IPVS. The daemon calls
    the methods in this order:

    - At a start or reload: `prepare`, then the table changes, then `configure`. Before a reload,
      `review_reload` can object to it.
    - When only real servers change (a change of pools, which is not a reload): `prepare_pools`, then the
      table changes, then `follow_pools`.
    - At a stop: `release`, then the table is emptied (unless it is kept), then `close`.

    Between `prepare` and `configure`, the services and the table match neither the old nor the new
    configuration. A component that evaluates them keeps its last result during that time.

    A component needs `prepare_pools` and `follow_pools` if it derives anything from real servers. These two
    can be called every second, so they must leave the state and the timers of the unchanged services alone.
    """

    name: ClassVar[str]

    async def review_reload(self, config: Config) -> Sequence[Reason]:
        """Return the reasons against a reload to `config` that do not already apply to the running
        configuration. Change nothing."""
        return ()

    def substitutions(self, config: Config) -> Iterable[Problem]:
        """Return the settings of `config` that would run in another way than they are written, with a problem
        for each service. A reload and its preview name the new ones. Change nothing."""
        return ()

    def idle_changes(self, before: Config, after: Config) -> Iterable[str]:
        """Return a warning for each change between two configurations that has no effect for now."""
        return ()

    async def prepare(self, config: Config) -> None:
        """Get ready for `config` while IPVS still has the table of the previous configuration."""

    async def configure(self, config: Config) -> None:
        """Start the feature, change it or make it idle, as `config` says. The table already matches
        `config`."""

    async def reread_files(self) -> None:
        """A reload was refused. Read tokens and certificates again and reopen logs, as a reload would."""

    async def prepare_pools(self, change: PoolChange) -> None:
        """Get ready for a change of real servers, before the new ones are checked or in the table."""

    async def follow_pools(self, change: PoolChange) -> None:
        """Continue after a change of real servers. The table has been updated."""

    def on_events(self, events: Sequence[Event]) -> None:
        """React to changes of health, of the table or of other components."""

    async def refresh(self) -> None:
        """Fetch what `status` and `problems` need from another process. Be quick: an API request waits."""

    def status(self) -> Mapping[str, Any]:
        """Return the state of the feature as JSON values: the source for API, CLI, metrics and dumps. It is
        for display: no decision reads it."""
        return {}

    def problems(self) -> Iterable[Problem]:
        """Return what is wrong now. Use only what is already known: every status request calls this method.

        It is for problems that follow from the component's state. Record a failed attempt in a `Condition`
        (`system/conditions.py`) instead; the status includes those automatically."""
        return ()

    async def prepare_upgrade(self) -> str:
        """Get ready for an upgrade in place, which may still be refused. Return why it would interrupt the
        feature, or ""."""
        return ""

    async def release(self, *, keep_table: bool) -> None:
        """Withdraw whatever leads clients to this node, such as announced addresses. The table is emptied
        next, unless `keep_table` is true."""

    async def close(self, *, keep_table: bool) -> None:
        """Stop, and release all resources."""
