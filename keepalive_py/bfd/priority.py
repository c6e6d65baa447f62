"""The real-time priority of the process that runs the BFD sessions.

It is above VRRP's, whose intervals are longer. But a hundred sessions with the default intervals need more
than a processor, and VRRP would then never run on that one. So a process that works for MAX_BUSY_TIME without
a rest goes below VRRP, and stays there. The kernel measures that time (RLIMIT_RTTIME), and sends SIGXCPU.
"""

from __future__ import annotations

import asyncio
import contextlib
import resource
import signal
from collections.abc import Iterator
from typing import Final

from keepalive_py.system import log
from keepalive_py.system.process import go_realtime

ABOVE_VRRP: Final = 11
BELOW_VRRP: Final = 1  # still above all ordinary processes
MAX_BUSY_TIME: Final = 200_000  # µs


@contextlib.contextmanager
def realtime_priority() -> Iterator[None]:
    """Give this process the priority. The limit holds only within the block, which needs a running loop."""
    inherited = resource.getrlimit(resource.RLIMIT_RTTIME)

    def remove_limit() -> None:
        with contextlib.suppress(OSError):
            resource.setrlimit(resource.RLIMIT_RTTIME, inherited)

    def give_way() -> None:
        with contextlib.suppress(OSError):
            go_realtime(BELOW_VRRP)
        remove_limit()
        log.event("BFD takes a whole processor, and now gives way to VRRP: raise min_rx and min_tx")

    asyncio.get_running_loop().add_signal_handler(signal.SIGXCPU, give_way)
    with contextlib.suppress(OSError, ValueError):  # ValueError: the hard limit is lower
        resource.setrlimit(resource.RLIMIT_RTTIME, (MAX_BUSY_TIME, inherited[1]))
    try:
        go_realtime(ABOVE_VRRP)
    except OSError as error:
        log.event(f"BFD runs without real-time priority ({error.strerror}): packets may be late under load")
    try:
        yield
    finally:
        remove_limit()
