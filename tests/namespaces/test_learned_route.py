"""A node that learns its default route, and loses it."""

import contextlib

import pytest
from lab.chain import VIP, VIP2, Chain, service

from keepalive_py.lab.waiting import eventually

LOWERS = "routing_daemon bird\nlocal_as 65101\npeer tor {\naddress 10.0.1.1\nremote_as 65000\n}"


@pytest.mark.release(but=["-kahold"])  # CI has other cases
@pytest.mark.parametrize(
    ("way_out", "meanwhile"), [("", "kahold"), (LOWERS, "kadrain"), ("announce_without_default_route", "")]
)
def test_what_it_announces_gives_way(tmp_path, way_out, meanwhile):
    lines = f"prefix {VIP[4]}/32\nlearn_default_route\n{way_out}\nhold_down 0\nstate_directory {tmp_path}"
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:

        def is_announced(interface="kavip"):
            return interface in chain.node.output(["ip", "-o", "address", "show", "to", VIP[4]])

        chain.node.output(["ip", "address", "del", f"{VIP[4]}/32", "dev", "lo"])
        for name in ("kavip", "kadrain", "kahold"):
            chain.node.output(["ip", "link", "add", name, "up", "type", "bridge"])
        route = chain.node.output(["ip", "route", "show", "default"]).split()
        chain.node.output(["ip", "route", "del", "default"])
        other = service(head=f"{VIP2[4]} 80", method="NAT")
        chain.run(service(method="NAT"), other, f"bgp_announcer {{\n{lines}\n}}\n")
        if meanwhile:
            eventually(lambda: "no_route_to_client" in chain.problems(), within=20, what=chain.daemon.tail)
            eventually(lambda: is_announced(meanwhile), within=20, what=chain.daemon.tail)
            assert not is_announced()
            chain.node.output(["ip", "route", "add", *route])
        eventually(is_announced, within=30, what=chain.daemon.tail)
        assert "no_route_to_client" not in chain.problems()
