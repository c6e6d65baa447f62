"""The ways in which VRRP in the main process reaches its host."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from keepalive_py.system.worker import OnMessage, WorkerProcess
from keepalive_py.vrrp.handover import find_offered_masters
from keepalive_py.vrrp.trackers.processes import read_command_lines

__all__ = ["VrrpHost"]


class VrrpHost:
    """Linux. The test kit overrides every method."""

    def create_vrrp_process(
        self, title: str, module: str, on_message: OnMessage, on_start: Callable[[], None]
    ) -> WorkerProcess:
        return WorkerProcess(title, module, on_message, on_start)

    def find_offered_masters(self, instances: Iterable[str]) -> tuple[str, ...]:
        return find_offered_masters(instances)

    def read_command_lines(self) -> list[tuple[str, list[str]]]:
        return read_command_lines()
