"""The `Host` for `--checks-only`, a mode that runs the health checks and leaves the machine unchanged.

Only some methods are overridden: `reload.only_checks` has removed the features that use the others.
"""

from __future__ import annotations

import asyncio
import shlex
import signal
from collections.abc import Callable

from keepalive_py.config.model import Config, Script
from keepalive_py.daemon.host import Host
from keepalive_py.daemon.options import Options
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.notify.launcher import ScriptCredentials
from keepalive_py.notify.scripts import Launch
from keepalive_py.probing import Engine
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory

__all__ = ["ChecksOnlyHost"]


class ChecksOnlyHost(Host):
    """Runs real health checks, keeps the table in memory, and only logs notify scripts."""

    async def open_dataplane(self, config: Config, options: Options, state: StateDirectory) -> Dataplane:
        return MemoryDataplane()

    def create_launcher(self, engine: Engine, credentials: ScriptCredentials) -> Launch:
        return LoggedScript

    def examine_scripts(self, config: Config) -> list[Problem]:
        """Report no problems: the scripts will run under the real daemon, whose name and systemd unit are not
        known here.
        """
        return []

    def is_takeover(self) -> bool:
        return False

    def set_priority(self, priority: int) -> None:
        """Do not raise the priority, so that a real daemon on this host gets the processor first."""


class LoggedScript:
    """A notify script that ends at once, without having run."""

    # The attributes that the notifier reads from a launched script, with the values of a script that ran
    # well.
    failure = ""
    was_held_up = False
    is_starting = False

    def __init__(self, script: Script, on_exit: Callable[[], None]) -> None:
        for command in (script, *script.then):
            log.info(f"Would run {shlex.join(command.argv)}")
        asyncio.get_running_loop().call_soon(on_exit)

    def kill(self, number: signal.Signals) -> None:
        """Do nothing: there is no process."""
