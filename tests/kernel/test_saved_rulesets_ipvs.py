"""The host's firewall loads from a ruleset that was saved beside IPVS."""

import os

from lab.saved_rulesets import Trial, run_trial


def test_a_node_with_every_feature(tmp_path):
    play = Trial.play if os.environ.get("KEEPALIVE_ALL") else Trial.play_briefly
    tables = {name.removeprefix("keepalive_py_") for name in run_trial(tmp_path, 0, "ipvs", play)}
    assert tables >= {"keepalived_ipvs", "access", "access_owned", "flush_guard", "shared", "timeouts"}
