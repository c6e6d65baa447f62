"""An announced IPv6 address must not become the source of the node's own connections, such as its checks."""

import contextlib
import socket
from ipaddress import ip_address

import pytest

from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement
from keepalive_py.kernel.codecs.rtnetlink import VIRTUAL, Mark
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.node.bound_addresses import MARK

OWN, VIP, SERVER = "fd00::1", ip_address("2001:db8::10"), "2001:db8::11"


@pytest.mark.parametrize("exists", [False, True], ids=["new", "from an earlier release"])
@pytest.mark.parametrize("mark", [VIRTUAL, MARK], ids=["announcer", "vip_bind_dev"])
def test_the_node_connects_from_its_own_address(tmp_path, mark, exists):
    def source_after_placing(mark):
        with contextlib.closing(Rtnetlink()) as kernel:
            placement = AddressPlacement(kernel, Ownership(str(tmp_path)), {0: "kavip"}, mark=mark)
            placement.prepare()
            assert not placement.place({VIP: 0}).refused
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.connect((SERVER, 80))
            return probe.getsockname()[0]

    with contextlib.closing(Namespace("node")) as node, contextlib.closing(Namespace("switch")) as switch:
        for name in ("eth0", "kavip"):
            link(node, name, switch, name)
        node.ip(f"address add {OWN}/128 dev lo", "route add ::/0 via fe80::1 dev eth0")
        if exists:
            assert run_in(str(node.path), lambda: source_after_placing(Mark(mark.proto))) == str(VIP)
        assert run_in(str(node.path), lambda: source_after_placing(mark)) == OWN
