"""What is frozen at a reload does not stay for ever, nor do the pages that it was in."""

from __future__ import annotations

import gc
import platform
import sys
import weakref
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepalive_py.system.gc_control import THAW_GROWTH, count_growth_from_here, gc_frozen_after, gc_paused


class Request:
    """With a cycle, as a connection and its protocol have one."""

    def __init__(self) -> None:
        self.itself = self


@pytest.fixture(autouse=True)
def _as_before() -> Iterator[None]:
    yield
    gc.unfreeze()


@pytest.mark.slow
def test_what_was_under_way_at_a_reload_is_freed_once_the_process_has_grown() -> None:
    under_way = Request()
    seen = weakref.ref(under_way)
    with gc_frozen_after():
        pass
    del under_way
    gc.collect()
    assert seen() is not None, "it was not frozen: the test proves nothing"

    with gc_frozen_after():
        assert seen() is not None, "a small edit must not pay for a walk over all objects"
    growth = [[] for _ in range(int(sys.getallocatedblocks() * 2 * (THAW_GROWTH - 1)))]
    with gc_frozen_after():
        assert seen() is None
    del growth


@pytest.mark.slow
def test_neither_the_start_nor_the_first_reload_walks_over_what_is_frozen():
    frozen = Request()
    seen = weakref.ref(frozen)
    gc.freeze()
    del frozen
    growth = [[] for _ in range(int(sys.getallocatedblocks() * 2 * (THAW_GROWTH - 1)))]
    with gc_frozen_after(is_start=True):
        pass
    count_growth_from_here()
    with gc_frozen_after():
        assert seen() is not None
    del growth


def test_a_collector_that_was_off_stays_off():
    gc.disable()
    try:
        with gc_frozen_after():
            pass
        assert not gc.isenabled()
    finally:
        gc.enable()


def test_pauses_that_overlap_end_with_the_last():
    first, second = gc_paused(), gc_paused()
    first.__enter__()
    with second:
        first.__exit__(None, None, None)
        assert not gc.isenabled()
    assert gc.isenabled()


@pytest.mark.slow
def test_old_garbage_is_not_frozen():
    finished = Request()
    seen = weakref.ref(finished)
    gc.collect()  # which moves it to the oldest generation
    del finished
    with gc_frozen_after():
        assert seen() is None


@pytest.mark.slow
def test_the_garbage_of_a_small_reload_is_not_frozen():
    with gc_frozen_after():
        seen = weakref.ref(Request())
    assert seen() is None


@pytest.mark.slow
def test_what_was_made_is_frozen_and_the_collector_goes_on() -> None:
    gc.unfreeze()
    with gc_frozen_after():
        assert not gc.isenabled()
        made = Request()
        seen = weakref.ref(made)
    assert gc.isenabled()
    del made
    gc.collect()
    assert seen() is not None


def resident() -> int:
    """kB, counted page by page."""
    lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Rss:"))


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can do it")
def test_holes_in_the_heap_go_back() -> None:
    made = [bytes(50_000) for _ in range(2000)]
    del made[1::2]
    with_holes = resident()

    with gc_frozen_after():
        pass
    assert resident() < with_holes - 30_000
    assert len(made) == 1000
