"""The packet filter, the diagnosis and the dumps agree on whether a master accepts packets."""

from types import SimpleNamespace

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.diagnosis.config_checks import dropped_by_vrrp
from keepalive_py.vrrp.dumps.instance import instances
from keepalive_py.vrrp.settings import build_settings


# `is_shown` is the line `Accept` in the dump of keepalived 2.2.7.
@pytest.mark.parametrize(
    ("lines", "accepts", "is_shown"),
    [
        ("version 3", True, True),
        ("version 3;no_accept", False, False),
        ("version 3;strict_mode on", False, False),
        ("version 3;strict_mode on;accept", True, True),
        ("version 2;strict_mode on;accept", False, False),
        ("version 3;strict_mode on;state MASTER;priority 255", True, True),
        ("version 3;no_accept;state MASTER;priority 255", True, False),
    ],
)
def test_all_parts_agree(lines, accepts, is_shown):
    addresses = "virtual_ipaddress {;192.0.2.1;};virtual_ipaddress_excluded {;192.0.2.2;}"
    text = f"vrrp_instance V {{;interface eth0;virtual_router_id 1;{lines};{addresses};}};".replace(";", "\n")
    config = load("/lb.conf", Documents({"/lb.conf": text}), ReadOptions(), REGISTRY).config
    settings = build_settings(config)
    dump = SimpleNamespace(status=SimpleNamespace(instances={"V": {}}))
    [dumped] = instances(SimpleNamespace(config=config, settings=settings, dump=dump))

    assert settings.interfaces.instances[0].accept is accepts
    assert list(map(str, dropped_by_vrrp(config))) == ([] if accepts else ["192.0.2.1", "192.0.2.2"])
    assert dumped.block.accept is is_shown
