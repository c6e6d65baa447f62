"""The nodes of the last release are upgraded in place, one after the other, with open connections.

Each node has its IPVS table, its real servers and a client in a network namespace of its own.
"""

import subprocess
from contextlib import ExitStack, closing

import pytest
from lab import table
from lab.cluster_nodes import cluster_block
from lab.etcd import Etcd
from lab.servers import Server
from pyroute2 import netns
from releases import LAST_RELEASE
from releases.installation import Installation

from keepalive_py import __version__
from keepalive_py.client.api import NotAnswered
from keepalive_py.client.blocking import Client
from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.traffic import Stream
from keepalive_py.lab.waiting import equal
from keepalive_py.system import upgrade

pytestmark = [
    pytest.mark.release,  # takes minutes, and CI has nothing like it
    pytest.mark.real_clock,  # it counts the requests that come during an upgrade
]

LONG = 240.0  # s; programs start slowly in a user-mode kernel
VIP, SERVERS = "192.0.2.10", ("10.0.0.1", "10.0.0.2")
CONFIG = f"""\
net_namespace_ipvs NODE
virtual_server {VIP} 8000 {{
    lb_kind NAT
    lb_algo wrr
    protocol TCP
    real_server {SERVERS[0]} 7 {{ weight 1 }}
    real_server {SERVERS[1]} 7 {{ weight 1 }}
}}
"""


class Node:
    def __init__(self, name, directory, etcd, installation, stack):
        self.namespace, home = stack.enter_context(closing(Namespace(name))), directory / name
        self.namespace.ip(*(f"addr add {address}/32 dev lo" for address in (VIP, *SERVERS)))
        self.namespace.publish(name)
        stack.callback(netns.remove, name)
        Server(self.namespace, "0.0.0.0", 7).be("serve")
        home.mkdir()
        (home / "main.conf").write_text(CONFIG.replace("NODE", name) + cluster_block(etcd, name))
        words = f"-nlGI -f {home}/main.conf -p {home}/p -c {home}/c --control {home}/control"
        command = [installation.bin / "keepalive-py", *words.split(), "--state-directory", home / "state"]
        self.process = subprocess.Popen(command)
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)
        self.control = Client(str(home / "control"), LONG)

    def cluster(self):
        try:
            return self.control.get("/v1/cluster")
        except NotAnswered:
            return {"nodes": {}}

    def versions(self):
        return [node["version"] == __version__ for node in self.cluster()["nodes"].values()]

    def weights(self):
        destinations = table.read(self.namespace)[f"TCP {VIP}:8000"].destinations
        return [int(text.split()[-1]) for _, text in sorted(destinations.items())]


def wait(read, expected):
    equal(read, expected, within=LONG, what="the nodes")


def test_orders_and_connections_stay(tmp_path):
    etcd, installation = Etcd(tmp_path), Installation(tmp_path / "venv", LAST_RELEASE)
    with ExitStack() as stack:
        etcd.start()
        stack.callback(etcd.close)
        etcd.wait_ready()
        nodes = [Node(name, tmp_path, etcd, installation, stack) for name in ("old1", "old2")]
        wait(lambda: [node.versions() for node in nodes], [[False, False]] * 2)
        streams = [Stream(node.namespace, VIP, 8000) for node in nodes for _ in range(4)]
        nodes[0].control.post("/v1/overrides", action="drain", server=SERVERS[0])
        installation.upgrade()
        for index, node in enumerate(nodes):
            node.process.send_signal(upgrade.SIGNAL)
            wait(node.versions, [True, index == 1])
            node.control.post("/v1/overrides", action="weight", server=SERVERS[1], weight=2 + index)
            wait(lambda: [each.weights() for each in nodes], [[0, 2 + index]] * 2)
            assert all(stream.alive() for stream in streams)
        wait(lambda: nodes[0].cluster()["maintenance"], None)
