"""The real-time signals of the daemon.

RTMIN is 34 with glibc and 35 with musl, and a sender may have another C library than the daemon, as the host
of a container has. So each signal has the number that glibc gives it, and that of this library.
"""

import signal
from typing import Final

__all__ = ["JSON_SIGNALS", "UPGRADE_SIGNALS"]

GLIBC_RTMIN: Final = 34
JSON_SIGNALS: Final = tuple({GLIBC_RTMIN + 2, signal.SIGRTMIN + 2})
UPGRADE_SIGNALS: Final = tuple({GLIBC_RTMIN + 10, signal.SIGRTMIN + 10})
