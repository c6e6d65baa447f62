"""A sample of tests/reloads with IPVS: a reload ends where a fresh start would."""

from lab.reloads.command import require_properties


def test_a_random_pair_of_configurations():
    require_properties("pairs", "2", "--members", "2", "--ipvs")
