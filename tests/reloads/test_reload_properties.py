"""A reload ends where a fresh start would, and interrupts nothing that both configurations have.

The daemons use the nftables dataplane. tests/lab/README.md has the commands for all keywords and for IPVS.
"""

import pytest
from lab.reloads.command import require_properties


@pytest.mark.release
def test_keywords_are_added_changed_and_removed():
    """All scenes take eight minutes of CPU time, and are among the longer runs."""
    scenes = "^(services|shared 4)$"
    require_properties("keywords", f"{scenes}|^virtual_server$|unicast_ttl|instance/(unicast_peer|use_vmac)$")


def test_keywords_that_need_a_restart_are_refused():
    require_properties("restarts")


@pytest.mark.release  # CI has a sample in tests/kernel
def test_random_pairs():
    require_properties("pairs", "8", "--members", "4")


@pytest.mark.release
@pytest.mark.parametrize("way", ["rollback", "rollout", "upgrade"])
def test_the_other_ways_to_a_configuration(way):
    require_properties("pairs", "2", "--members", "2", "--way", way)
