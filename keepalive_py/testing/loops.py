"""A daemon, its clock and its test share one event loop."""

from __future__ import annotations

import asyncio


def require_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Raise RuntimeError unless `loop` is the running loop.

    Otherwise the test would wait for ever for a daemon or clock whose loop does not run.
    """
    if asyncio.get_running_loop() is not loop:
        raise RuntimeError(
            "the test runs on another event loop than its fixture. Give both the same scope: the test by "
            '@pytest.mark.asyncio(loop_scope="…"), the fixtures by asyncio_default_fixture_loop_scope in '
            "pytest.ini. Or use `async with run_daemon(…)` or `run_pair(…)` in the test, with any scope"
        )
