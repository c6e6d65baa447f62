"""When a node with VRRP starts its load balancer, and what happens if that fails."""

import asyncio
import errno

import pytest

from keepalive_py.daemon.needs import needs_balancer
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import paths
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
    options = Options(config_file=str(directory / "conf"), **options)
    return needs_balancer(load(options).config, StateDirectory(str(directory / "state")), options)


@pytest.mark.parametrize(
    "more",
    [
        SERVICE,
        "track_file f {\nfile /run/f\n}\n",
        "bfd_instance b {\nneighbor_ip 192.0.2.3\n}\n",
        "reconcile {\n}\n",
        *(
            f"global_defs {{\n{line}\n}}\n"
            for line in (
                "lvs_flush", "lvs_flush_on_stop", "lvs_timeouts tcp 9", "lvs_sync_daemon lo inst a",
                "enable_snmp_vrrp",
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


@pytest.mark.parametrize(
    ("file", "expected"), [("owned_services.json", True), ("overrides.json", True), ("health.json", False)]
)
def test_what_an_earlier_run_has_left_needs_the_balancer(tmp_path, file, expected):
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / file).touch()
    assert is_needed(tmp_path, VRRP) is expected


class Late(DaemonRuntime):
    """Needs a balancer only for virtual servers, so that the test can do without a VRRP process."""

    error = None
    opened = 0

    def needs_balancer(self, config):
        return bool(config.virtual_servers)

    async def open_dataplane(self):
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
    daemon = Late(options, loaded, paths(options, loaded.settings), ServiceNotifier({}))
    await daemon.build()
    await daemon.reloader.start()
    yield daemon
    await daemon.stop()


async def test_a_reload_is_refused_while_the_dataplane_does_not_open(late, tmp_path):
    late.error = KernelError("read the table", errno.EPERM)
    (tmp_path / "conf").write_text(SERVICE)
    await late.reloader.reload()
    assert late.reloader.rejected.why.startswith("cannot open the dataplane: read the table")
    assert late.running.config.virtual_servers == ()

    late.error = None
    await late.reloader.reload()
    assert late.reloader.rejected is None
    assert len(late.balancer.writer.mirror.present) == 1


async def test_readers_start_one_balancer_even_if_the_first_gives_up(late):
    await late.reloader.reload()
    first, second = (asyncio.create_task(late.late_balancer.require()) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    await second

    assert (late.opened, late.balancer.statistics.reloads) == (1, 1)
    assert late.balancer.table_task.is_running


async def test_no_balancer_starts_during_the_stop(late):
    assert await late.late_balancer.settle() is None
    with pytest.raises(KeepaliveError, match="stopping"):
        await late.late_balancer.require()
