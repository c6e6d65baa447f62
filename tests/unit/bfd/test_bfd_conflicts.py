"""A session does not run where it would take the packets of the routing daemon."""

from unittest import mock

import pytest

from keepalive_py.bfd.component import BfdChecks
from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.system import registry

CONFIG = """
bfd_instance rs {{\n neighbor_ip 127.0.0.9\n {instance}\n}}
vrrp_instance v {{\n interface lo\n virtual_router_id 1
 virtual_ipaddress {{\n 10.0.0.1\n}}\n track_bfd {{\n rs\n}}\n}}
bgp_announcer {{\n routing_daemon {daemon}\n peer tor {{\n address 127.0.0.1\n {peer}\n}}\n}}
"""


@pytest.mark.parametrize(
    ("instance", "peer", "daemon", "runs"),
    [
        ("source_ip 127.0.0.2", "local 127.0.0.2", "bird", False),
        ("", "local 127.0.0.2", "frr", False),
        ("source_ip 127.0.0.1", "", "bird", False),  # the source that the kernel chooses
        ("source_ip 127.0.0.3", "local 127.0.0.2", "bird", True),
        ("", "bfd off", "bird", True),
        ("", "", "gobgp", True),
    ],
)
async def test_the_routing_daemon_keeps_its_packets(instance, peer, daemon, runs):
    text = CONFIG.format(instance=instance, peer=peer, daemon=daemon)
    component = BfdChecks(tuple, print)
    component.speaker = mock.Mock(apply=mock.AsyncMock())
    await component.configure(load("/a", Documents({"/a": text}), ReadOptions(), REGISTRY).config)
    assert list(component.speaker.apply.call_args.args[0]) == ["rs"] * runs
    assert [problem.kind for problem in registry.current().problems()] == ["bfd_conflict"] * (not runs)
