"""A pair on VLANs, on bonds and in VRFs, each with and without a VMAC."""

from functools import partial

import pytest
from lab.daemons import PreloadedKeepalivePy
from lab.preload import shared_preload
from lab.vrrp_pair import Pair, can_reach

from keepalive_py.lab.namespace import link
from keepalive_py.lab.waiting import equal, eventually

# Each network has router IDs of its own. The switch learns MAC addresses regardless of their VLAN, so a VMAC
# that two networks share would move between two ports with each advertisement.
INSTANCE = """\
vrrp_instance {name}{number} {{
 interface {name}
 virtual_router_id {net}{number}
 version 3
 advert_int 0.5
 priority {priority}
 {vmac}
 virtual_ipaddress {{
  10.{net}.0.10{number}/32
 }}
 virtual_routes {{
  10.{net}.{number}.0/24 via 10.{net}.0.254 dev {name} table {table}
 }}
}}
"""
NETS = {"vlan": 1, "bond": 2, "inside": 3}
ADDRESSES = [f"10.{net}.0.10{number}" for net in NETS.values() for number in (1, 2)]


def set_up(node, number):
    node.space.ip(
        "link add link eth0 name vlan up type vlan id 1",
        "link add bond up type bond mode active-backup miimon 100",
        "link set eth1 down", "link set eth1 master bond",
        "link add blue up type vrf table 100", "link add link eth0 name inside type vlan id 3",
        "link set inside master blue", "link set inside up",
        *(f"addr add 10.{net}.0.{number}/24 dev {name}" for name, net in NETS.items()),
    )  # fmt: skip


def count(node):
    routes = node.space.output(["ip", "route", "show", "table", "all", "proto", "18"]).splitlines()
    return sum("/32" in address for address in node.addresses()), len(routes)


@pytest.mark.release  # takes minutes, and CI has nothing like it
def test_addresses_and_routes_follow_a_restart_of_the_network(tmp_path):
    def wait_for(master, other):
        equal(lambda: (count(master), count(other)), ((6, 6), (0, 0)), within=90, what="addresses and routes")
        for address in ADDRESSES:
            eventually(partial(pair.switch.call, can_reach, address), within=20, what=address)

    def daemon(namespace, home):
        return PreloadedKeepalivePy(namespace, home, shared_preload(), options=("-G",))

    pair = Pair(tmp_path, daemon, daemon)
    try:
        pair.switch.ip("addr add 10.2.0.254/24 dev switch")
        for net in (1, 3):
            pair.switch.ip(
                f"link add link switch name v{net} up type vlan id {net}",
                f"addr add 10.{net}.0.254/24 dev v{net}",
            )
        for position, node in enumerate((pair.a, pair.b), 1):
            node.space.sysctl("net.ipv4.conf.all.arp_ignore", 1)  # eth0 and the bond are on one switch
            link(node.space, "eth1", pair.switch, f"second{node.name}")
            pair.switch.ip(f"link set second{node.name} master switch")
            set_up(node, position)
            node.configure(
                "".join(
                    INSTANCE.format(
                        name=name,
                        net=net,
                        number=number,
                        vmac=vmac,
                        priority=200 - 50 * position,
                        table=100 if name == "inside" else 254,
                    )
                    for name, net in NETS.items()
                    for number, vmac in ((1, ""), (2, "use_vmac"))
                )
            )
            node.daemon.start()
        pair.wait("MASTER", "BACKUP")
        wait_for(pair.a, pair.b)
        pair.a.space.ip(*(f"link del {name}" for name in (*NETS, "blue")))
        wait_for(pair.b, pair.a)
        set_up(pair.a, 1)
        wait_for(pair.a, pair.b)
    finally:
        print(pair.describe())
        pair.close()
