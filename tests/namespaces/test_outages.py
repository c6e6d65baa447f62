"""A sample of `python -m lab.outages`. The limits of time are for that command: a test may be starved."""

import pytest
from lab.outages.__main__ import run
from lab.outages.hangs import HANGS
from lab.outages.things import THINGS

pytestmark = pytest.mark.release  # a sample of a long run


@pytest.mark.parametrize("title", ["192.0.2.1", "auth_hmac/key", "global_defs/notify_fifo_script"])
def test_a_missing_thing_is_named_and_used_when_it_returns(title):
    line = run(next(each for each in THINGS if each.title.partition(":")[0] == title), patience=4)
    assert line.startswith("ok"), line


def test_balancing_goes_on_while_the_disk_of_all_outputs_hangs():
    line = run(next(each for each in HANGS if each.title == "hang all outputs"), patience=4)
    assert line.startswith("ok"), line
    assert "named" in line
