"""Wait at the start until DPVS and its agent answer, so that their systemd units may start in any order."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from keepalive_py.announcer.left_addresses import LeftAddresses
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer, OnStop
from keepalive_py.dataplane.dpvs_process import DpvsProcess
from keepalive_py.dataplane.table_managers import find_managers
from keepalive_py.errors import KeepaliveError, KernelError
from keepalive_py.system import log

if TYPE_CHECKING:
    from keepalive_py.dataplane.dpvs import DpvsDataplane

__all__ = ["DpvsStart"]

INTERVAL: Final = 0.5  # s
# Seconds of silence after which DPVS counts as dead, if nothing else tells whether it runs. They leave time
# for a restart of the agent.
MAX_SILENCE: Final = 5.0
# Errors that waiting cannot end: another program answers, or permission is denied.
PERMANENT_ERRORS: Final = (errno.EPROTO, errno.EACCES, errno.EPERM)


class DpvsStart:
    """Delays the start, and meanwhile withdraws the addresses that an earlier daemon has left announced.

    After a crash or an upgrade, these addresses would attract clients to a dead DPVS for as long as the wait
    lasts, because the systemd unit that lowers them waits for the end of the first start. The withdrawal
    affects all services of the node, and other nodes take their clients. The announcer brings the addresses
    back after the start.

    The addresses are not withdrawn while the control socket of DPVS shows that it runs, nor while another
    daemon runs.
    """

    def __init__(self, dataplane: DpvsDataplane, announcer: BgpAnnouncer | None) -> None:
        self._dataplane = dataplane
        self._announcer = announcer
        self._process = DpvsProcess(dataplane.agent)
        self._last_sign_of_life = time.monotonic()
        self._has_withdrawn = False

    async def wait(self, stopping: asyncio.Event, show: Callable[[str], None]) -> bool:
        """Return True when DPVS answers, or False if `stopping` is set first.

        `show` gets the reason for the wait. Raises KeepaliveError.
        """
        reason = ""
        while blocker := await self._find_blocker():
            if blocker != reason:
                reason = blocker
                log.event(f"Waiting for DPVS: {reason}")
                show(f"waiting for DPVS: {reason}")
            if not self._has_withdrawn and await self._seems_dead():
                await self._withdraw("DPVS shows no sign of life")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stopping.wait(), INTERVAL)
                return False
        return True

    async def give_up(self, *, keep_table: bool) -> None:
        """Handle a stop during the wait: withdraw or keep the addresses as `on_stop` says, like any other
        stop. `keep_table` says that the stop leaves the services in the dataplane, as with the option -I.
        """
        on_stop = self._announcer.on_stop if self._announcer else OnStop.KEEP
        keeps_addresses = on_stop is OnStop.KEEP or (on_stop is OnStop.AS_TABLE and keep_table)
        if not keeps_addresses:
            await self._withdraw("the daemon stops")

    async def _find_blocker(self) -> str:
        """Return why DPVS cannot be used yet, or "". Reading its counters serves as the test."""
        try:
            await self._dataplane.counters()
        except KernelError as error:
            if error.errno in PERMANENT_ERRORS:
                raise
            return str(error)
        return ""

    async def _seems_dead(self) -> bool:
        with contextlib.suppress(KeepaliveError):
            return await self._dataplane.is_dead()
        # The agent has not answered, so try the control socket of DPVS itself.
        if await self._process.is_listening():
            self._last_sign_of_life = time.monotonic()
        return time.monotonic() - self._last_sign_of_life > MAX_SILENCE

    async def _withdraw(self, why: str) -> None:
        if self._announcer is None:
            return
        other_daemons = await asyncio.to_thread(find_managers)
        if other_daemons:
            return
        self._has_withdrawn = True
        try:
            outcome, _ = await asyncio.to_thread(LeftAddresses(self._announcer.state_directory).withdraw)
        except (KeepaliveError, OSError) as error:
            log.event(f"Cannot withdraw the addresses of the last daemon: {error}", is_error=True)
            return
        for address in outcome.moved:  # here: removed from its interface
            log.event(f"VIP {address} of the last daemon is withdrawn: {why}")
        for refusal in outcome.refused:
            log.event(f"Cannot withdraw an address of the last daemon: {refusal}", is_error=True)
