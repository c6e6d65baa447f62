"""The settings that IPVS has once per network namespace: connection timeouts and sync daemons.

The daemon calls `configure` at each start and reload. `keepalive-ctl clean-up` calls `undo_recorded`.

The *record* is a file in the state directory that says what has to be undone. It is valid until the next
boot. `_encode_record` writes its fields, and `_parse` reads them into a `Record`:

    timeouts          the timeouts from before our first change, or null
    sysctls           the names of the SYNC_SYSCTLS that have to return to the kernel's default
    has_sync_daemon   whether a sync daemon has to be stopped
    dataplane         the name of the dataplane that has these settings
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from keepalive_py.component import Component
from keepalive_py.config.model import Config, LvsSyncDaemon, LvsTimeouts
from keepalive_py.dataplane.capabilities import SYNC_DAEMON, TIMEOUTS, Capabilities
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel import sysctls
from keepalive_py.kernel.address_ownership import boot_id
from keepalive_py.net import IPVS, KERNEL_DATAPLANES, NFTABLES
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed


class SyncSysctl(NamedTuple):
    name: str
    kernel_default: str
    our_value: str


# When the sync daemon sends a connection to the other node. By default that is after the connection's third
# packet and then after every 50th, so quiet connections are lost with their node. With our values it is sent
# when it is established, and every 10 s while it has packets. The refresh period is set first, because a
# threshold of 0 without a refresh period sends nothing.
SYNC_SYSCTLS: Final = (
    SyncSysctl("ipv4/vs/sync_refresh_period", kernel_default="0", our_value="10"),
    SyncSysctl("ipv4/vs/sync_threshold", kernel_default="3 50", our_value="0 0"),
)
FILE: Final = Format("ipvs_settings.json", 1)
# A placeholder for stopping a daemon whose settings are unknown. The kernel looks only at the role.
ANY_DAEMON: Final = LvsSyncDaemon("lo")
NO_TIMEOUTS: Final = Problem("timeouts_not_set", "cannot set `lvs_timeouts`", remedy="correct the line")
NO_SYNC: Final = Problem(
    "sync_daemon_off", "`lvs_sync_daemon` does not run", remedy="correct the line, or create its interface"
)


class KernelSettings(Component):
    """The component that applies `lvs_timeouts` and `lvs_sync_daemon`.

    A setting that the kernel refuses is reported as a problem, and the services go on without it. The values
    that we have replaced are saved in the state directory, so that a later process can restore them if this
    one leaves the table in place.
    """

    name = "kernel settings"

    def __init__(
        self, dataplane: Dataplane, state: StateDirectory, capabilities: Capabilities | None = None
    ) -> None:
        self._capabilities = capabilities or Capabilities()
        self.dataplane = dataplane
        self._state = state
        # The record of original values as it was last loaded or saved. None until `_load` has run.
        self._saved: Json | None = None
        self.original_timeouts: LvsTimeouts | None = None  # before our first change
        self.sync_daemon: LvsSyncDaemon | None = None
        self._timeouts_in_force: LvsTimeouts | None = None
        # An earlier process has left a sync daemon running, which we have not yet replaced or stopped.
        self._has_inherited_daemon = False
        self._is_master: dict[str, bool] = {}  # by VRRP instance
        self._sysctls = sysctls.SysctlManager(save=self._save)  # sets sysctls, and restores their originals
        # `Condition.keep` runs a job. If the job raises, the condition reports a problem and retries.
        self._timeouts_condition = Condition()
        self._sync_condition = Condition()

    async def configure(self, config: Config) -> None:
        self._load()
        for name in self._is_master.keys() - config.vrrp_instances.keys():
            del self._is_master[name]
        self._sysctls.namespace = config.global_defs.net_namespace_ipvs
        timeouts = None if self._capabilities.lack(TIMEOUTS) else config.global_defs.lvs_timeouts
        daemon = None if self._capabilities.lack(SYNC_DAEMON) else sync_daemon_of(config)
        # The timeouts of the nftables dataplane are sysctls, which the host may reset. So check them
        # regularly.
        every = sysctls.CHECK_INTERVAL if timeouts and self.dataplane.name == NFTABLES else None
        await self._timeouts_condition.keep(partial(self._set_timeouts, timeouts), NO_TIMEOUTS, every=every)
        failure = dataclasses.replace(NO_SYNC, where=daemon.interface if daemon else "")
        await self._sync_condition.keep(partial(self._set_sync_daemon, daemon), failure)

    async def close(self, *, keep_table: bool) -> None:
        """Restore the timeouts and stop the sync daemons, unless the table stays."""
        await self._timeouts_condition.end()
        await self._sync_condition.end()
        if not keep_table:
            with log_refusals():
                await self._set_timeouts(None)
            with log_refusals():
                await self._set_sync_daemon(None)
        self._sysctls.close()

    async def undo_recorded(self) -> None:
        """Undo what an earlier process has set. Raises KeepaliveError, OSError."""
        self._load()
        await self._set_timeouts(None)
        await self._set_sync_daemon(None)

    # ------------------------------------------------------------ the record

    def _load(self) -> None:
        if self._saved is None:
            record = self._state.load(FILE, _parse) or Record()
            self.original_timeouts = record.timeouts
            self._sysctls.originals = dict(record.sysctls)
            self._has_inherited_daemon = record.has_sync_daemon
            self._saved = self._encode_record()

    def _encode_record(self) -> Json:
        originals = self._sysctls.originals
        return {
            "timeouts": self.original_timeouts and dataclasses.asdict(self.original_timeouts),
            "sysctls": [f"net/{name}" for name, default, _ in SYNC_SYSCTLS if originals.get(name) == default],
            "has_sync_daemon": self._has_inherited_daemon or self.sync_daemon is not None,
            "dataplane": self.dataplane.name,
        }

    def _save(self) -> None:
        """Write the record of the original values, if it has been loaded and has changed since."""
        before = self._saved
        self._saved = self._encode_record()
        if before is not None and before != self._saved:
            self._state.save(FILE, {"boot_id": boot_id(), **self._saved})

    # ------------------------------------------------------------ timeouts

    async def _set_timeouts(self, wanted: LvsTimeouts | None) -> None:
        """Set the configured timeouts. None restores the original ones."""
        if wanted is not None:
            await self._override_timeouts(wanted)
        elif self.original_timeouts is not None:
            await self.dataplane.set_timeouts(self.original_timeouts)
            self.original_timeouts = None
        self._timeouts_in_force = wanted
        self._save()

    async def _override_timeouts(self, wanted: LvsTimeouts) -> None:
        """Set the timeouts that are not 0 in `wanted`.

        If a reload changes `lvs_timeouts tcp 60 udp 10` to `tcp 60`, UDP gets its original timeout back.
        Later calls with the same `wanted` repair only TCP, and leave UDP as it is.
        """
        recorded = self.original_timeouts
        present = await self.dataplane.timeouts()
        original = recorded or present
        self.original_timeouts = original
        configured = {name: value for name, value in dataclasses.asdict(wanted).items() if value}
        is_repetition = wanted == self._timeouts_in_force
        values = dataclasses.replace(present if is_repetition else original, **configured)
        if values != present:
            await self.dataplane.set_timeouts(values)

    # ------------------------------------------------------------ sync daemons

    def on_vrrp_role(self, instance: str, is_master: bool) -> None:
        """Send connections to the other node while the instance is master, and receive them otherwise."""
        self._is_master[instance] = is_master
        if self.sync_daemon is not None and self.sync_daemon.instance == instance:
            self._sync_condition.wake()  # runs `_set_sync_daemon` again

    async def _set_sync_daemon(self, daemon: LvsSyncDaemon | None) -> None:
        """Start, replace or stop the sync daemons."""
        # Stop our own daemon if its settings change. Stop an inherited one only if no daemon is wanted:
        # otherwise `start_sync_daemon` keeps or replaces it.
        stops_inherited = self._has_inherited_daemon and daemon is None
        former = ANY_DAEMON if stops_inherited else self.sync_daemon
        if former is not None and former != daemon:
            for master in (True, False):
                await self.dataplane.stop_sync_daemon(former, master=master)
        self.sync_daemon = daemon
        self._has_inherited_daemon = False
        if self.dataplane.name == IPVS:
            self._sysctls.require(self._sync_sysctls if daemon else _no_sysctls)  # writes them now
            self._sysctls.watch()  # and repairs them at intervals
        self._save()
        if daemon is not None:
            await self._start_roles(daemon)

    async def _start_roles(self, daemon: LvsSyncDaemon) -> None:
        """Normally both roles run, master and backup. With `inst`, that VRRP instance's state selects one."""
        if daemon.instance is None:
            await self.dataplane.start_sync_daemon(daemon, master=True)
            await self.dataplane.start_sync_daemon(daemon, master=False)
        else:
            is_master = self._is_master.get(daemon.instance, False)
            await self.dataplane.stop_sync_daemon(daemon, master=not is_master)
            await self.dataplane.start_sync_daemon(daemon, master=is_master)

    def _sync_sysctls(self) -> dict[str, str]:
        """Return our values for the sysctls that have the kernel's default. An operator's values stay."""
        # `original` is the value that the host would have without us, and "" for a missing sysctl.
        kernel_has_all = all(self._sysctls.original(name) for name, _, _ in SYNC_SYSCTLS)
        if not kernel_has_all:  # they only work together
            return {}
        return {name: ours for name, default, ours in SYNC_SYSCTLS if self._sysctls.original(name) == default}


def _no_sysctls() -> dict[str, str]:
    """Require no sysctl, so that `SysctlManager` restores the original values."""
    return {}


class Record(NamedTuple):
    """What an earlier process has changed since the boot, with the original values."""

    timeouts: LvsTimeouts | None = None
    sysctls: tuple[tuple[str, str], ...] = ()
    has_sync_daemon: bool = False
    dataplane: str = ""


def recorded_dataplane(state: StateDirectory, default: str) -> str:
    """Return the dataplane of the kernel whose settings an earlier process has changed, or "".

    `default` is assumed if the record names no dataplane.
    """
    record = state.load(FILE, _parse) or Record()
    name = record.dataplane or default
    return name if (record.timeouts or record.has_sync_daemon) and name in KERNEL_DATAPLANES else ""


def _parse(saved: Json) -> Record:
    if saved["boot_id"] != boot_id():
        return Record()
    timeouts = {name: typed(value, int) for name, value in typed(saved["timeouts"] or {}, dict).items()}
    names = typed(saved["sysctls"], list)
    return Record(
        LvsTimeouts(**timeouts) if timeouts else None,
        tuple((name, default) for name, default, _ in SYNC_SYSCTLS if f"net/{name}" in names),
        # A file without `has_sync_daemon` shows a sync daemon by the sysctls that were changed for it.
        bool(saved.get("has_sync_daemon", names)),
        str(saved.get("dataplane", "")),
    )


def sync_daemon_of(config: Config) -> LvsSyncDaemon | None:
    """Return the configured sync daemon, or None.

    - `lvs_sync_daemon` in `global_defs` comes first. If it names a VRRP instance and no sync id, the id is
      that instance's `virtual_router_id`.
    - Otherwise the first VRRP instance with the old keyword for a sync interface gives the daemon, with id 0.
    """
    daemon = config.global_defs.lvs_sync_daemon
    if daemon is None:
        for instance in config.vrrp_instances.values():
            if instance.sync_daemon_interface is not None:
                return LvsSyncDaemon(instance.sync_daemon_interface, instance.name)
        return None
    router = config.vrrp_instances.get(daemon.instance or "")
    if router is None or daemon.syncid:
        return daemon
    return dataclasses.replace(daemon, syncid=router.virtual_router_id)


@contextlib.contextmanager
def log_refusals() -> Iterator[None]:
    """Log an error of the body, and go on. This is for a step of a start or a stop, which is not repeated."""
    try:
        yield
    except (KeepaliveError, OSError) as error:
        log.event(f"IPVS: {error}")
