"""The host's firewall loads from a ruleset that was saved beside the nftables dataplane."""

from lab.saved_rulesets import run_trial


def test_a_node_with_every_feature(tmp_path):
    tables = {name.removeprefix("keepalive_py_") for name in run_trial(tmp_path, 0, "nftables")}
    assert tables >= {
        "keepalived", "keepalive_py", "services", "access", "access_owned", "flush_guard", "stray",
        "timeouts", "local", "syn_proxy", "replication",
    }  # fmt: skip
