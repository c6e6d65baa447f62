"""VRRP on an ipvlan interface, which not every kernel has."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path

from lab.vrrp_host import Host, instance

from keepalive_py.config.blocks.vrrp.instance import Ipvlan


def test_ipvlan(tmp_path: Path) -> None:
    host = Host(tmp_path)
    own = Ipvlan(interface="ipv0", address=ip_address("10.0.0.5"), prefix_length=24, mode="private")
    master = instance("10.0.0.153/24", virtual_router_id=53, ipvlan=own)
    host.configure(master)
    host.do(host.interfaces.add_instance_state, master)
    assert host.addresses("ipv0")[0] == "10.0.0.5/24"
    assert host.addresses("eth0") == ["10.0.0.1/24", "10.0.0.153/24"]
    assert " private " in host.space.output(["ip", "-d", "link", "show", "ipv0"])
    assert host.interfaces.transmit_interface(master) == "ipv0"
    host.close()
