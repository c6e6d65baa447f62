"""The base class of a dataplane that wraps another one, and adds nf_tables rules to it.

The two functions call the optional methods of a dataplane, with a fallback for those that lack them.
"""

from __future__ import annotations

from collections.abc import Collection

from keepalive_py.config.model import LvsSyncDaemon, LvsTimeouts
from keepalive_py.dataplane.interface import Dataplane, LetPass, ServiceCounters
from keepalive_py.plan.table import ServiceKey, Table


async def read_in_slices(dataplane: Dataplane, let_pass: LetPass) -> Table:
    """Return the table.

    A dataplane that can be changed during a reading calls `let_pass` at intervals, to have urgent changes
    written.
    """
    read = getattr(dataplane, "read_in_slices", None)
    table: Table = await (read(let_pass) if read else dataplane.read())
    return table


async def counters_of(
    dataplane: Dataplane, keys: Collection[ServiceKey]
) -> dict[ServiceKey, ServiceCounters]:
    """Return the counters of at least these services. A dataplane that cannot read single ones reads all."""
    read_some = getattr(dataplane, "counters_of", None)
    counters: dict[ServiceKey, ServiceCounters] = await (
        read_some(keys) if read_some else dataplane.counters()
    )
    return counters


class Layer:
    """A wrapper of the dataplane `inner`. It delegates the calls that do not read or change the table."""

    inner: Dataplane

    @property
    def service_options(self) -> Collection[str]:
        return self.inner.service_options

    def services_in_rules(self) -> Collection[ServiceKey]:
        """Return the services for which this layer had nf_tables rules at the last reading.

        The inner dataplane may no longer have these services.
        """
        return ()

    async def counters(self, *, servers: bool = True) -> dict[ServiceKey, ServiceCounters]:
        return await self.inner.counters(servers=servers)

    async def counters_of(self, keys: Collection[ServiceKey]) -> dict[ServiceKey, ServiceCounters]:
        return await counters_of(self.inner, keys)

    async def timeouts(self) -> LvsTimeouts:
        return await self.inner.timeouts()

    async def set_timeouts(self, timeouts: LvsTimeouts) -> None:
        await self.inner.set_timeouts(timeouts)

    async def start_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        await self.inner.start_sync_daemon(daemon, master=master)

    async def stop_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        await self.inner.stop_sync_daemon(daemon, master=master)
