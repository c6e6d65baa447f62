"""Reading beside the loop."""

from __future__ import annotations

import gc
import sys
from contextlib import ExitStack

from keepalive_py.system.gc_control import loading_config
from keepalive_py.system.switch_interval import SHORT_INTERVAL, short_switch_interval


def test_two_that_read_at_once_leave_it_as_it_was() -> None:
    """In the order in which they began, which no nesting would give."""
    before = sys.getswitchinterval()
    first, second = ExitStack(), ExitStack()
    first.enter_context(loading_config())
    second.enter_context(loading_config())
    first.close()
    assert abs(sys.getswitchinterval() - SHORT_INTERVAL) < 1e-6
    second.close()
    assert abs(sys.getswitchinterval() - before) < 1e-6
    assert gc.isenabled()


def test_who_needs_them_for_longer_keeps_them_over_a_reading() -> None:
    """As a thread that writes a large table does."""
    before = sys.getswitchinterval()
    with short_switch_interval():
        with loading_config():
            pass
        assert abs(sys.getswitchinterval() - SHORT_INTERVAL) < 1e-6
    assert abs(sys.getswitchinterval() - before) < 1e-6
