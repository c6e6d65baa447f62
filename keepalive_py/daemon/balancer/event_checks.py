"""FILE_CHECK and BFD_CHECK: checks without a probe, because files and BFD sessions report by themselves."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

from keepalive_py.bfd.component import BfdChecks, OpenSpeaker
from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.reasons import Reason
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.verdict import Verdict
from keepalive_py.track_file.component import FileChecks

__all__ = ["EventChecks"]


class EventChecks(Component):
    """The components of both kinds of checks, combined into one.

    The load balancer configures them by calling `follow`. The usual `configure` would come too late: the
    verdicts are needed before the table of a new configuration is written.
    """

    name: ClassVar[str] = "event_checks"

    def __init__(self, on_verdict: Callable[[CheckerState, Verdict], None], open_bfd: OpenSpeaker) -> None:
        loop = asyncio.get_running_loop()
        self.files = FileChecks(loop, lambda: self._checkers, on_verdict)
        self.bfd = BfdChecks(lambda: self._checkers, on_verdict, open_bfd)
        self._checkers: Sequence[CheckerState] = ()

    async def prepare(self, config: Config) -> None:
        await self.files.prepare(config)

    async def follow(self, checkers: Sequence[CheckerState], config: Config) -> None:
        """Report to these checks from now on, and to the earlier ones that still exist."""
        remaining = [checker for checker in self._checkers if not checker.is_removed]
        self._checkers = list(dict.fromkeys((*checkers, *remaining)))
        await self.files.configure(config)
        await self.bfd.configure(config)

    def has_removed(self) -> bool:
        return any(checker.is_removed for checker in self._checkers)

    def status(self) -> Mapping[str, Any]:
        return {"bfd_packets_dropped": self.bfd.status()["dropped_packets"]}

    async def review_reload(self, config: Config) -> list[Reason]:
        return await self.bfd.review_reload(config)

    async def prepare_upgrade(self) -> str:
        return await self.bfd.prepare_upgrade()

    async def close(self, *, keep_table: bool) -> None:
        await self.files.close(keep_table=keep_table)
        await self.bfd.close(keep_table=keep_table)
