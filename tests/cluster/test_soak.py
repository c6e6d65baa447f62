"""The guide of the reference system works, and two minutes of everyday operations cost it no connection."""

from lab.soak.run import soak


def test_the_reference_system_in_operation(tmp_path):
    assert soak(tmp_path, "nftables", seed=1, seconds=120) == []
