"""Ask the kernel whether OpenSSL would get random numbers, without waiting for them.

OpenSSL needs them for each SSLContext, and the import of aiohttp creates two. After a boot they may be
missing for minutes, mostly before Linux 3.17: without getrandom(2), OpenSSL 3 waits for /dev/random. That
would block the event loop, or a thread for which the end of the daemon has to wait.

See random(4), getrandom(2).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import select
from collections.abc import Callable, Coroutine
from typing import Any, Final

from keepalive_py.problem import Problem
from keepalive_py.system.conditions import Condition
from keepalive_py.system.tasks import cancel_and_wait

RETRY_INTERVAL: Final = 1.0  # seconds
DEVICE: Final = "/dev/random"
MISSING: Final = "the kernel has no random numbers for TLS yet (is haveged or rngd installed?)"

_available = False


def is_available() -> bool:
    """Return whether OpenSSL can be used without waiting. Once it can, it always can."""
    global _available
    _available = _available or _ask_kernel()
    return _available


async def wait_available() -> None:
    """Wait until OpenSSL can be used. Meanwhile the status shows the wait as a problem."""
    what = "Control API, webhooks and DPVS are waiting"
    condition = Condition()
    try:
        while not is_available():
            condition.report(Problem("no_random_numbers", what, evidence=MISSING), f"{what}: {MISSING}")
            await asyncio.sleep(RETRY_INTERVAL)
    finally:
        condition.forget()


class Deferred:
    """Runs an action that needs OpenSSL, later if necessary, so that it does not delay the daemon's start."""

    def __init__(self) -> None:
        self._task: asyncio.Task[None] | None = None

    async def run(self, action: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `action` now if OpenSSL is ready, else in the background. It replaces a waiting action."""
        await self.cancel()
        if is_available():
            await action()
        else:
            self._task = asyncio.create_task(self._run_later(action), name="waiting for random numbers")

    async def _run_later(self, action: Callable[[], Coroutine[Any, Any, None]]) -> None:
        await wait_available()
        await action()

    async def cancel(self) -> None:
        if self._task is not None:
            await cancel_and_wait([self._task])
            self._task = None


def _ask_kernel() -> bool:
    """Return whether OpenSSL would get random numbers at once.

    getrandom(2) answers that. Only if the call does not exist is /dev/random examined. Any other error counts
    as available.
    """
    try:
        os.getrandom(1, os.GRND_NONBLOCK)
    except BlockingIOError:
        return False
    except (OSError, AttributeError) as error:  # AttributeError: Python was built without getrandom(2)
        if isinstance(error, OSError) and error.errno != errno.ENOSYS:
            return True
    else:
        return True
    return _seed_openssl()


def _seed_openssl() -> bool:
    """Return whether /dev/random is ready, and if so have OpenSSL read its seed right now.

    Once it is seeded, OpenSSL never waits for the device again.
    """
    try:
        device = os.open(DEVICE, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:  # then OpenSSL does not wait for it either
        return True
    try:
        waiting = select.poll()
        waiting.register(device, select.POLLIN)
        if not waiting.poll(0):
            return False
    finally:
        os.close(device)
    import ssl  # only here, since it takes a while

    with contextlib.suppress(ssl.SSLError):  # the next use of OpenSSL reports it
        ssl.RAND_bytes(1)
    return True
