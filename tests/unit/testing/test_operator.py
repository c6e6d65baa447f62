"""What an operator does to a daemon of the kit: overrides, and edits that remove or repeat things."""

import pytest

from keepalive_py.daemon.reload.ignored_settings import IgnoredSettings

WEB, ONE, TWO = "TCP 192.0.2.10:80", "10.0.0.1:80", "10.0.0.2:80"
CHECK = "TCP_CHECK {\nretry 2\n}\n"


def service(address="192.0.2.10", hosts=(1, 2), check=CHECK, more=""):
    servers = "".join(f"real_server 10.0.0.{host} 80 {{\n{check}}}\n" for host in hosts)
    settings = "lb_algo wrr\nlb_kind NAT\nprotocol TCP\ndelay_loop 2\n"
    return f"virtual_server {address} 80 {{\n{settings}{more}{servers}}}\n"


async def test_a_server_is_drained_disabled_and_reweighed(mock_daemon):
    lb = await mock_daemon(service() + service("192.0.2.11"))
    first = await lb.table()
    await lb.drain("10.0.0.1")
    await lb.weight(TWO, 5, service=WEB)
    assert list((await lb.table()).values()) == [{ONE: 0, TWO: 5}, {ONE: 0, TWO: 1}]
    await lb.undrain(ONE)
    await lb.disable(TWO, service=WEB)
    assert (await lb.table())[WEB] == {ONE: 1}
    await lb.enable(TWO, service=WEB)
    assert (await lb.table())[WEB] == {ONE: 1, TWO: 5}
    await lb.enable(TWO, service=WEB)
    assert await lb.table() == first
    with pytest.raises(LookupError, match="10.0.0.3"):
        await lb.drain("10.0.0.3:80")
    with pytest.raises(ValueError, match="whole number"):
        await lb.weight(ONE, -1)


@pytest.mark.slow
@pytest.mark.parametrize("twin", [service(), service(check=""), service(hosts=(1,))], ids=range(3))
async def test_a_server_that_is_defined_twice_has_one_health(mock_daemon, twin):
    lb = await mock_daemon(service())
    lb.fail(TWO)
    await lb.advance(10)
    for text in (twin + service(), service(), service() + twin):
        assert await lb.reload(text), lb.refusal
        assert await lb.table() == {WEB: {ONE: 1}}
    lb.recover(TWO)
    lb.fail(ONE)
    await lb.advance(10)
    assert await lb.table() == {WEB: {TWO: 1}}


async def test_the_status_names_what_was_emptied(mock_daemon):
    def problems():
        return {each.kind: each for each in lb.runtime.components.get(IgnoredSettings).problems()}

    instance = "vrrp_instance V {\ninterface eth0\nvirtual_router_id 1\nvirtual_ipaddress {\n%s\n}\n}\n"
    lb = await mock_daemon(service() + instance % "192.0.2.10")
    assert problems() == {}
    assert await lb.reload(service(hosts=()) + instance % "")
    assert [each.where for each in problems().values()] == ["192.0.2.10:80", "V"]
    emptied = "allow_address_group a {\n}\n" + service(more="waddr_group_name a\n")
    assert not await lb.reload(emptied)
    assert await lb.reload(emptied, confirm=True)
    assert "admits no client" in problems()["config_left_out"].evidence


@pytest.mark.slow
async def test_a_bundled_template_is_found_by_its_name(mock_daemon):
    lb = await mock_daemon(template="cluster.conf.j2", values="dr.values.yaml")
    assert "TCP 203.0.113.10:443" in await lb.table()
