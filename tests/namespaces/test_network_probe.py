"""Which hosts count as answering when a node asks whether it is cut off."""

import contextlib
from ipaddress import ip_address

import pytest

from keepalive_py.announcer.network_probe import host_answers
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.net import Endpoint


@pytest.mark.parametrize(
    ("target", "sources", "expected"),
    [
        pytest.param("10.3.0.2", "", True, id="a refusal"),
        pytest.param("10.3.0.1", "", False, id="the node itself"),
        pytest.param("10.9.0.2", "", False, id="no route"),
        pytest.param("10.3.0.2", "10.3.0.2 10.3.0.1", True, id="from the member that is this node"),
        pytest.param("10.3.0.2", "10.3.0.2 10.4.0.1", False, id="no answer to that member"),
    ],
)
def test_only_an_answer_of_another_host_counts(target, sources, expected):
    with contextlib.closing(Namespace("node")) as node, contextlib.closing(Namespace("other")) as other:
        link(node, "eth0", other, "eth0")
        node.ip("addr add 10.3.0.1/24 dev eth0", "addr add 10.4.0.1/32 dev lo")
        other.ip("addr add 10.3.0.2/24 dev eth0")
        asked = host_answers(Endpoint(ip_address(target), 80), list(map(ip_address, sources.split())))
        assert node.run(asked) is expected
