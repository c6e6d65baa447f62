"""Two nodes with the unchanged files of production: real VRRP on a simulated network."""

from pathlib import Path

import pytest

from keepalive_py.testing import Pair

CONFIG = Path(__file__).parent / "production" / "keepalived.conf"
FRONT, SHOP = "203.0.113.10", "192.0.2.10"  # by VRRP, by BGP


@pytest.fixture
async def pair(mock_pair) -> Pair:
    pair = await mock_pair(CONFIG, "lb1", "lb2")
    await pair.expect_holder(FRONT, "lb1", within=4, lasting=10)
    return pair


async def test_the_address_moves_when_haproxy_dies(pair):
    pair["lb1"].fail_script("haproxy")
    await pair.expect_holder(FRONT, "lb2", not_before=4, within=8)  # two runs, then three adverts
    assert pair["lb1"].scripts[-1] == "/usr/local/bin/vip backup"
    assert pair["lb2"].scripts[-1] == "/usr/local/bin/vip master"
    assert pair["lb2"].mails[-1].subject == "[lb2] VRRP Instance front - Entering MASTER state"
    assert pair["lb2"].webhooks[-1].events[-1]["state"] == "MASTER"
    pair["lb1"].recover_script("haproxy")
    await pair.expect_holder(FRONT, "lb1", within=8)


async def test_a_split_heals(pair):
    pair.split()
    await pair.expect_holder(FRONT, "lb1", "lb2", within=4)
    pair.heal()
    await pair.expect_holder(FRONT, "lb1", within=1, lasting=10)
    assert pair["lb2"].fifo_lines["/run/keepalived/vrrp.fifo"][-1] == 'INSTANCE "front" BACKUP 100'


async def test_the_backup_takes_over_after_a_power_cut(pair):
    await pair["lb1"].kill()
    await pair.expect_holder(FRONT, "lb2", not_before=2.6, within=3.7)
    await pair["lb1"].start()
    await pair.expect_holder(FRONT, "lb1", within=4)


async def test_maintenance_hands_over_at_once(pair):
    pair["lb1"].write_file("/etc/keepalived/maintenance", "1\n")
    await pair.expect_holder(FRONT, "lb2", within=0.7)


async def test_a_node_without_its_uplink_withdraws_from_bgp(pair):
    await pair.expect_holder(SHOP, "lb1", "lb2", within=10)
    pair["lb2"].fail_link("eth1")
    await pair.expect_holder(SHOP, "lb1", within=1)
    await pair.expect_holder(FRONT, "lb1")
