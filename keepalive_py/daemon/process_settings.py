"""Applies the settings of the daemon's own process at each reload, as a start would have applied them."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import ClassVar

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.system import log_setup
from keepalive_py.system.process import OwnProcess

__all__ = ["ProcessSettings", "has_checkers"]


def has_checkers(config: Config) -> bool:
    """Tell whether keepalived would run its checkers: for any virtual server, also an empty one."""
    return bool(config.virtual_servers or config.empty_services)


class ProcessSettings(Component):
    """The component that configures the process and its pid files.

    `process` is None for a daemon inside another program. `hold_checkers_pid` writes the checkers' pid file,
    which keepalived has only when there is a virtual server. `on_running` is called when the start can no
    longer fail, and at each reload.
    """

    name: ClassVar[str] = "process"

    def __init__(
        self,
        process: OwnProcess | None = None,
        hold_checkers_pid: Callable[[], None] = lambda: None,
        on_running: Callable[[], None] = lambda: None,
    ) -> None:
        self.process = process
        self._hold_checkers_pid = hold_checkers_pid
        self._on_running = on_running
        # It gets the settings that scripts inherit.
        self.on_applied: Callable[[Hashable], None] = lambda settings: None

    async def prepare(self, config: Config) -> None:
        if self.process is not None:
            former_umask = self.process.umask
            self.process.apply(config.global_defs)
            if self.process.umask != former_umask:
                log_setup.OUTPUTS.apply_umask(self.process.umask)
            self.on_applied((self.process.umask, config.global_defs.checker_cpu_affinity))
        if has_checkers(config):
            self._hold_checkers_pid()

    async def configure(self, config: Config) -> None:
        self._on_running()
