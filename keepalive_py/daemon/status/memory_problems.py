"""The problems of a daemon that was told to keep its table in memory."""

from __future__ import annotations

from collections.abc import Iterator

from keepalive_py.component import Component
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.running_config import RunningConfig
from keepalive_py.net import MEMORY
from keepalive_py.node.addresses import AddressState
from keepalive_py.node.component import Node
from keepalive_py.problem import Problem, Severity, merged

__all__ = ["MemoryProblems"]


class MemoryProblems(Component):
    """Reports that no traffic is balanced, with `--checks-only` or `--dataplane memory`."""

    name = "memory dataplane"

    def __init__(self, options: Options, running: RunningConfig, node: Node) -> None:
        self._options = options
        self._running = running
        self._node = node

    def problems(self) -> Iterator[Problem]:
        if self._options.checks_only:
            what = "only the health checks run, and no traffic is balanced"
            remedy = "start the daemon without that option to serve clients"
            yield Problem("checks_only", what, "", "--checks-only", remedy, Severity.NOTE)
        elif self._options.dataplane == MEMORY:
            yield from merged(self._held_addresses())

    def _held_addresses(self) -> Iterator[Problem]:
        """Yield a problem for each virtual address that attracts clients to this node."""
        what = "the address attracts clients, but no traffic is balanced"
        remedy = "restart the daemon without that option; --checks-only tries a file safely"
        severity = Severity.CRITICAL if self._running.config.virtual_servers else Severity.WARNING
        for address, state in self._node.states().items():
            if state in (AddressState.SERVING, AddressState.LAST_RESORT, AddressState.DRAINING):
                yield Problem(
                    "address_without_dataplane", what, str(address), "--dataplane memory", remedy, severity
                )
