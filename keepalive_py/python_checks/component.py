"""The daemon's component for Python checks.

It delegates to `workers.Workers`, and imports that only when a configuration first has such a check.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.reasons import Reason, ReasonKind, reasons_of
from keepalive_py.probing import Engine
from keepalive_py.system import late_imports

if TYPE_CHECKING:
    from keepalive_py.python_checks.workers import Workers

__all__ = ["PythonChecks"]

WORKERS: Final = "keepalive_py.python_checks.workers"


class PythonChecks(Component):
    name = "python checks"

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._workers: Workers | None = None

    async def _load(self) -> Workers:
        if self._workers is None:
            await late_imports.load(WORKERS)
            self._workers = sys.modules[WORKERS].Workers(self._engine)
        return self._workers

    async def review_reload(self, config: Config) -> list[Reason]:
        if not config.has_python_checks():
            return []
        if blocker := late_imports.find_blocker():
            return [Reason(ReasonKind.NEEDS_RESTART, blocker)]
        workers = await self._load()
        # Import the functions in new workers. A check whose function fails there could not run on this host.
        return reasons_of(ReasonKind.HOST_LOSS, *await workers.try_out(config))

    async def prepare(self, config: Config) -> None:
        if self._workers is not None or config.has_python_checks():
            await (await self._load()).prepare(config)

    async def configure(self, config: Config) -> None:
        if self._workers is not None:
            await self._workers.configure()

    async def prepare_pools(self, change: PoolChange) -> None:
        if change.concerns(lambda vs: vs.has_python_checks):
            await self.prepare(change.config)

    async def follow_pools(self, change: PoolChange) -> None:
        if change.concerns(lambda vs: vs.has_python_checks):
            await self.configure(change.config)

    async def close(self, *, keep_table: bool) -> None:
        if self._workers is not None:
            await self._workers.close()
