"""The real-time signals of the daemon.

RTMIN is 34 with glibc and 35 with musl. The sender may use another C library than the daemon, for example
when it runs on the host of a container. So the daemon accepts each signal under two numbers: that of glibc,
and that of its own C library.
"""

import signal
from typing import Final

__all__ = ["JSON_SIGNALS", "UPGRADE_SIGNALS"]

GLIBC_RTMIN: Final = 34
JSON_SIGNALS: Final = tuple({GLIBC_RTMIN + 2, signal.SIGRTMIN + 2})
UPGRADE_SIGNALS: Final = tuple({GLIBC_RTMIN + 10, signal.SIGRTMIN + 10})
