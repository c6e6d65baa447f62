"""The steps of docs/cluster.md add IPv6 to the cluster of docs/first-cluster.md."""

import re

import pytest
from lab.debian import ROOT
from lab.soak import guide
from lab.soak.silent_faults import first_cluster

pytestmark = pytest.mark.release  # takes 100 s

SECTION = re.search(r"(?s)## Add IPv6\n.*?\n(?=## )", (ROOT / "docs/cluster.md").read_text())[0]


def sessions_of_ipv4(site):
    """Return the ends of the switches' BGP connections."""
    command = "ss -4Htn state established '( sport = 179 or dport = 179 )' | awk '{print $3, $4}'"
    return {line for switch in site.switch.values() for line in switch.shell(command).splitlines()}


def test_the_first_service_of_ipv6_is_rolled_out_while_the_sessions_of_ipv4_stay_up(tmp_path):
    with first_cluster(tmp_path, "nftables") as site:
        site.add_replication()
        guide.follow(site.machines, site.adapt, steps=[7])
        site.wait_for_routes()
        before = sessions_of_ipv4(site)
        guide.follow_sections(site.machines, SECTION)
        assert sessions_of_ipv4(site) == before != set()
        assert site.failed_clients() == []
        site.wait(lambda: not any(map(site.problems, guide.NODES)), "a clean status")
