"""A daemon without replication leaves the rules of another one alone."""

from __future__ import annotations

from ipaddress import ip_address

import pytest
from strategies import loaded

from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.sessions.replication import component
from keepalive_py.sessions.replication.component import SessionReplicator
from keepalive_py.system.state_directory import StateDirectory


@pytest.mark.parametrize("dataplane", ["memory", "ipvs"])
async def test_a_stop_does_not_touch_the_rules_of_another_daemon(
    dataplane: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[str] = []
    monkeypatch.setattr(component, "has_table", lambda name: True)
    monkeypatch.setattr(component, "NamedTable", opened.append)

    await SessionReplicator(dataplane, StateDirectory("")).close(keep_table=False)

    assert opened == []


FULLNAT = """
session_replication {\nmember 10.3.0.1\nmember 10.3.0.2\ncertificate /c.pem\nkey /c.key\n}
local_address_group local {\n10.200.1.1\n}
local_address_group unused {\n10.200.2.1\n}
virtual_server 192.0.2.10 80 {
    lb_algo rr\nlb_kind FNAT\nladdr_group_name local\nprotocol TCP\nreal_server 10.3.0.11 80 {\n}
}
"""
VRRP = "vrrp_instance web {{\ninterface eth0\nvirtual_router_id 7\nvirtual_ipaddress {{\n{}\n}}\n}}\n"
SUSPENDED = "virtual_server {} 81 {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\n"
SUSPENDED += "ha_suspend\nreal_server 10.3.0.11 81 {{\n}}\n}}\n"
BGP = "bgp_announcer {\nprefix 192.0.2.0/24\n}\n"


@pytest.mark.parametrize(
    ("blocks", "is_exclusive"),
    [
        ("", True),
        (BGP, True),
        (SUSPENDED.format("192.0.2.99"), True),
        (SUSPENDED.format("192.0.2.10"), False),
        (VRRP.format("192.0.2.10"), False),
        (VRRP.format("10.0.0.254"), False),  # the clients may be routed to that address
        (VRRP.format("192.0.2.10") + BGP, False),
        (VRRP.format("10.0.0.254") + BGP, True),
    ],
)
def test_only_a_pair_may_share_local_addresses(blocks: str, is_exclusive: bool) -> None:
    config = loaded(FULLNAT + blocks).config
    block = session_replication_of(config.extensions)
    settings = component.settings_of(config, block, ip_address("10.3.0.1"), ())
    assert settings.exclusive_addresses == (ip_address("10.200.1.1").packed,) * is_exclusive


@pytest.mark.parametrize(("blocks", "is_exclusive"), [("", False), (BGP, True)])
def test_a_pair_whose_addresses_another_program_moves_may_share_them(blocks: str, is_exclusive: bool) -> None:
    config = loaded(FULLNAT.replace("lb_algo rr", "lb_algo rr\nha_suspend") + blocks).config
    block = session_replication_of(config.extensions)
    settings = component.settings_of(config, block, ip_address("10.3.0.1"), ())
    assert settings.exclusive_addresses == (ip_address("10.200.1.1").packed,) * is_exclusive


@pytest.mark.parametrize(
    ("text", "may_be_pair"),
    [
        (FULLNAT, True),
        (FULLNAT + BGP, False),
        (FULLNAT.replace("key /", "local_range 10.200.0.0/16\nkey /"), False),
    ],
    ids=["plain", "announcer", "local range"],
)
def test_only_routing_shows_that_several_nodes_serve_at_once(text: str, may_be_pair: bool) -> None:
    config = loaded(text).config
    block = session_replication_of(config.extensions)
    assert component.settings_of(config, block, ip_address("10.3.0.1"), ()).may_be_pair is may_be_pair
