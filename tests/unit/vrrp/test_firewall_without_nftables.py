"""What the filters of VRRP log on a kernel without nf_tables."""

import pytest

from keepalive_py.errors import FeatureMissing
from keepalive_py.system import log
from keepalive_py.vrrp.interface import firewall


@pytest.mark.parametrize(
    ("dropped", "vmacs", "effects"),
    [
        ((), (), []),
        ((), ((5, 2),), ["switches may learn a VMAC"]),
        (((0, bytes((192, 0, 2, 1)), ""),), (), ["no_accept has no effect"]),
    ],
)
def test_only_what_was_asked_for_is_missed(dropped, vmacs, effects, monkeypatch):
    def missing(*_, **__):
        raise FeatureMissing("nf_tables", "a newer kernel")

    lines = []
    monkeypatch.setattr(firewall, "NamedTable", missing)
    monkeypatch.setattr(log, "warning", lambda text, **_: lines.append(text))
    firewall.Firewall().write("keepalived", firewall.Filters(dropped, vmacs))
    assert [line.rpartition(": ")[2] for line in lines] == effects
