"""Pairs from guides, migrated under systemd. The control stays with keepalived."""

import pytest
from lab.migrations.setups import SETUPS
from lab.migrations.steps import live


@pytest.mark.release  # too long for CI
@pytest.mark.parametrize("run", ["migrated", "control"])
@pytest.mark.parametrize("kind", [each for each in SETUPS if not each.needs_ipvs])
def test_a_pair_fails_over_restarts_and_goes_back(kind, run, tmp_path):
    live(kind, tmp_path, migrates=run == "migrated")
