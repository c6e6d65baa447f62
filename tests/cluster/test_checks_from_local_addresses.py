"""The cluster of docs/first-cluster.md, when the answers to its checks need its own local routes."""

import pytest
from lab.soak.guide import NODES
from lab.soak.silent_faults import first_cluster
from lab.soak.site import OWN, RANGE, VIP

pytestmark = pytest.mark.release  # CI has these outages in the unit tests


def test_the_address_returns_after_an_outage_of_the_application_and_of_the_network(tmp_path):
    with first_cluster(tmp_path, "nftables") as site:
        site.add_replication()
        for n, node in site.node.items():
            text = node.path(OWN).read_text().replace("redispatch", "redispatch\ncheck_via_service")
            node.write(OWN, text.replace(f"-10.200.{n}.15", f"-10.200.{n}.15 lo"))
            site.ctl(n, "reload")

        for server in site.server.values():
            server.shell("systemctl stop nginx")
        site.wait(lambda: not any(VIP in site.attracted(n) for n in NODES), "the withdrawal")
        site.bridge.ip("link set node1 down")
        site.wait(lambda: not site.attracted(1), "no route to a node that is cut off")
        assert RANGE in site.attracted(2)

        site.bridge.ip("link set node1 up")
        for server in site.server.values():
            server.shell("systemctl start nginx")
        site.wait_for_routes()
        assert site.failed_clients() == []
