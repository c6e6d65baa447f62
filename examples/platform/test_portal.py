"""The portal against a daemon on the virtual clock. Run `pytest` in this directory; it needs no root."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

import pytest
from portal import Portal, Refused

from keepalive_py.pytest_plugin import StartDaemon
from keepalive_py.testing import Daemon, Options, VirtualClock

NODE = """
local_address_group local {
    10.200.1.1-10.200.1.15
}
local_address_group local6 {
    fd00:200:1::1-f
}
bgp_announcer {
    prefix 192.0.2.0/24
    prefix 2001:db8:a::/64
    interface lo
    rule any
}
"""
SERVERS = ["10.3.0.11", "10.3.0.12"]


@dataclass
class Site:
    lb: Daemon
    portal: Portal
    teams: Path

    def files(self) -> dict[str, str]:
        return {path.name: path.read_text() for path in self.teams.iterdir()}


@pytest.fixture
async def site(
    tmp_path_factory: pytest.TempPathFactory, live_daemon: StartDaemon, virtual_clock: VirtualClock
) -> Site:
    """A node with the team `shop`. An order can wait for the daemon's clock, so it goes through `run`."""
    tmp_path = tmp_path_factory.mktemp("node")  # a short name, because the path of a socket is limited
    main, socket, teams = tmp_path / "keepalived.conf", tmp_path / "control.sock", tmp_path / "teams"
    teams.mkdir()
    main.write_text("include teams/*.conf\n")
    (tmp_path / "keepalive_py.conf").write_text(NODE)
    site = Site(await live_daemon(main, options=Options(control=str(socket))), Portal(main, socket), teams)
    await virtual_clock.run(site.portal.create("shop", "192.0.2.10", SERVERS))
    await site.lb.advance(10)
    return site


async def test_a_team_has_both_families_in_its_file(site: Site, virtual_clock: VirtualClock) -> None:
    await virtual_clock.run(site.portal.create("shop", "2001:db8:a::10", ["fd00:3::11"]))
    await site.lb.advance(10)
    await site.lb.expect_announced("192.0.2.10", "2001:db8:a::10")
    assert await site.portal.health("shop") == dict.fromkeys([*SERVERS, "fd00:3::11"], "up")
    assert list(site.files()) == ["shop.conf"]


async def test_a_team_sees_why_a_server_is_down(site: Site) -> None:
    await site.lb.backend("10.3.0.11:80").hang()
    await site.lb.advance(30)
    health = await site.portal.health("shop")
    assert health["10.3.0.11"].startswith("down: HTTP_GET timeout")
    assert health["10.3.0.12"] == "up"


async def test_a_deleted_team_leaves_the_others_alone(site: Site, virtual_clock: VirtualClock) -> None:
    await virtual_clock.run(site.portal.create("blog", "192.0.2.11", SERVERS[:1]))
    await virtual_clock.run(site.portal.delete("shop"))
    await site.lb.advance(20)
    await site.lb.expect_table({"TCP 192.0.2.11:80": {"10.3.0.11:80": 1}})
    await site.lb.expect_announced("192.0.2.11")
    with pytest.raises(Refused, match="no team"):
        await site.portal.delete("shop")


@pytest.mark.parametrize(
    ("team", "address", "servers"),
    [
        ("blog", "192.0.2.10", SERVERS),  # the address of the shop
        ("../blog", "192.0.2.11", SERVERS),
        ("blog", "192.0.2.300", SERVERS),
        ("blog", "192.0.2.11", ["10.3.0.300"]),
        ("blog", "192.0.2.11", []),
    ],
)
async def test_a_bad_order_changes_nothing(site: Site, team: str, address: str, servers: list[str]) -> None:
    before = site.files()
    with pytest.raises(Refused):
        await site.portal.create(team, address, servers)
    assert site.files() == before


async def test_a_refused_reload_takes_the_order_back(site: Site, virtual_clock: VirtualClock) -> None:
    (site.teams / "wiki.conf").write_text("virtual_server 192.0.2.12 80 {\n")
    before = site.files()
    with pytest.raises(Refused, match=r"wiki\.conf"):
        await virtual_clock.run(site.portal.delete("shop"))
    assert site.files() == before


async def test_several_orders_at_once(site: Site) -> None:
    await asyncio.gather(*(site.portal.create(f"team{n}", f"192.0.2.10{n}", SERVERS) for n in range(3)))
    assert len(await site.lb.table()) == 4
