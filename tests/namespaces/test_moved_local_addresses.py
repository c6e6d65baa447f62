"""Local addresses that another program moves between the nodes of a pair, with the virtual address."""

import contextlib
from ipaddress import ip_address

import pytest
from strategies import loaded

from keepalive_py.diagnosis.node_checks import NodeChecks
from keepalive_py.diagnosis.services import services_of
from keepalive_py.lab.namespace import Namespace, link

CONFIG = """
local_address_group own {\n10.0.0.201\n}
virtual_server 10.0.0.100 80 {
    lb_algo rr\nlb_kind FNAT\nladdr_group_name own\nprotocol TCP\nha_suspend\nreal_server 10.0.0.11 80 {\n}
}
"""


@pytest.mark.parametrize("is_active", [False, True])
def test_only_the_node_with_the_virtual_address_must_have_the_local_address(is_active):
    config = loaded(CONFIG).config

    def problem():
        with contextlib.closing(NodeChecks(config, "nftables")) as checks:
            (service,) = services_of(config, config.virtual_servers)
            return checks.unbound_problem(service, ip_address("10.0.0.201"))

    with contextlib.closing(Namespace("node")) as node, contextlib.closing(Namespace("server")) as server:
        link(node, "eth0", server, "eth0")
        node.ip("address add 10.0.0.1/24 dev eth0")
        if is_active:
            node.ip("address add 10.0.0.100/32 dev eth0")
        assert (node.call(problem) is not None) == is_active
