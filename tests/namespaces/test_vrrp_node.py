"""One node with VRRP. With priority 255 it is master as soon as it has no fault."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepalive_py.kernel_resources import DELETION_GROUPS
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")

INTERFACE = ("link add eth0 up type veth peer name eth1", "link set eth1 up", "addr add 10.0.0.1/24 dev eth0")
CONFIG = """
vrrp_instance web {
    state MASTER
    interface eth0
    virtual_router_id 17
    priority 255
    virtual_ipaddress {
        10.0.0.100/24
    }
}
"""


@pytest.fixture
def master(tmp_path: Path) -> Iterator[KeepalivePy]:
    node = Namespace("node")
    node.ip(*INTERFACE)
    daemon = KeepalivePy(node, tmp_path, options=("-G", "--state-directory", str(tmp_path / "state")))
    daemon.config.write_text(CONFIG)
    try:
        daemon.start_and_wait()
        wait_state(daemon, "MASTER")
        yield daemon
    finally:
        daemon.stop()
        node.close()


def states(daemon: KeepalivePy) -> list[str]:
    return [line.split()[2] for line in daemon.lines() if line.startswith("(web) Entering")]


def wait_state(daemon: KeepalivePy, state: str) -> None:
    eventually(lambda: states(daemon)[-1:] == [state], within=60, what=daemon.tail)


def test_a_drained_node_is_never_master_after_a_restart(master: KeepalivePy) -> None:
    master.drain()
    wait_state(master, "FAULT")
    master.stop()
    master.log.write_text("")
    master.start_and_wait()
    wait_state(master, "FAULT")
    assert states(master) == ["FAULT"]
    master.undrain()
    wait_state(master, "MASTER")


def test_a_vmac_returns_with_its_interface(master: KeepalivePy) -> None:
    """A restart of the network deletes and creates bonds and VLANs."""
    node = master.namespace

    def has_address() -> bool:
        return "10.0.0.100/24 scope global vrrp.17" in node.output(["ip", "address"])

    master.stop()
    master.config.write_text(CONFIG.replace("priority", "use_vmac\npriority"))
    master.start()
    eventually(has_address, within=60, what=master.tail)
    node.ip("link delete eth0")
    wait_state(master, "FAULT")
    node.ip(*INTERFACE)
    eventually(has_address, within=60, what=master.tail)


def test_a_stop_deletes_many_vmacs_at_once_and_no_other_interface(master):
    node = master.namespace
    node.ip(f"link add other link eth0 group {DELETION_GROUPS[0]} type macvlan")

    def count_addresses():
        return node.output(["ip", "address"]).count("inet 10.0.1.")

    master.stop()
    with master.config.open("w") as file:
        for number in range(1, 256):
            instance = CONFIG.replace("id 17", f"id {number}\nuse_vmac").replace("web", f"v{number}")
            file.write(instance.replace("10.0.0.100", f"10.0.1.{number}"))
    master.start()
    eventually(lambda: count_addresses() == 255, within=120, what=master.tail)

    assert master.stop() == 0

    links = json.loads(node.output(["ip", "-json", "link"]))
    assert sorted(link["ifname"] for link in links) == ["eth0", "eth1", "lo", "other"]
    assert not [line for line in master.lines() if "is silent" in line]
