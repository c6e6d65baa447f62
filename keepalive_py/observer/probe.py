"""Attempts to connect that overlap, so that a lost packet costs little and a slow answer counts."""

from __future__ import annotations

import asyncio
from typing import Final

from keepalive_py.config.model import RealServer
from keepalive_py.health.verdict import Passed, Verdict
from keepalive_py.observer.source import Source
from keepalive_py.observer.targets import Target

ATTEMPTS: Final = 12  # of one `run`


class Probe:
    """A context manager. `verdict` is None until an attempt has ended; `took` are the seconds of that one."""

    def __init__(self, source: Source, target: Target, rs: RealServer) -> None:
        self._source, self._target, self._rs = source, target, rs
        self._attempts: list[asyncio.Task[None]] = []
        self.verdict: Verdict | None = None
        self.took = 0.0

    def __enter__(self) -> Probe:
        return self

    def __exit__(self, *_: object) -> None:
        for attempt in self._attempts:
            attempt.cancel()

    @property
    def has_passed(self) -> bool:
        return isinstance(self.verdict, Passed)

    async def run(self, seconds: float, *, attempts: int = ATTEMPTS, grace: float = 0.0) -> Probe:
        """Spread attempts over `seconds`, and give the last `grace` more. Return at the first verdict."""
        for left in reversed(range(attempts)):
            if self.verdict is None:
                self._attempts.append(asyncio.create_task(self._attempt()))
                timeout = seconds / attempts + (0 if left else grace)
                await asyncio.wait(self._attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        return self

    async def _attempt(self) -> None:
        clock = asyncio.get_running_loop().time
        began = clock()
        verdict = await self._source.connect(self._target, self._rs)
        if not self.has_passed:
            self.verdict, self.took = verdict, clock() - began
