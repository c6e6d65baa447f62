"""Pairs from guides, migrated under systemd. KEEPALIVE_ALL_SETUPS=1 runs all without IPVS, with controls."""

import os

import pytest
from lab.migrations.setups import SETUPS, Nginx
from lab.migrations.steps import live

ALL = "KEEPALIVE_ALL_SETUPS" in os.environ


@pytest.mark.parametrize("run", ["migrated", "control"] if ALL else ["migrated"])
@pytest.mark.parametrize("kind", [each for each in SETUPS if not each.needs_ipvs] if ALL else [Nginx])
def test_a_pair_fails_over_restarts_and_goes_back(kind, run, tmp_path):
    live(kind, tmp_path, migrates=run == "migrated")
