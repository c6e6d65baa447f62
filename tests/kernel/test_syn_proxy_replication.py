"""Connections that were opened with a SYN cookie survive the death of their node."""

import contextlib
from functools import partial

import pytest
from lab.daemons import PreloadedKeepalivePy
from lab.preload import Preload

from keepalive_py.lab.cluster import FULLNAT, NO_SYSLOG, SERVICES, Cluster
from keepalive_py.lab.long_connections import LongConnections
from keepalive_py.lab.network import VIP, VIP6
from keepalive_py.lab.waiting import eventually

PROXIED = [
    (vip, protocol, port, f"{forwarding}\n syn_proxy")
    for vip, protocol, port, forwarding in SERVICES
    if protocol == "TCP" and forwarding.startswith(FULLNAT)
]


@pytest.mark.release  # takes minutes, and CI has nothing like it
def test_connections_by_cookie_survive_the_death_of_two_nodes_in_turn(tmp_path):
    with contextlib.ExitStack() as stack:
        preload = stack.enter_context(contextlib.closing(Preload()))
        make = partial(PreloadedKeepalivePy, preload=preload, options=NO_SYSLOG)
        cluster = stack.enter_context(
            contextlib.closing(Cluster(tmp_path, nodes=3, make=make, services=PROXIED))
        )
        for daemon in cluster.daemons.values():
            daemon.config.write_text("global_defs {\n syn_proxy_rate 0\n}\n" + daemon.config.read_text())
        cluster.start()
        cluster.wait_healthy()
        long = [
            stack.enter_context(
                LongConnections(cluster.network.client, vip, echoing=40, silent=10, streams=2)
            )
            for vip in (VIP, VIP6)
        ]

        def cookies():
            return [
                each.status()["syn_proxy"]["counters"]["cookie_valid"] for each in cluster.daemons.values()
            ]

        eventually(
            lambda: all(cookies()) and sum(cookies()) >= 104, within=60, what=lambda: f"cookies: {cookies()}"
        )
        for dead in (1, 2):
            cluster.wait_healthy()
            cluster.wait_copied()
            with cluster.network.cut_all_links(dead):
                cluster.wait_next_hops(*(number for number in cluster.numbers if number != dead))
                for connections in long:
                    connections.check_alive()
        cluster.wait_healthy()
        for connections in long:
            connections.check_alive()
            connections.check_complete()
