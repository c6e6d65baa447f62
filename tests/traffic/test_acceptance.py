"""`keepalive-ctl lab accept` with nftables. tests/kernel runs it with IPVS."""

import contextlib
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from lab.dpvs_agent import DpvsAgent as Agent

from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.kernel import namespaces
from keepalive_py.lab import acceptance
from keepalive_py.lab.acceptance_network import BACK, BACK_LINK, FRONT, Network
from keepalive_py.lab.acceptance_node import Node
from keepalive_py.lab.host import Host
from keepalive_py.lab.waiting import LabError

CTL = Path(sys.executable).with_name("keepalive-ctl")


def test_the_nftables_dataplane_is_accepted():
    done = subprocess.run(
        [CTL, "lab", "accept", "--dataplane=nftables", "--services=20"],
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    left_out = [line[10:26].strip() for line in done.stdout.splitlines() if line.startswith("left out")]
    assert left_out == ["client address", "DPVS restarts", "takeover"]
    assert done.stdout.count("\npassed ") == 25
    assert done.stdout.endswith("\nThe test has passed. Removing its network.\n")


def test_it_leaves_a_node_with_services_alone(monkeypatch):
    monkeypatch.setattr(Node, "table", lambda _: {"a service": None})
    said = []
    assert not acceptance.run(acceptance.Subject(dataplane="nftables"), said.append)
    assert said[1:] == [
        "FAILED    start           the table is not empty: run this on a node without services",
        "The test has failed. Removing its network.",
    ]


def test_beside_dpvs_each_run_has_the_same_neighbours_and_leaves_nothing():
    """DPVS 1.10.2 sent the answers of a second run to the MAC addresses of the first."""

    def wire_twice():
        namespaces.set_loopback_up()
        node, agent, seen = Host("node", is_new=False), Agent(), []
        settings = DpvsAgent(agent=node.run(agent.start()), device="dpdk0")
        node.connect("wire", node, "port")
        for _ in range(2):
            with contextlib.closing(Network(is_isolated=False, agent=settings, interface="wire")) as network:
                network.wire()
                assert set(agent.addresses) == {("dpdk0", FRONT), ("dpdk0", BACK)}
                links = ((network.client, "eth0"), (network.servers, "eth0"), (network.node, BACK_LINK))
                seen.append([mac_of(*each) for each in links])
            assert not agent.addresses
            assert not [name for _, name in socket.if_nameindex() if name.startswith("accept")]
        node.run(agent.stop())
        node.close()
        return seen

    first, second = namespaces.run_in_new(wire_twice)
    assert first == second
    assert len(set(first)) == 3


def mac_of(host, name):
    with host.call(socket.socket, socket.AF_PACKET, socket.SOCK_RAW) as link:
        link.bind((name, 0))
        return link.getsockname()[4]


def test_a_command_that_hangs_is_a_failure_of_its_step():
    with contextlib.closing(Host("node")) as node, pytest.raises(LabError, match=r"no end within 0\.1 s"):
        node.output([sys.executable, "-c", "import time; time.sleep(60)"], limit=0.1)
