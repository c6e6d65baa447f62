"""Each process that goes on running collects its garbage, and stays level under lasting faults."""

import contextlib

import pytest
from lab.endurance.node import run_alone
from lab.endurance.vitals import Watched
from releases import LAST_RELEASE

from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.system import upgrade

SERVICE = "virtual_server 192.0.2.10 80 {\nprotocol TCP\nlb_kind NAT\nreal_server 10.0.0.1 80 {\n}\n}\n"
ROUTER = "vrrp_instance V {\ninterface eth0\nvirtual_router_id 7\nvirtual_ipaddress {\n10.0.0.77\n}\n}\n"
# The file, the options, and the number of processes.
DAEMONS = {
    "only VRRP": (ROUTER, (), 2),
    "real server": ("toa {\n}\n", ("--role=realserver",), 1),
    "only checks": (SERVICE, ("--checks-only",), 1),
    "upgraded": (ROUTER + SERVICE, ("--dataplane=memory",), 2),
}


@pytest.mark.parametrize("kind", DAEMONS)
def test_each_kind_of_daemon_has_its_collector_on(kind, tmp_path):
    text, options, count = DAEMONS[kind]
    installation = Watched(tmp_path / "venv", LAST_RELEASE if kind == "upgraded" else None)
    with contextlib.closing(Namespace("node")) as host:
        link(host, "eth0", host, "eth1")
        host.ip("address add 10.0.0.2/24 dev eth0")
        daemon = KeepalivePy(host, tmp_path, options=options)
        daemon.program = str(installation.bin / "keepalive-py")
        daemon.config.write_text(text)
        try:
            daemon.start_and_wait()
            if kind == "upgraded":
                installation.upgrade()
                daemon._call_and_wait(lambda: daemon.send(upgrade.SIGNAL), "Startup complete")
            installation.wait_for_collectors(daemon.pid, count)
        finally:
            daemon.stop()


@pytest.mark.parametrize(
    "words",
    [
        pytest.param("3000 --sample", id="sample"),
        pytest.param("", id="peers end", marks=pytest.mark.release),
        pytest.param("--hang", id="peers hang", marks=pytest.mark.release),
    ],
)
def test_all_processes_stay_level_under_lasting_faults(words):
    assert run_alone("lab.endurance", *words.split()) == 0
