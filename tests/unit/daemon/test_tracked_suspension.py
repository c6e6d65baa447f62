"""`ha_suspend` for a service that VRRP tracks."""

INSTANCE = """vrrp_instance V {;interface eth0;virtual_router_id 1;virtual_ipaddress {;192.0.2.10;}
track_service {;192.0.2.10:80;};}
virtual_server 192.0.2.10 80 {;protocol TCP;lb_algo wrr;lb_kind NAT;%s;real_server 10.0.0.1 80 {;weight %d;};}
""".replace(";", "\n")


async def test_a_reload_that_adds_the_pair_is_refused(mock_daemon):
    lb = await mock_daemon(INSTANCE % ("", 1))
    assert not await lb.reload(INSTANCE % ("ha_suspend", 1))
    assert await lb.reload(INSTANCE % ("", 2))


async def test_a_node_that_has_the_pair_starts_and_reloads(mock_daemon):
    lb = await mock_daemon(INSTANCE % ("ha_suspend", 1))
    assert await lb.reload(INSTANCE % ("ha_suspend", 2))
