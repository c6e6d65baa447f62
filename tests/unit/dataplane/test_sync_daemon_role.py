"""The IPVS sync daemon follows a VRRP instance."""

from __future__ import annotations

import asyncio
from typing import Any

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.model import Config, GlobalDefs, LvsSyncDaemon, LvsTimeouts
from keepalive_py.dataplane.kernel_settings import KernelSettings, sync_daemon_of
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.system.state_directory import StateDirectory

INSTANCE = VrrpInstance(name="V", virtual_router_id=17, interface="eth0")


class Dataplane:
    """Has the roles that run."""

    name = "memory"

    def __init__(self) -> None:
        self.running: set[tuple[bool, int]] = set()

    async def start_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        self.running.add((master, daemon.syncid))

    async def stop_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        self.running.discard((master, daemon.syncid))


async def test_the_master_sends_and_the_backup_receives() -> None:
    dataplane: Any = Dataplane()
    settings = KernelSettings(dataplane, StateDirectory(""))
    defs = GlobalDefs(lvs_sync_daemon=LvsSyncDaemon("eth0", "V"))
    await settings.configure(Config(global_defs=defs, vrrp_instances={"V": INSTANCE}))
    assert dataplane.running == {(False, 17)}
    for is_master in (True, False, True):
        settings.on_vrrp_role("V", is_master)
        settings.on_vrrp_role("other", not is_master)
        await asyncio.sleep(0.01)
        assert dataplane.running == {(is_master, 17)}
    await settings.close(keep_table=False)
    assert dataplane.running == set()


def test_the_old_keyword_of_an_instance() -> None:
    instance = VrrpInstance(name="V", virtual_router_id=17, interface="eth0", sync_daemon_interface="eth1")
    assert sync_daemon_of(Config(vrrp_instances={"V": instance})) == LvsSyncDaemon("eth1", "V", 0)
    assert sync_daemon_of(Config(vrrp_instances={"V": INSTANCE})) is None


async def test_the_next_process_puts_the_timeouts_back(tmp_path):
    kernel, state = MemoryDataplane(), StateDirectory(str(tmp_path))
    before, configured = (
        await kernel.timeouts(),
        Config(global_defs=GlobalDefs(lvs_timeouts=LvsTimeouts(tcp=7))),
    )
    for _ in range(2):
        settings = KernelSettings(kernel, state)
        await settings.configure(configured)
        await settings.close(keep_table=True)
    assert (await kernel.timeouts()).tcp == 7
    await KernelSettings(kernel, state).configure(Config())
    assert await kernel.timeouts() == before
