"""When the VRRP process takes the main process for hung."""

import itertools

import pytest
from lab.vrrp_model import Clock, Loop

from keepalive_py.vrrp.main_watch import MainWatch


@pytest.mark.parametrize(("computes", "upgrades", "seconds"), [(0, False, 5), (1, False, 31), (0, True, 121)])
def test_the_time_until_silence_counts(computes, upgrades, seconds):
    loop, changes = Loop(Clock()), []
    watch = loop.enter(MainWatch, changes.append, itertools.count(0, computes).__next__)
    watch.is_upgrading = upgrades
    loop.clock.run(seconds - 0.5)
    assert changes == []
    loop.clock.run(1)
    watch.on_message()
    assert changes == [True, False]


def test_a_pause_of_the_whole_host_is_no_silence():
    loop, changes = Loop(Clock()), []
    loop.enter(MainWatch, changes.append, lambda: 0)
    loop.held = []
    loop.clock.run(600)
    loop.resume()
    loop.clock.run(1.5)
    assert changes == []
