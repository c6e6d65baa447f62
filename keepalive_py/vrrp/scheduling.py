"""Scheduling of the VRRP process.

The process starts with the highest ordinary priority (`hasten_start`), and gets a real-time priority only
when it is ready (`schedule`). With a real-time priority, the work of its start would delay the forwarding of
packets, which under load the kernel does in an ordinary thread (ksoftirqd).
"""

from __future__ import annotations

import contextlib
import os
from typing import Final

from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.process import go_realtime, lock_memory, refused_setting, set_affinity
from keepalive_py.vrrp.process_settings import ProcessSettings

__all__ = ["hasten_start", "schedule"]

HIGHEST_NICE: Final = -20
DEFAULT_PRIORITY: Final = 10  # of the real-time class: above all ordinary processes


def hasten_start(pid: int) -> None:
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, HIGHEST_NICE)


def schedule(settings: ProcessSettings) -> list[Problem]:
    """Give this process a real-time priority, and apply the other settings. Children do not inherit it.

    Return a problem for each configured setting that the kernel refuses. If it refuses the default priority,
    as in many containers, that is only logged.
    """
    problems = []
    try:
        lock_memory(settings.is_locked)
    except OSError as error:
        if settings.is_locked:
            problems.append(refused_setting("vrrp_no_swap", error))
    if settings.cpus:
        try:
            set_affinity(settings.cpus)
        except OSError as error:
            problems.append(refused_setting("vrrp_cpu_affinity", error))
    priority = settings.realtime_priority or DEFAULT_PRIORITY
    try:
        go_realtime(priority)
    except OSError as error:
        if settings.realtime_priority:
            problems.append(refused_setting("vrrp_rt_priority", error))
        log.event(f"VRRP runs without real-time priority ({error.strerror}): adverts may be late under load")
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, 0, HIGHEST_NICE if settings.nice is None else settings.nice)
    return problems
