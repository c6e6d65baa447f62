"""Step 8 of docs/first-cluster.md, and a sample of `lab.incidents`."""

import pytest
from lab.incidents import play

pytestmark = pytest.mark.release  # takes five minutes; CI tests the rules with promtool


def test_a_dead_pool_is_one_notification(tmp_path):
    result = play("dead_pool", tmp_path)
    assert (min(result.shares), len(result.pages)) == (1, 1), str(result)
