"""Remove the addresses of a `bgp_announcer` block that was deleted while no daemon ran.

They would stay announced, and nothing would ever withdraw them. So a start does what a reload would have
done: it lowers the routes, removes the addresses, and gives the host back its own.

Files with an error may only seem to lack the block, and all nodes may have the same files. So then the
addresses stay as they are, and that is a problem until a reload brings complete files. The same holds
after an upgrade in place, which must take nothing from a running node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final

from keepalive_py.announcer.adoption import served_addresses
from keepalive_py.announcer.left_addresses import LeftAddresses, OpenKernel
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.model import Config
from keepalive_py.errors import KeepaliveError
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition

__all__ = ["FormerAddresses"]

LOWERED_TIME: Final = BgpAnnouncer().drain_quiet  # s in which the switches turn to other nodes
WHAT: Final = "the files have no such block, but its VIPs may still be announced"
STILL_THERE: Final = Problem(
    "announcer_off",
    WHAT,
    "bgp_announcer",
    remedy="restore the block; or correct what `keepalive-py -t` reports, and reload, which removes the VIPs",
)
FAILURE: Final = Problem(
    "announcer_off", WHAT, "bgp_announcer", remedy="fix the cause; the removal is repeated"
)


class FormerAddresses:
    """`find_directory` returns the announcer's directory if this daemon owns it, or "". `is_complete` tells
    whether the running files are."""

    def __init__(
        self,
        find_directory: Callable[[], Awaitable[str]],
        is_complete: Callable[[], bool],
        open_kernel: OpenKernel,
        *,
        is_upgrade: bool,
    ) -> None:
        self.is_upgrade = is_upgrade
        self._find_directory = find_directory
        self._is_complete = is_complete
        self._open_kernel = open_kernel
        self._left: LeftAddresses | None = None
        self._condition = Condition()

    async def find(self) -> None:
        if directory := await self._find_directory():
            left = LeftAddresses(directory, self._open_kernel)
            with log.guard("the search for former VIPs"):
                self._left = left if await asyncio.to_thread(left.exist) else None
        if self._left is not None and (self.is_upgrade or not self._is_complete()):
            log.condition(STILL_THERE.kind, str(STILL_THERE))

    async def remove(self, config: Config) -> None:
        """Remove what `find` has found, if the files are complete. `config` has no `bgp_announcer`."""
        if self._left is not None and self._is_complete():
            await self._condition.keep(partial(self._remove, config), FAILURE)

    async def _remove(self, config: Config) -> None:
        if self._left is None:
            return
        served = served_addresses(config)
        if (await asyncio.to_thread(self._left.lower, served)).moved:
            await asyncio.sleep(LOWERED_TIME)
        outcome, _ = await asyncio.to_thread(self._left.withdraw, served)
        for address in outcome.moved:
            log.info(f"VIP {address} is removed, because bgp_announcer is gone", address=str(address))
        if outcome.refused:
            raise KeepaliveError("; ".join(outcome.refused))
        await asyncio.to_thread(self._left.forget)
        self._left = None

    async def forget(self) -> None:
        self._left = None
        await self._condition.end()

    def problems(self) -> Iterator[Problem]:
        if self._left is not None and not self._condition.problems:
            yield STILL_THERE
