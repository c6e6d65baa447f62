"""Reap the orphaned children of scripts. In a container the daemon is process 1, which inherits them."""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import Final

__all__ = ["reap_orphans"]

INTERVAL: Final = 0.5  # s
# A child that we may have started ourselves is left alone for this many rounds, so that the code that waits
# for it gets its exit status.
OWNER_ROUNDS: Final = 10


async def reap_orphans() -> None:
    """Reap orphans until cancelled. If this is not process 1, return at once."""
    rounds: dict[int, int] = {}
    while os.getpid() == 1:
        await asyncio.sleep(INTERVAL)
        rounds = _reap(rounds)


def _reap(rounds: dict[int, int]) -> dict[int, int]:
    """Reap the children that have ended, until one is found that our own code may still wait for.

    `rounds` and the result have, by pid, the number of rounds for which such a child was left alone.
    """
    with contextlib.suppress(OSError):
        while True:
            # WNOWAIT only looks at the child, without reaping it.
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            if ended is None:
                break
            pid = ended.si_pid
            if _may_be_ours(pid) and rounds.get(pid, 0) < OWNER_ROUNDS:
                # This child hides the others from waitid, so count the round for all of them. Otherwise their
                # waits would come one after the other.
                return {child: rounds.get(child, 0) + 1 for child in (pid, *_ended_children())}
            os.waitpid(pid, os.WNOHANG)
    return {}


def _may_be_ours(pid: int) -> bool:
    """Tell whether a process leads a group in our session, as each child of `subprocesses` does."""
    return os.getpgid(pid) == pid and os.getsid(pid) == os.getsid(0)


def _ended_children() -> list[int]:
    """Return all children that have ended: waitid(2) shows only the first until that is reaped."""
    ended = []
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(ChildProcessError):
            if os.waitid(os.P_PID, int(name), os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None:
                ended.append(int(name))
    return ended
