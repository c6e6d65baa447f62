"""Scheduling of the VRRP process.

It starts with the highest ordinary priority, and gets a real-time priority when it is ready. Otherwise its
start would delay packets: under load the kernel forwards them in an ordinary thread (ksoftirqd).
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
    """Let this process run before all ordinary ones, if the host allows it. Its children are ordinary.

    Return the refusals of what the configuration asks for. Many containers refuse the default priority."""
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
