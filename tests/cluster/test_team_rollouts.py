"""Rollouts of the teams' files on three nodes with real clients, while daemons crash and etcd is cut off."""

import contextlib

import pytest
from lab.rollouts.teams import FAULTS, TeamSite


def test_a_few_teams(tmp_path):
    with contextlib.closing(TeamSite(tmp_path, seed=1, teams=6, max_cut=2)) as site:
        site.begin()
        site.roll_out_harmless("crash while writing")
        site.roll_out_harmful("no etcd")


@pytest.mark.release  # takes minutes
@pytest.mark.parametrize("seed", [1, 2])
def test_fifty_teams(tmp_path, seed):
    """The longest cuts outlast a node's lease, so that the others go on without it."""
    with contextlib.closing(TeamSite(tmp_path, seed, teams=50, max_cut=15)) as site:
        site.begin()
        for fault in FAULTS * 2:
            site.roll_out_harmless(fault)
            site.roll_out_harmful("crash" if fault == "crash while writing" else fault)
        print(dict(site.counts))
