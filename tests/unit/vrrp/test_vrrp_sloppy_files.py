"""Repeated and contradicting lines have the meaning that they have in keepalived 2.4.3."""

from ipaddress import ip_address
from operator import attrgetter

import pytest
from strategies import loaded

from keepalive_py.config.vrrp_consistency import check_vrrp
from keepalive_py.vrrp.adverts.transport import AdvertWriter
from keepalive_py.vrrp.interface.virtual_links import LinkPlan
from keepalive_py.vrrp.protocol.checks import AdvertReader, Packet
from keepalive_py.vrrp.settings import build_settings

FOUR, SIX = "virtual_ipaddress {|10.0.0.9|}", "virtual_ipaddress {|fd00::9|}"


def read(lines, defs="", rest=""):
    text = (
        f"global_defs {{|{defs}|}}|vrrp_instance A {{|interface eth0|virtual_router_id 1|{lines}|}}|{rest}|"
    )
    return loaded(text.replace("|", "\n"))


def settings(*parts):
    return build_settings(read(*parts).config)


@pytest.mark.parametrize(
    ("defs", "lines", "name", "value"),
    [
        ("", "nopreempt|preempt", "preempt", True),
        ("", "preempt|nopreempt", "preempt", False),
        ("", "state MASTER|state BACKUP", "priority", 255),
        ("", "version 3|version 2", "version", 3),
        ("", f"{SIX}|version 2", "version", 3),
        ("", "priority 255|preempt_delay 9", "preempt_delay", 0),
        ("", "authentication {|auth_type PASS|}|authentication {|auth_pass one|}", "password", b"one"),
        ("", "garp_master_repeat 0", "garp_repeat", 1),
        ("", "garp_master_repeat 0;", "garp_repeat", 1),
        ("vrrp_min_garp|vrrp_garp_master_repeat 3", "", "garp_repeat", 3),
        ("vrrp_min_garp", "", "garp_refresh_repeat", 0),
        ("v3_checksum_as_v2 off", "", "checksum_without_pseudo_header", True),
        ("vrrp_strict", "garp_lower_prio_repeat 3", "garp_lower_prio_repeat", 0),
        ("vrrp_strict", "", "garp_lower_prio_delay", 0),
        ("vrrp_strict", "higher_prio_send_advert", "higher_prio_send_advert", False),
        ("vrrp_strict", "priority 255|state BACKUP", "starts_as_owner", True),
        ("vrrp_strict", "priority 255", "owner_ignores_adverts", True),
    ],
)
def test_the_router(defs, lines, name, value):
    assert getattr(settings(f"{lines}|{FOUR}", defs).routers[0], name) == value


@pytest.mark.parametrize(
    ("lines", "name", "value"),
    [
        ("no_accept|accept", "accept", True),
        ("accept|no_accept", "accept", False),
        ("strict_mode|version 3|accept", "accept", True),
        ("strict_mode|version 2|accept", "accept", False),
        ("use_vmac one more|use_vmac two group 5", "virtual_mac.interface", "one"),
        ("use_vmac group 5|use_vmac two", "virtual_mac.group", 5),
        ("use_vmac 02:00:00:00:00:01|strict_mode", "virtual_mac.address", None),
        ("use_vmac|check_unicast_src", "transmit_from_base", True),
        ("use_vmac|vmac_xmit_base|strict_mode", "transmit_from_base", False),
        ("use_vmac|promote_secondaries", "promote_secondaries", False),
    ],
)
def test_the_interfaces(lines, name, value):
    assert attrgetter(name)(settings(f"{lines}|{FOUR}").interfaces.instances[0]) == value


def test_an_address_or_a_peer_counts_once():
    (router,) = settings(
        f"{FOUR}|virtual_ipaddress {{|10.0.0.9/24|}}|unicast_peer {{|10.0.0.2|10.0.0.2|}}"
    ).routers
    assert (len(router.addresses), len(router.peers)) == (1, 1)


def test_a_line_of_a_group_may_have_several_names():
    other = f"vrrp_instance B {{|interface eth0|virtual_router_id 2|{SIX}|}}"
    assert settings(FOUR, "", f"{other}|vrrp_sync_group G {{|group {{|A B|}}|}}").groups[0].members == (
        "A",
        "B",
    )


def test_the_old_checksum_is_accepted_where_it_is_sent():
    (router,) = settings(f"version 3|old_unicast_checksum|mcast_dst_ip 224.0.0.119|{FOUR}").routers
    source = ip_address("10.0.0.2")
    ((sent, _),) = AdvertWriter(router, source).packets(100, 1)
    assert (
        AdvertReader(router).read(Packet(source, router.group, 255, sent[:20], sent[20:]), 0.0).priority
        == 100
    )


def test_the_old_checksum_counts_the_group_of_global_defs():
    def sent(lines):
        (router,) = settings(f"version 3|{lines}|{FOUR}", "vrrp_mcast_group4 224.0.0.118").routers
        return list(AdvertWriter(router, ip_address("10.0.0.2")).packets(100, 1))

    assert sent("old_unicast_checksum") == sent("")


@pytest.mark.parametrize(
    ("addresses", "own", "other"), [(FOUR, "10.0.0.1", "10.0.0.2"), (SIX, "fd00::1", "fd00::2")]
)
def test_a_node_among_its_own_peers_sends_no_advert_to_itself(addresses, own, other):
    (router,) = settings(f"{addresses}|unicast_peer {{|{own}|{other}|}}").routers
    assert [target for _, target in AdvertWriter(router, ip_address(own)).packets(100, 1)] == [other]


def test_the_first_prefix_and_the_first_reverse_stay():
    config = read(
        FOUR, "vmac_prefix a|vmac_prefix b", "vrrp_script S {|script /s|weight 1 reverse|weight 7|}"
    ).config
    assert config.global_defs.vmac_prefix == "a"
    assert (config.vrrp_scripts["S"].weight, config.vrrp_scripts["S"].reverse) == (7, True)


@pytest.mark.parametrize(("first", "used"), [(1, 7), (2, 2)])
def test_only_the_default_weight_of_a_file_is_replaced(first, used):
    config = read(FOUR, "", f"track_file F {{|file /f|weight {first}|weight 7|}}").config
    assert config.track_files["F"].weight == used


@pytest.mark.parametrize(
    ("lines", "excluded", "interface", "mac"),
    [
        ("use_vmac", "fd00::9", "eth0", None),
        ("use_vmac|use_vmac_addr", "fd00::9", "vrrp6.1", "00:00:5e:00:02:01"),
        ("use_vmac 02:00:00:00:00:07|use_vmac_addr", "fd00::9", "vrrp6.1", "00:00:5e:00:02:01"),
        ("use_vmac_addr", "10.0.1.9 dev eth1", "vrrp.1", "00:00:5e:00:01:01"),
        ("", "10.0.1.9 dev eth1 use_vmac", "vrrp.1", "00:00:5e:00:01:01"),
    ],
)
def test_the_place_of_an_address(lines, excluded, interface, mac):
    interfaces = settings(f"{lines}|{FOUR}|virtual_ipaddress_excluded {{|{excluded}|}}").interfaces
    plan, (instance,) = LinkPlan(interfaces, {}, ()), interfaces.instances
    assert plan.interface_of(instance, instance.excluded_addresses[0]) == interface
    assert getattr(plan.by_name.get(interface), "hardware_address", None) == mac


@pytest.mark.parametrize(
    ("defs", "lines", "words"),
    [
        ("", "unicast_ttl 9", "keepalived sends none"),
        ("vrrp_strict", "unicast_peer {|10.0.0.2|}", "keepalived refuses unicast_peer"),
        ("", "version 3|v3_checksum_as_v2|unicast_peer {|10.0.0.2|10.0.0.3|}", "wrong checksums"),
    ],
)
def test_a_difference_on_purpose_is_told(defs, lines, words):
    assert any(words in each.summary for each in check_vrrp(read(f"{lines}|{FOUR}", defs).config))
