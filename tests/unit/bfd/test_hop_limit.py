"""The hop limits of a session with keepalived, whose default for IPv6 is 64."""

from types import SimpleNamespace

import pytest
from strategies import loaded

from keepalive_py.bfd.handover import export_instance, parse_instance
from keepalive_py.bfd.runner import SessionRunner


@pytest.mark.parametrize(
    ("lines", "sent", "lowest"),
    [
        ("neighbor_ip fd00::2", 255, 64),
        ("neighbor_ip fd00::2\nmax_hops 2", 255, 62),
        ("neighbor_ip fd00::2\nmax_hops 100", 255, 0),
        ("neighbor_ip fd00::2\nhoplimit 255", 255, 255),
        ("neighbor_ip 10.0.0.2", 255, 255),
    ],
)
def test_max_hops_counts_from_what_keepalived_sends(lines, sent, lowest):
    instance = loaded(f"bfd_instance B {{\n{lines}\n}}\n").config.bfd_instances["B"]
    assert (instance.sent_ttl, SessionRunner.lowest_ttl.fget(SimpleNamespace(instance=instance))) == (
        sent,
        lowest,
    )
    assert parse_instance(export_instance(instance)).ttl == instance.ttl
