"""The settings that IPVS has once per network namespace: connection timeouts and sync daemons."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final

from keepalive_py import dataclasses
from keepalive_py.component import Component
from keepalive_py.config.model import Config, LvsSyncDaemon, LvsTimeouts
from keepalive_py.dataplane.fullnat.sysctl import read_sysctl
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.address_ownership import boot_id
from keepalive_py.system import log
from keepalive_py.system.atomic_write import write_setting
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

# By default the kernel sends a connection after its third packet and then after every 50th, so quiet
# connections are lost with their node. Now: when it is established, and every 10 s while it has packets.
# In this order, because a threshold of 0 without a refresh period sends nothing.
SYNC_SYSCTLS: Final = (
    ("net/ipv4/vs/sync_refresh_period", "0", "10"),
    ("net/ipv4/vs/sync_threshold", "3\t50", "0 0"),
)
FILE: Final = Format("ipvs_settings.json", 1)


class KernelSettings(Component):
    """The component. A setting that the kernel refuses is logged, and services go on without it. The state
    directory has what we replaced, for a process that continues with the table."""

    name = "kernel settings"

    def __init__(self, dataplane: Dataplane, state: StateDirectory) -> None:
        self.dataplane = dataplane
        self._state = state
        self._saved: Json | None = None
        self.original_timeouts: LvsTimeouts | None = None  # before our first change
        self.sync_daemon: LvsSyncDaemon | None = None
        self._is_master: dict[str, bool] = {}  # by VRRP instance
        self._switching: asyncio.Task[None] | None = None
        self._changed_sysctls: dict[str, str] = {}

    async def configure(self, config: Config) -> None:
        if self._saved is None:
            self.original_timeouts, self._changed_sysctls = self._state.load(FILE, _parse) or (None, {})
            self._saved = self._originals()
        with log_refusals():
            await self._set_timeouts(config.global_defs.lvs_timeouts)
        daemon = sync_daemon_of(config)
        if daemon != self.sync_daemon:
            await self._stop_sync_daemons()
            await self._start_sync_daemons(daemon)
        if daemon is None:
            self._restore_sync_sysctls()
        self._save()

    async def close(self, *, keep_table: bool) -> None:
        """Restore the timeouts and stop the sync daemons, unless the table stays."""
        if keep_table:
            return
        with log_refusals():
            await self._set_timeouts(None)
        await self._stop_sync_daemons()
        self._save()

    def _originals(self) -> Json:
        timeouts = self.original_timeouts and dataclasses.asdict(self.original_timeouts)
        return {"timeouts": timeouts, "sysctls": sorted(self._changed_sysctls)}

    def _save(self) -> None:
        before, self._saved = self._saved, self._originals()
        if before not in (None, self._saved):
            self._state.save(FILE, {"boot_id": boot_id(), **self._saved})

    async def _set_timeouts(self, wanted: LvsTimeouts | None) -> None:
        """Give those that are not configured their original values."""
        original = self.original_timeouts
        if wanted is not None:
            original = self.original_timeouts = original or await self.dataplane.timeouts()
            given = {name: value for name, value in dataclasses.asdict(wanted).items() if value}
            await self.dataplane.set_timeouts(dataclasses.replace(original, **given))
        elif original is not None:
            await self.dataplane.set_timeouts(original)
            self.original_timeouts = None

    async def _start_sync_daemons(self, daemon: LvsSyncDaemon | None) -> None:
        """Start the master and the backup. With `inst`, the VRRP instance decides which of them."""
        self.sync_daemon = daemon
        if daemon is None:
            return
        self._set_sync_sysctls()
        if daemon.instance is not None:
            await self._switch_role(daemon, self._is_master.get(daemon.instance, False))
            return
        for master in (True, False):
            with log_refusals():
                await self.dataplane.start_sync_daemon(daemon, master=master)

    def on_vrrp_role(self, instance: str, is_master: bool) -> None:
        """Send connections to the other node while the instance is master, and receive them otherwise."""
        self._is_master[instance] = is_master
        daemon = self.sync_daemon
        if daemon is not None and daemon.instance == instance:
            before = self._switching

            async def switch() -> None:
                if before is not None:
                    await before
                await self._switch_role(daemon, self._is_master[instance])

            self._switching = asyncio.get_running_loop().create_task(switch(), name="sync daemon")

    async def _switch_role(self, daemon: LvsSyncDaemon, is_master: bool) -> None:
        with log_refusals():
            await self.dataplane.stop_sync_daemon(daemon, master=not is_master)
            await self.dataplane.start_sync_daemon(daemon, master=is_master)

    async def _stop_sync_daemons(self) -> None:
        daemon, self.sync_daemon = self.sync_daemon, None
        if daemon is None:
            return
        for master in (True, False):
            with log_refusals():
                await self.dataplane.stop_sync_daemon(daemon, master=master)
        self._restore_sync_sysctls()

    def _set_sync_sysctls(self) -> None:
        """Replace the kernel's defaults. Values that an operator has set stay."""
        if self.dataplane.name != "ipvs":
            return
        with log_refusals():
            for name, default, better in SYNC_SYSCTLS:
                if read_sysctl(name) == default:
                    write_setting(f"/proc/sys/{name}", better)
                    self._changed_sysctls[name] = default

    def _restore_sync_sysctls(self) -> None:
        with log_refusals():
            while self._changed_sysctls:
                name, default = self._changed_sysctls.popitem()
                write_setting(f"/proc/sys/{name}", default)


def _parse(saved: Json) -> tuple[LvsTimeouts | None, dict[str, str]]:
    if saved["boot_id"] != boot_id():
        return None, {}
    timeouts = {name: typed(value, int) for name, value in typed(saved["timeouts"] or {}, dict).items()}
    sysctls = {name: default for name, default, _ in SYNC_SYSCTLS if name in typed(saved["sysctls"], list)}
    return LvsTimeouts(**timeouts) if timeouts else None, sysctls


def sync_daemon_of(config: Config) -> LvsSyncDaemon | None:
    """Return the sync daemon of `global_defs`, whose id is by default that of the virtual router, or that of
    an instance with the old keyword, whose id is 0."""
    daemon = config.global_defs.lvs_sync_daemon
    for instance in config.vrrp_instances.values() if daemon is None else ():
        if instance.sync_daemon_interface is not None:
            return LvsSyncDaemon(instance.sync_daemon_interface, instance.name)
    router = None if daemon is None else config.vrrp_instances.get(daemon.instance or "")
    if daemon is None or router is None or daemon.syncid:
        return daemon
    return dataclasses.replace(daemon, syncid=router.virtual_router_id)


@contextlib.contextmanager
def log_refusals() -> Iterator[None]:
    try:
        yield
    except (KeepaliveError, OSError) as error:
        log.warning(f"IPVS: {error}")
