"""The host's firewall loads from a ruleset that was saved beside IPVS."""

import pytest
from lab.saved_rulesets import Trial, run_trial


@pytest.mark.release  # CI has this with nftables
def test_a_node_with_every_feature(tmp_path):
    tables = {name.removeprefix("keepalive_py_") for name in run_trial(tmp_path, 0, "ipvs", Trial.play)}
    assert tables >= {"keepalived_ipvs", "access", "access_owned", "flush_guard", "shared", "timeouts"}
