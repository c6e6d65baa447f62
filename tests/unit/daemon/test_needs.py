"""When a node with VRRP starts its load balancer, and what happens if that fails."""

import asyncio
import errno
from dataclasses import replace

import pytest

from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.daemon.host import Host
from keepalive_py.daemon.needs import starts_vrrp_only
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import paths
from keepalive_py.daemon.reload.generations import Generations
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.runtime import DaemonRuntime
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.errors import KeepaliveError, KernelError
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.systemd import ServiceNotifier

VRRP = "vrrp_instance a {\ninterface lo\nvirtual_router_id 1\nvirtual_ipaddress {\n192.0.2.1\n}\n}\n"
SERVICE = (
    "virtual_server 192.0.2.1 80 {\nlb_algo rr\nlb_kind NAT\nprotocol TCP\nreal_server 192.0.2.2 80 {\n}\n}\n"
)


def is_needed(directory, text, **options):
    (directory / "conf").write_text(text)
    options = Options(
        config_file=str(directory / "conf"), state_directory=str(directory / "state"), **options
    )
    return not starts_vrrp_only(load(options), options)


@pytest.mark.parametrize(
    "more",
    [
        SERVICE,
        "track_file f {\nfile /run/f\n}\n",
        "bfd_instance b {\nneighbor_ip 192.0.2.3\n}\n",
        "reconcile {\n}\n",
        "local_address_group a {\n192.0.2.7\n}\n",
        "webhook a {\nurl http://127.0.0.1/\n}\n",
        *(
            f"global_defs {{\n{line}\n}}\n"
            for line in (
                "lvs_flush", "lvs_flush_on_stop", "lvs_timeouts tcp 9", "lvs_sync_daemon lo inst a",
                "enable_snmp_vrrp", "enable_dbus",
            )
        ),
    ],
)  # fmt: skip
def test_blocks_that_need_the_balancer(tmp_path, more):
    assert not is_needed(tmp_path, VRRP)
    assert is_needed(tmp_path, VRRP + more)


@pytest.mark.parametrize("options", [{"dataplane": "ipvs"}, {"snmp": True}])
def test_options_that_need_the_balancer(tmp_path, options):
    assert is_needed(tmp_path, VRRP, **options)


@pytest.mark.parametrize(("before", "expected"), [(VRRP + SERVICE, True), (VRRP + "# other\n", False)])
def test_what_an_earlier_run_has_left_needs_the_balancer(tmp_path, before, expected):
    (tmp_path / "conf").write_text(before)
    capture = load(Options(config_file=str(tmp_path / "conf"))).capture
    Generations(StateDirectory(str(tmp_path / "state"))).add(capture, 1.0, 0, 0)
    assert is_needed(tmp_path, VRRP) is expected


class Late(DaemonRuntime):
    """Starts small although it has no instance, so that the test can do without a VRRP process."""

    def starts_vrrp_only(self):
        return True

    async def ensure_assembly_for(self, config):
        if config.virtual_servers:
            await self.ensure_assembly()


class MemoryHost(Host):
    error = None
    opened = 0

    async def open_dataplane(self, *_):
        await asyncio.sleep(0)
        if self.error:
            raise self.error
        self.opened += 1
        return MemoryDataplane()


@pytest.fixture
async def late(tmp_path):
    (tmp_path / "conf").write_text("# nothing\n")
    options = Options(config_file=str(tmp_path / "conf"), control="none")
    loaded = load(options)
    daemon = Late(options, loaded, paths(options, loaded.settings), ServiceNotifier({}), MemoryHost())
    await daemon.build()
    await daemon.start()
    daemon.start_loop(daemon.life_cycle.run, "reload")
    yield daemon
    if not daemon.stopping.is_set():
        await daemon.stop()


async def test_a_reload_is_refused_while_the_dataplane_does_not_open(late, tmp_path):
    late.host.error = KernelError("read the table", errno.EPERM)
    (tmp_path / "conf").write_text(SERVICE)
    await late.life_cycle.submit(ReloadRequest()).result()
    assert late.life_cycle.rejected.verdict.refusal.startswith("cannot open the dataplane: read the table")
    assert late.running.config.virtual_servers == ()

    late.host.error = None
    await late.life_cycle.submit(ReloadRequest()).result()
    assert late.life_cycle.rejected is None
    assert len(late.balancer.writer.mirror.present) == 1


@pytest.mark.slow
async def test_readers_start_one_balancer_even_if_the_first_gives_up(late):
    await late.life_cycle.submit(ReloadRequest()).result()
    first, second = (asyncio.create_task(late.require_assembly()) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    await second

    assert (late.host.opened, late.balancer.statistics.reloads) == (1, 1)
    assert late.balancer.table_task.is_running


async def test_no_balancer_starts_during_the_stop(late):
    await late.stop()
    with pytest.raises(KeepaliveError, match="stopping"):
        await late.require_assembly()


async def test_uptime_counts_from_the_start_and_not_from_the_first_request(late):
    late.basic = replace(late.basic, started_monotonic=late.started_monotonic - 100)
    assert (await late.api_backend()).status()["uptime_seconds"] >= 100
