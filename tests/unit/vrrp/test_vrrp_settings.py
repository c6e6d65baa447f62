"""From the blocks of VRRP to the settings of the process."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address
from typing import Any

import pytest

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.authentication import Authentication
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.peers import UnicastPeer
from keepalive_py.config.blocks.vrrp.routes import VirtualRoute
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.config.blocks.vrrp.sync_group import SyncGroup
from keepalive_py.config.blocks.vrrp.tracking import TrackedName
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.config.secret import Secret
from keepalive_py.net import Family
from keepalive_py.vrrp.protocol.settings import RouterSettings, Tracked, match_routers
from keepalive_py.vrrp.settings import build_settings

VIP = VirtualAddress(address=IPv4Address("10.0.0.100"), prefix_length=24)
PASSWORD = Authentication(type="PASS", password=Secret("secret"))


def router(defs: dict[str, Any] | None = None, **instance: Any) -> RouterSettings:
    values = {"virtual_router_id": 51, "interface": "eth0", "virtual_addresses": (VIP,), **instance}
    config = Config(
        global_defs=GlobalDefs(**(defs or {})), vrrp_instances={"V": VrrpInstance(name="V", **values)}
    )
    (settings,) = build_settings(config).routers
    return settings


def test_the_defaults_are_those_of_keepalived() -> None:
    settings = router()
    assert (settings.version, settings.priority, settings.advert_interval) == (2, 100, 1.0)
    assert (settings.garp_delay, settings.garp_repeat, settings.down_timer_adverts) == (5.0, 5, 3)
    assert settings.group == IPv4Address("224.0.0.18")
    assert settings.preempt


def test_state_master_without_priority_is_an_owner() -> None:
    settings = router(state="MASTER")
    assert settings.is_owner
    assert settings.starts_as_owner
    assert not router(state="BACKUP", priority=255).starts_as_owner


def test_state_master_does_not_clear_nopreempt() -> None:
    assert not router(state="MASTER", priority=150, nopreempt=True).preempt


@pytest.mark.parametrize(
    ("version", "written", "used"), [(2, 0.5, 1.0), (2, 1.4, 1.0), (3, 0.25, 0.25), (3, 90.0, 40.95)]
)
def test_intervals_are_rounded_as_the_version_needs(version: int, written: float, used: float) -> None:
    assert router(version=version, advert_interval=written).advert_interval == used


def test_ipv6_has_version_3_and_its_own_group() -> None:
    settings = router(family=Family.INET6)
    assert (settings.version, settings.group) == (3, IPv6Address("ff02::12"))


def test_global_defaults_apply_and_the_instance_decides() -> None:
    defs = {"vrrp_garp_master_repeat": 2, "vrrp_down_timer_adverts": 7}
    assert router(defs).garp_repeat == 2
    assert router(defs).down_timer_adverts == 7
    assert router(defs, garp_master_repeat=3).garp_repeat == 3


def test_peers_switch_multicast_off_and_their_ttl_asks_for_checks() -> None:
    peer = UnicastPeer(IPv4Address("10.0.0.2"), min_ttl=250)
    settings = router(unicast_peers=(peer,))
    assert settings.group is None
    assert settings.checks_source
    assert settings.peers[0].min_ttl == 250


def test_passwords_belong_to_version_2() -> None:
    assert router(authentication=PASSWORD).password == b"secret"
    assert router(authentication=PASSWORD, version=3).password == b""
    assert router({"vrrp_strict": True}, authentication=PASSWORD).password == b""


def test_members_of_a_group_only_track_what_is_a_fault() -> None:
    instance = VrrpInstance(
        name="V", virtual_router_id=1, interface="eth0", track_script=(TrackedName("weighted"),)
    )
    config = Config(
        vrrp_instances={"V": instance},
        vrrp_scripts={"weighted": TrackScript(name="weighted", weight=-20)},
        vrrp_groups={"G": SyncGroup(name="G", members=("V",), track_interface=(TrackedName("eth1"),))},
    )
    (settings,) = build_settings(config).routers
    assert settings.trackers == (Tracked("interface", "eth1"),)
    alone = build_settings(Config(vrrp_instances={"V": instance}, vrrp_scripts=config.vrrp_scripts)).routers[
        0
    ]
    assert alone.trackers == (Tracked("script", "weighted", -20),)


@pytest.mark.parametrize(
    ("before", "after", "former"),
    [
        ({"A": 1, "B": 2}, {"A": 1, "C": 2}, {"A": "A", "C": "B"}),
        ({"A": 1, "B": 2}, {"B": 1, "A": 2}, {"B": "A", "A": "B"}),
        ({"A": 1}, {"A": 2}, {}),
    ],
)
def test_an_instance_with_another_name_is_the_same(
    before: dict[str, int], after: dict[str, int], former: dict[str, str]
) -> None:
    """The numbers are virtual router IDs."""
    old, new = (
        [
            RouterSettings(name=name, family=Family.INET, virtual_router_id=number, interface="eth0")
            for name, number in routers.items()
        ]
        for routers in (before, after)
    )
    assert match_routers(old, new) == former


@pytest.mark.parametrize(
    ("before", "after", "former"),
    [
        ({"A": None}, {"A": 1}, {"A": "A"}),
        ({"A": 1}, {"B": 2}, {"B": "A"}),
        ({"A": 1, "B": 2}, {"A": 2, "B": 1}, {"A": "B", "B": "A"}),
        ({"A": 1, "B": 2}, {"A": 3, "B": 4}, {"A": "A", "B": "B"}),
        ({"A": 1}, {"B": 2, "A": 1}, {"A": "A"}),
    ],
)
def test_the_source_only_tells_apart_instances_with_one_number(
    before: dict[str, int | None], after: dict[str, int | None], former: dict[str, str]
) -> None:
    """The numbers are the source addresses."""
    common = {"family": Family.INET, "virtual_router_id": 1, "interface": "eth0"}
    old, new = (
        [
            RouterSettings(name=name, source=number and IPv4Address(number), **common)
            for name, number in each.items()
        ]
        for each in (before, after)
    )
    assert match_routers(old, new) == former


@pytest.mark.parametrize(
    ("link", "is_tracked", "tracks"), [("eth0", True, True), ("eth0", False, False), (None, True, False)]
)
def test_a_route_tracks_its_interface_in_spite_of_dont_track_primary(link, is_tracked, tracks):
    route = VirtualRoute(text="", interface=link, is_tracked=is_tracked)
    assert router(dont_track_primary=True, virtual_routes=(route,)).tracks_own_interface == tracks
