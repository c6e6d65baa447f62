"""Whatever depends on the addresses of a service sees all those of its group."""

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.dataplane.capabilities import IPV6
from keepalive_py.vrrp.settings import has_all_services


def config_with(members, more=""):
    service = "virtual_server group g {;protocol TCP;lb_kind TUN;real_server 10.0.0.1 80 {;};}"
    text = f"virtual_server_group g {{;{members};}};{service};{more};".replace(";", "\n")
    return load("/lb.conf", Documents({"/lb.conf": text}), ReadOptions(), REGISTRY).config


@pytest.mark.parametrize(("numbers", "has_all"), [((1, 2, 3), True), ((1, 3), False)])
def test_vrrp_has_all_services_only_with_the_middle_of_a_range(numbers, has_all):
    addresses = ";".join(f"192.0.2.{number}" for number in numbers)
    instance = f"vrrp_instance V {{;interface eth0;virtual_router_id 1;virtual_ipaddress {{;{addresses};}};}}"

    assert has_all_services(config_with("192.0.2.1-3 80", instance)) is has_all


def test_the_ipv6_address_of_a_group_needs_ipv6_although_its_servers_have_ipv4():
    config = config_with("192.0.2.1 80;2001:db8::1 80")

    assert list(IPV6.locations(config)) == ["TCP [2001:db8::1]:80"]
