"""A verdict depends on its server alone. `python -m lab.mixed_checks` also checks the time."""

import pytest
from lab.mixed_checks import generate, play

pytestmark = pytest.mark.release  # a sample of a long run

MIXES = [("blocks", "blocks", "crashes", "leaks descriptors"), ("blocks", "spins", "hangs", "leaks memory")]


@pytest.mark.parametrize(("seed", "sizes"), [(0, (10, 30)), (1, (2, 3))])
def test_only_the_dead_servers_leave(site, node, seed, sizes):
    wrong, _ = play(site, node, generate(seed, MIXES[seed], sizes, blocks=(0.05, 0.3, 1)))
    assert wrong == []
