"""The cluster of docs/first-cluster.md with FULLNAT on nftables, when a cable or a switch falls silent."""

import pytest
from lab.soak.silent_faults import check_the_guide


@pytest.mark.release  # too long for CI
def test_a_silent_uplink_and_a_hung_switch_cost_no_new_connection(tmp_path):
    check_the_guide(tmp_path, "nftables")
