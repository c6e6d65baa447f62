"""The units of each release, and the FULLNAT demo of the last, work unchanged with this checkout."""

from __future__ import annotations

import contextlib
import runpy

import pytest
from lab.systemd import Systemd
from lab.topology import VIP, Topology
from releases import LAST_RELEASE, RELEASES
from releases.installation import source_of
from test_traffic import until_served_by, virtual_server
from test_units import LONG, UNIT, install

pytestmark = [
    pytest.mark.release,  # CI has the present kernel and the last release
    pytest.mark.real_clock,  # systemd finds new unit files by the time of their directory
]


@pytest.mark.parametrize("release", RELEASES)
def test_the_units(release, tmp_path):
    with (
        contextlib.closing(Topology()) as topology,
        contextlib.closing(Systemd(topology.node, tmp_path)) as systemd,
    ):
        for unit in (source_of(release) / "examples/systemd").iterdir():
            install(systemd, unit.name, unit.read_text())
        for number, command in enumerate(("start", "reload"), 1):
            systemd.write(
                "/etc/keepalived/keepalived.conf", virtual_server(VIP[4], [topology.address(number)])
            )
            systemd.run("systemctl", command, UNIT)
            until_served_by(topology, number, within=LONG)
        systemd.run("systemctl", "stop", UNIT)
        systemd.write("/etc/keepalive_py/toa.conf", "toa {\n}\n")
        systemd.run("systemctl", "start", "keepalive-py-withdraw.service", "keepalive-py-realserver.service")
        assert systemd.run("systemctl", "is-active", "keepalive-py-realserver.service") == "active\n"


def test_the_fullnat_demo(capsys):
    demo = runpy.run_path(str(source_of(LAST_RELEASE) / "examples/fullnat/demo.py"))
    with demo["running_example"]() as example:
        demo["show"](example)
    assert capsys.readouterr().out.split("access logs")[1].count(" 172.16.0.7 ") == 3
