"""`PoolChange`: a change of the real servers of some virtual servers, while everything else stays. Pure.

The daemon passes it to `Component.prepare_pools` and `Component.follow_pools` in place of a reload.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from keepalive_py.config.model import Config, VirtualServer

__all__ = ["PoolChange", "have_same_settings"]


@dataclass(frozen=True, slots=True)
class PoolChange:
    """The virtual servers whose pools change, through DNS, a registration or the end of a drain.

    No virtual server is added, removed or moved. Each keeps its index in the configuration, its services in
    the dataplane, and its `ServiceState`."""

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

        `derive` is called with `before` and with `after`, and the two results are compared. It sees only the
        changed virtual servers, so it must treat each one independently. It must not return an iterator,
        because two iterators never compare equal."""
        return derive(self.before) != derive(self.after)

    def concerns(self, is_relevant: Callable[[VirtualServer], object]) -> bool:
        """Return whether a changed virtual server is relevant, before or after the change."""
        return any(map(is_relevant, (*self.before.virtual_servers, *self.after.virtual_servers)))


def have_same_settings(first: Config, second: Config) -> bool:
    """Return whether two configurations are equal outside of their virtual servers."""
    return _without_services(first) == _without_services(second)


def _without_services(config: Config) -> Config:
    """Return the settings outside the virtual servers, for a comparison.

    `allow_empty` is reset, because it can change together with a pool: a template sets it while a pool is
    empty. Only the parser reads it, so the difference does not matter to components."""
    return replace(config, virtual_servers=(), global_defs=replace(config.global_defs, allow_empty=False))


def without_pool(vs: VirtualServer) -> VirtualServer:
    """Return the virtual server without its real servers, for a comparison.

    `allow_empty`, `quorum` and `hysteresis` are reset too, because they can change with the real servers. For
    example, the parser lowers a quorum that is above the total weight."""
    return replace(vs, real_servers=(), allow_empty=False, quorum=1, hysteresis=0)


def _select(config: Config, indexes: tuple[int, ...]) -> Config:
    """Keep only these virtual servers. Drop `filled_from`, the model of the files, which has them all."""
    selected = tuple(config.virtual_servers[index] for index in indexes)
    return replace(config, virtual_servers=selected, filled_from=None)
