"""The operations on the host that VRRP needs in the main process, in one class that tests can replace."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from keepalive_py.system.worker import OnMessage, WorkerProcess
from keepalive_py.vrrp.handover import find_offered_masters
from keepalive_py.vrrp.trackers.processes import read_command_lines

# The VRRP process is forked after this module is imported, and would keep these modules in its memory.
if TYPE_CHECKING:
    from keepalive_py.config.blocks.vrrp.script import TrackScript
    from keepalive_py.probing import Engine
    from keepalive_py.probing.jobs import Report

__all__ = ["VrrpHost"]


class VrrpHost:
    """The operations on Linux. The test kit overrides every method."""

    def create_vrrp_process(
        self, title: str, module: str, on_message: OnMessage, on_start: Callable[[], None]
    ) -> WorkerProcess:
        return WorkerProcess(title, module, on_message, on_start)

    def find_offered_masters(self, instances: Iterable[str]) -> tuple[str, ...]:
        return find_offered_masters(instances)

    def run_check(self, script: TrackScript, engine: Engine, report: Report) -> Callable[[], None]:
        """Run the check of a vrrp_script from now on. Return the function that ends that."""
        return partial(engine.remove, engine.add(script.checks[0], report, first_in=0.0))

    def read_command_lines(self) -> list[tuple[str, list[str]]]:
        return read_command_lines()
