"""No part evaluates the old configuration against the new table, however long a reload takes in between."""

import asyncio

import pytest

from keepalive_py.dataplane.table_sizes import TableSizes

VIP = "192.0.2.10"
ANNOUNCER = "bgp_announcer {\nprefix 192.0.2.0/24\nannounce_after 0\n}\n"
VRRP = (
    "vrrp_instance a {\ninterface eth0\nvirtual_router_id 1\nvirtual_ipaddress {\n203.0.113.10\n}\n"
    "track_service {\n192.0.2.10:%d\n}\n}\n"
)


def services(*ports):
    body = "lb_algo rr\nlb_kind NAT\nprotocol TCP\nreal_server 10.0.0.1 80 {\n}\n"
    return "".join(f"virtual_server {VIP} {port} {{\n{body}}}\n" for port in ports)


@pytest.mark.slow
@pytest.mark.parametrize("after", [(80,), (82,), (82, 80)])
async def test_the_address_stays_when_its_services_change(mock_daemon, monkeypatch, after):
    lb = await mock_daemon(ANNOUNCER + VRRP % 81 + services(80, 81))
    await lb.advance(10)
    await lb.expect_announced(VIP)
    log = lb.runtime.event_log
    before = log.number
    assert [each.fields["state"] for each in log.ring if each.kind == "vrrp_state"][-1] == "MASTER"

    async def take_long(_self, _config):
        lb.runtime.components.on_events(())
        for _ in range(50):
            await asyncio.sleep(0)

    monkeypatch.setattr(TableSizes, "configure", take_long)  # it comes before the announcer and VRRP
    await lb.reload(ANNOUNCER + VRRP % after[0] + services(*after))
    await lb.advance(10)

    assert [each.kind for each in log.after(before)[0] if each.kind.startswith(("vip", "vrrp"))] == []


@pytest.mark.parametrize(("is_healthy", "states"), [(True, []), (False, ["FAULT"])])
async def test_a_new_tracked_service_counts_after_its_first_check(mock_daemon, is_healthy, states):
    lb = await mock_daemon(VRRP % 80 + services(80))
    await lb.advance(10)
    log = lb.runtime.event_log
    before = log.number
    server = "real_server 10.0.0.2 80 {\nalpha\ndelay_loop 2\nTCP_CHECK {\n}\n}"
    await lb.reload(VRRP % 81 + services(80) + services(81).replace("real_server 10.0.0.1 80 {\n}", server))
    if not is_healthy:
        lb.fail("10.0.0.2:80")
    await lb.advance(10)

    assert [each.fields["state"] for each in log.after(before)[0] if each.kind == "vrrp_state"] == states
