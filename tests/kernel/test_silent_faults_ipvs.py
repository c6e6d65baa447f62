"""The cluster of docs/first-cluster.md with FULLNAT on IPVS, when a cable or a switch falls silent."""

import pytest
from lab.soak.silent_faults import check_the_guide

pytestmark = [
    pytest.mark.release,  # CI has this with nftables
    pytest.mark.real_clock,  # measures how soon a route goes
]


def test_a_silent_uplink_and_a_hung_switch_cost_no_new_connection(tmp_path):
    check_the_guide(tmp_path, "ipvs")
