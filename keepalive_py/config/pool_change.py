"""`PoolChange`: a change of the real servers of some virtual servers, while everything else stays. Pure.

The daemon passes it to `Component.prepare_pools` and `Component.follow_pools` in place of a reload.
"""

from __future__ import annotations

from collections.abc import Callable

from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.dataclasses import dataclass, replace

__all__ = ["PoolChange", "have_same_settings"]


@dataclass(frozen=True, slots=True)
class PoolChange:
    """The virtual servers whose pools change, through DNS, a registration or the end of a drain.

    All virtual servers keep their position, their services in the table, and their `ServiceState`."""

    config: Config  # the whole configuration after the change
    indexes: tuple[int, ...]  # the positions of the changed virtual servers in `config`
    # These two have only the changed virtual servers, so examining them is quick even on a large node.
    before: Config
    after: Config

    @classmethod
    def between(cls, running: Config, config: Config) -> PoolChange | None:
        """Return the change from `running` to `config`, or None if more than real servers differ."""
        old = running.virtual_servers
        new = config.virtual_servers
        if len(old) != len(new) or not have_same_settings(running, config):
            return None
        indexes = tuple(index for index, vs in enumerate(new) if vs is not old[index] and vs != old[index])
        if any(without_pool(old[index]) != without_pool(new[index]) for index in indexes):
            return None
        return cls(config, indexes, _select(running, indexes), _select(config, indexes))

    def alters(self, derive: Callable[[Config], object]) -> bool:
        """Return whether the change can alter what a component derives from the configuration.

        `derive` sees only the changed virtual servers, so it must treat each one independently. Its results
        are compared, so it must not return an iterator."""
        return derive(self.before) != derive(self.after)

    def concerns(self, is_relevant: Callable[[VirtualServer], object]) -> bool:
        """Return whether a changed virtual server is relevant, before or after the change."""
        return any(map(is_relevant, (*self.before.virtual_servers, *self.after.virtual_servers)))


def have_same_settings(first: Config, second: Config) -> bool:
    """Return whether two configurations are equal outside of their virtual servers."""
    return _without_services(first) == _without_services(second)


def _without_services(config: Config) -> Config:
    """Also reset `allow_empty`: a template sets it while a pool is empty, and only the parser reads it."""
    return replace(config, virtual_servers=(), global_defs=replace(config.global_defs, allow_empty=False))


def without_pool(vs: VirtualServer) -> VirtualServer:
    """Leave out the real servers, and what the parser derives from their number."""
    return replace(vs, real_servers=(), allow_empty=False, quorum=1, hysteresis=0)


def _select(config: Config, indexes: tuple[int, ...]) -> Config:
    selected = tuple(config.virtual_servers[index] for index in indexes)
    return replace(config, virtual_servers=selected, filled_from=None)
