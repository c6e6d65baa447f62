"""Pairs with virtual servers from guides, migrated under systemd."""

import pytest
from lab.migrations.setups import SETUPS
from lab.migrations.steps import live

pytestmark = [
    pytest.mark.release,  # CI migrates a pair under systemd, and a table in test_takeover.py
    pytest.mark.real_clock,  # its clients must meet the takeover at work
]


@pytest.mark.parametrize("run", ["migrated", "control"])
@pytest.mark.parametrize("kind", [each for each in SETUPS if each.needs_ipvs])
def test_a_pair_fails_over_restarts_and_goes_back(kind, run, tmp_path):
    live(kind, tmp_path, migrates=run == "migrated")
