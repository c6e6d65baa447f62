"""Connections that come from a dead node pass the limits of the node that takes them."""

import contextlib
from functools import partial

import pytest
from lab.daemons import PreloadedKeepalivePy
from lab.limit_cases import count_places, has_limits
from lab.preload import Preload

from keepalive_py.lab.cluster import FULLNAT, NO_SYSLOG, SERVICES, Cluster
from keepalive_py.lab.long_connections import LongConnections
from keepalive_py.lab.network import VIP

pytestmark = pytest.mark.release  # CI has this with nftables

TRANSLATED = [service for service in SERVICES if service[0] == VIP]
LIMITS = "max_connections 2\n max_connection_rate 1"


def start_cluster(stack, directory):
    preload = stack.enter_context(contextlib.closing(Preload()))
    make = partial(PreloadedKeepalivePy, preload=preload, options=NO_SYSLOG)
    cluster = Cluster(directory, nodes=2, make=make, services=TRANSLATED)
    stack.callback(cluster.close)
    cluster.start()
    cluster.wait_healthy()
    return cluster


def add_limits(daemon, limits):
    daemon.config.write_text(daemon.config.read_text().replace(FULLNAT, f"{FULLNAT}\n {limits}"))
    daemon.reload_and_wait()


def test_replicated_connections_pass_a_full_service(tmp_path):
    with contextlib.ExitStack() as stack:
        cluster = start_cluster(stack, tmp_path)
        connections = LongConnections(cluster.network.client, VIP, echoing=30, silent=10, flows=20)
        stack.enter_context(connections)
        connections.check_alive()
        cluster.wait_copied()
        survivor = cluster.daemons[2]
        add_limits(survivor, LIMITS)
        assert has_limits(cluster.network.nodes[2])

        with cluster.network.cut_all_links(1):
            cluster.wait_next_hops(2)
            connections.check_alive()
            assert "limit_reached" not in {problem["kind"] for problem in survivor.status()["problems"]}


def test_a_new_limit_gives_no_places_to_the_flows_of_another_node(tmp_path):
    flows = 30
    with contextlib.ExitStack() as stack:
        cluster = start_cluster(stack, tmp_path)
        connections = LongConnections(cluster.network.client, VIP, echoing=0, silent=0, flows=flows)
        stack.enter_context(connections)
        connections.check_alive()
        cluster.wait_copied()

        for daemon in cluster.daemons.values():
            add_limits(daemon, "max_connections 100")
        connections.check_alive()

        assert sum(map(count_places, cluster.network.nodes.values())) == flows
