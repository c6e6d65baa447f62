"""Trackers of generated instances and sync groups have the effect that they have in keepalived."""

import pytest
from lab.tracker_files import differences


@pytest.mark.parametrize("seed", [0, 1])
def test_both_advertise_the_same_priorities(seed, tmp_path):
    assert differences(seed, tmp_path) == []
