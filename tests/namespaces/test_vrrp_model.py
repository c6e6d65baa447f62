"""The model of the VRRP simulation answers random changes as the kernel does."""

import os
from random import Random

import pytest
from lab.vrrp_host import Host, instance

from keepalive_py.kernel.codecs.rtnetlink import IFF_UP, AddressEntry, AddressOptions
from keepalive_py.kernel.interface_table import address_key_of
from keepalive_py.testing.machine import Machine
from keepalive_py.vrrp.interface.routing import route_of
from keepalive_py.vrrp.interface.wanted import WantedAddress

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")

ITEMS = instance(
    "10.0.0.1/24", "10.0.0.100/24", "10.7.0.1/24",
    routes=("10.8.0.0/24 via 10.0.0.254 dev eth0", "10.9.0.0/24 dev eth0"),
)  # fmt: skip


def test_addresses_and_routes_follow_the_rules_of_the_kernel(tmp_path):
    host, machine, random = Host(tmp_path), Machine(), Random(1)
    kernel, index = host.interfaces.kernel, host.interfaces.link("eth0").index
    for name in ("all", "eth0"):
        host.space.sysctl(f"net.ipv4.conf.{name}.promote_secondaries", 0)
    host.space.ip("addr flush dev eth0", "link set eth0 down")
    machine._indexes = iter([index])
    machine.add_link("eth0", b"")
    for _ in range(300):
        value = random.choice(ITEMS.virtual_addresses)
        place = address_key_of(entry := AddressEntry(value.address, 24, index))
        route = route_of(random.choice(ITEMS.virtual_routes), {"eth0": index})
        wanted = {place: WantedAddress("A", "eth0", value, AddressOptions(24))}
        if random.random() < 0.2:
            is_up = random.random() < 0.7
            host.space.ip(f"link set eth0 {'up' if is_up else 'down'}")
            machine.set_link(index, flags=IFF_UP * is_up)
        real, request, model, argument = random.choice(
            [
                (kernel.add_addresses, wanted, machine.add_address, entry),
                (kernel.remove_addresses, [entry], machine.delete_address, place),
                (kernel.remove_routes, [route], machine.delete_route, route),
                *[(kernel.add_routes, [route], machine.add_route, route)] * 2,
            ]
        )
        assert sum(host.space.run(real(request)).values()) == model(argument), (real, argument)
    host.close()
